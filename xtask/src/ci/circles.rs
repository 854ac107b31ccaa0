//! Checks that the modules of `raft-kv/src/node` do not import each other in a circle.

use std::collections::{BTreeMap, BTreeSet};

/// The directory whose modules are checked.
const NODE: &str = "raft-kv/src/node/";

/// The imports between the modules of the node. A directory counts as one module.
#[derive(Default)]
pub(super) struct Imports {
    /// For each module, the names that it takes from `node`.
    names: BTreeMap<String, BTreeSet<String>>,
    /// The module that each export of `node` comes from.
    exports: BTreeMap<String, String>,
}

impl Imports {
    /// Notes the imports of a file. Those of its tests do not count.
    pub(super) fn add(&mut self, name: &str, text: &str) {
        let Some(path) = name.strip_prefix(NODE) else {
            return;
        };
        let text = text.split("mod tests {").next().unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.split("//").next());
        let code: String = lines.collect();
        if path == "mod.rs" {
            for export in code.split(" use ").skip(1) {
                let mut names = names(export.split(';').next().unwrap_or_default());
                let module = names.next().unwrap_or_default();
                let exports = names.map(|name| (name.to_owned(), module.to_owned()));
                self.exports.extend(exports);
            }
            return;
        }
        let path = path.trim_end_matches(".rs").trim_end_matches("/mod");
        let module = path.split('/').next().unwrap_or_default();
        let relative = "super::".repeat(path.split('/').count());
        let code = code.replace(&relative, "crate::node::");
        let imported = self.names.entry(module.to_owned()).or_default();
        for rest in code.split("crate::node::").skip(1) {
            let (list, count) = match rest.strip_prefix('{') {
                Some(list) => (list.split('}').next().unwrap_or_default(), usize::MAX),
                None => (rest, 1),
            };
            imported.extend(names(list).take(count).map(str::to_owned));
        }
    }

    /// Describes a circle, if there is one.
    pub(super) fn circle(&self) -> Option<String> {
        let mut left: BTreeMap<&String, BTreeSet<&String>> = BTreeMap::new();
        for (module, names) in &self.names {
            let sources = names
                .iter()
                .map(|name| self.exports.get(name).unwrap_or(name));
            left.insert(module, sources.filter(|from| *from != module).collect());
        }
        // Remove the lowest and the highest modules, until nothing is left or only circles are.
        while let Some((&module, _)) = left.iter().find(|(module, sources)| {
            !sources.iter().any(|from| left.contains_key(from))
                || !left.values().any(|sources| sources.contains(*module))
        }) {
            left.remove(module);
        }
        let modules: Vec<_> = left.keys().collect();
        (!modules.is_empty()).then(|| {
            format!("{NODE}: {modules:?} import each other in a circle; see the layers in mod.rs")
        })
    }
}

/// The identifiers in a piece of code.
pub(super) fn names(code: &str) -> impl Iterator<Item = &str> {
    let names = code.split(|c: char| !c.is_alphanumeric() && c != '_');
    names.filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn circle(last_file: &str) -> Option<String> {
        let mut imports = Imports::default();
        for (path, text) in [
            ("mod.rs", "mod a;\npub use a::{One, Two};\n"),
            ("top.rs", "use super::a;\n"),
            ("a/mod.rs", "use super::{b, low};\n"),
            ("low.rs", ""),
            ("b/inner.rs", last_file),
        ] {
            imports.add(&format!("{NODE}{path}"), text);
        }
        imports.circle()
    }

    #[test]
    fn a_circle_is_found_in_each_form_of_import() {
        for import in [
            "use super::super::a::One;",
            "use crate::node::{Two, low};",
            "crate::node::a::run();",
        ] {
            assert!(circle(import).unwrap().contains(r#"["a", "b"]"#));
        }
    }

    #[test]
    fn comments_tests_and_neighbours_are_no_imports() {
        let text = "/// [`crate::node::a`]\nuse super::a;\nmod tests {\nuse crate::node::a;\n}";
        assert_eq!(circle(text), None);
    }
}
