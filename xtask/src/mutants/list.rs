//! Reads the list of mutants, and injects their bugs into the text of source files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

/// The folder with the list of mutants. It has one file for each area of the product.
pub(super) const FOLDER: &str = "raft-kv/sim/mutants";

/// A copy of the product with one injected bug, and the checks that must find it.
pub(super) struct Mutant {
    pub(super) name: String,
    /// The file of the list that contains the mutant, from the root of the workspace.
    pub(super) listed_in: String,
    pub(super) mistake: String,
    edits: Vec<Edit>,
    /// Whether the simulator has to find the mutant.
    pub(super) is_simulated: bool,
    /// Whether the simulator needs `--database` to find the mutant.
    pub(super) needs_database: bool,
    /// The name of the state space search that finds the mutant.
    pub(super) search: Option<String>,
    /// Another mutant that has to be active in the search.
    pub(super) companion: Option<String>,
    /// The arguments of `cargo test` for a test that finds the mutant.
    pub(super) test: Option<String>,
}

/// One replacement of correct code by faulty code in a source file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    file: String,
    right: String,
    wrong: String,
}

/// A mutant as it is written in a TOML file of the list.
///
/// The simulator has to find the mutant, unless the entry names a `search` or a `test`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// What the mutant does wrong.
    mistake: String,
    /// The source file that the mutant changes.
    file: String,
    /// The correct code that the mutant replaces: an expression, or complete statements that
    /// declare no variable for later code. It must occur exactly once in the file; white space and
    /// comments are ignored. Several mutants can replace the same code.
    right: String,
    /// The faulty code that replaces `right`.
    wrong: String,
    /// Further edits of the same mutant.
    #[serde(default)]
    also: Vec<Edit>,
    /// Whether the simulator has to find the mutant in addition to its `search` or `test`.
    #[serde(default)]
    simulator: bool,
    /// Whether the simulator runs a database instead of the key-value store.
    #[serde(default)]
    database: bool,
    /// The name of the search in `raft-core/search/src/mutant_scenarios.rs` that finds the mutant.
    search: Option<String>,
    /// Another mutant that must be active in the search, because this mutant does no harm alone.
    besides: Option<String>,
    /// The arguments of `cargo test` for a test that finds the mutant, if neither the simulator nor
    /// a search can. The mutant is active only in the test's own process.
    test: Option<String>,
}

impl Mutant {
    fn new(name: String, listed_in: &str, entry: Entry) -> Self {
        let is_simulated = entry.simulator || (entry.search.is_none() && entry.test.is_none());

        let mut edits = entry.also;
        edits.push(Edit {
            file: entry.file,
            right: entry.right,
            wrong: entry.wrong,
        });

        Self {
            name,
            listed_in: listed_in.to_owned(),
            mistake: entry.mistake,
            edits,
            is_simulated,
            needs_database: entry.database,
            search: entry.search,
            companion: entry.besides,
            test: entry.test,
        }
    }

    /// Whether the mutant changes the library of this package.
    pub(super) fn changes_package(&self, package: &str) -> bool {
        let library = format!("{package}/src/");
        self.edits
            .iter()
            .any(|edit| edit.file.starts_with(&library))
    }
}

/// An [`Edit`] whose `right` code has been located in its file.
struct Patch<'a> {
    mutant: &'a str,
    /// The byte range of the `right` code in its file.
    range: Range<usize>,
    wrong: &'a str,
}

/// Reads the whole list, sorted by file and name.
pub(super) fn read(root: &Path) -> Result<Vec<Mutant>> {
    let folder = root.join(FOLDER);
    let unreadable = || format!("cannot list {}", folder.display());

    let mut files = Vec::new();
    for entry in fs::read_dir(&folder).with_context(unreadable)? {
        files.push(entry.with_context(unreadable)?.file_name());
    }
    // The order of a directory differs between machines.
    files.sort();

    let mut mutants: Vec<Mutant> = Vec::new();
    for file in files {
        let listed_in = format!("{FOLDER}/{}", file.to_string_lossy());
        let text = fs::read_to_string(root.join(&listed_in))
            .with_context(|| format!("cannot read {listed_in}"))?;
        let listed: BTreeMap<String, Entry> =
            toml::from_str(&text).with_context(|| format!("cannot read {listed_in}"))?;

        for (name, entry) in listed {
            if let Some(other) = mutants.iter().find(|mutant| mutant.name == name) {
                bail!(
                    "{listed_in}: {} also has a mutant named {name}",
                    other.listed_in
                );
            }

            mutants.push(Mutant::new(name, &listed_in, entry));
        }
    }

    Ok(mutants)
}

/// Returns the names of all mutants.
pub(crate) fn names(root: &Path) -> Result<BTreeSet<String>> {
    Ok(read(root)?.into_iter().map(|mutant| mutant.name).collect())
}

/// Returns an error message for each mutant that no longer fits the source.
pub(crate) fn mismatches(root: &Path) -> Result<Vec<String>> {
    Ok(inject(root, &read(root)?)?.1)
}

/// Returns the changed files with all mutants in them, each behind its switch, and an error message
/// for each mutant that no longer fits the source.
pub(super) fn inject(
    root: &Path,
    mutants: &[Mutant],
) -> Result<(BTreeMap<String, String>, Vec<String>)> {
    let mut edits: BTreeMap<&str, Vec<(&Mutant, &str, &str)>> = BTreeMap::new();
    for mutant in mutants {
        for Edit { file, right, wrong } in &mutant.edits {
            edits.entry(file).or_default().push((mutant, right, wrong));
        }
    }

    let mut files = BTreeMap::new();
    let mut errors = Vec::new();
    for (file, edits) in edits {
        // A missing file contains no `right` code, which is reported below.
        let text = fs::read_to_string(root.join(file)).unwrap_or_default();
        let code = NormalizedCode::of(&text);

        let mut patches = Vec::new();
        for (mutant, right, wrong) in edits {
            match code.find(right) {
                Ok(range) => patches.push(Patch {
                    mutant: &mutant.name,
                    range,
                    wrong,
                }),
                Err(count) => errors.push(format!(
                    "{}: {}: {file} contains the `right` code {count} times, not once: {}",
                    mutant.listed_in,
                    mutant.name,
                    right.trim()
                )),
            }
        }

        match with_switches(&text, patches) {
            Ok(text) => {
                files.insert(file.to_owned(), text);
            }
            Err(error) => errors.push(format!("{FOLDER}: {file}: {error}")),
        }
    }

    Ok((files, errors))
}

/// Replaces the code of each patch by a choice between the wrong code and the right one.
fn with_switches(text: &str, mut patches: Vec<Patch<'_>>) -> Result<String, String> {
    patches.sort_by_key(|patch| (patch.range.start, patch.range.end));

    let mut changed = String::new();
    let mut copied_bytes = 0;
    for same_range in patches.chunk_by(|a, b| a.range == b.range) {
        let Some(Patch { mutant, range, .. }) = same_range.first() else {
            continue;
        };
        let (Some(before), Some(right)) =
            (text.get(copied_bytes..range.start), text.get(range.clone()))
        else {
            return Err(format!(
                "the `right` code of {mutant} overlaps with that of another mutant; make both the same"
            ));
        };

        // Statements must not be in parentheses. An expression needs them: `a && if b {c} else {d}
        // == e`.
        let is_expression = !right.ends_with([';', '}']);
        changed.push_str(before);
        changed.push_str(if is_expression { "(" } else { "" });

        for patch in same_range {
            let wrong = patch.wrong.trim();
            changed.push_str(&format!(
                "if *crate::mutants::{} {{ {wrong} }} else ",
                patch.mutant
            ));
        }

        changed.push_str(&format!("{{ {right} }}"));
        changed.push_str(if is_expression { ")" } else { "" });
        copied_bytes = range.end;
    }

    changed.push_str(text.get(copied_bytes..).unwrap_or_default());
    Ok(changed)
}

/// Source code without white space, line comments and trailing commas. Neither a formatter nor a
/// new comment changes it.
struct NormalizedCode {
    text: String,
    /// For each byte of the text, its position in the source.
    positions: Vec<usize>,
}

impl NormalizedCode {
    fn of(source: &str) -> Self {
        let mut code = Self {
            text: String::new(),
            positions: Vec::new(),
        };

        let mut start = 0;
        for line in source.split_inclusive('\n') {
            let before_comment = line.split("//").next().unwrap_or_default();
            for (at, character) in before_comment.char_indices() {
                if character.is_whitespace() {
                    continue;
                }

                // rustfmt adds this comma when it breaks a list into lines.
                if matches!(character, ')' | ']' | '}') && code.text.ends_with(',') {
                    code.text.pop();
                    code.positions.pop();
                }

                code.text.push(character);
                code.positions
                    .extend((start + at..).take(character.len_utf8()));
            }
            start += line.len();
        }

        code
    }

    /// Finds code that must occur exactly once. Returns its byte range in the source, or how often
    /// it occurs.
    fn find(&self, wanted: &str) -> Result<Range<usize>, usize> {
        let wanted = Self::of(wanted).text;
        let mut found = self.text.match_indices(&wanted);
        let range = found.next().and_then(|(at, _)| {
            let positions = self.positions.get(at..at + wanted.len())?;
            Some(*positions.first()?..positions.last()? + 1)
        });

        match (range, found.count()) {
            (Some(range), 0) => Ok(range),
            (Some(_), others) => Err(1 + others),
            (None, _) => Err(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_mutants(text: &str, edits: &[(&str, &str, &str)]) -> Result<String, String> {
        let code = NormalizedCode::of(text);
        let patches = edits.iter().map(|&(mutant, right, wrong)| Patch {
            mutant,
            range: code.find(right).expect("it occurs once"),
            wrong,
        });
        with_switches(text, patches.collect())
    }

    #[test]
    fn quoted_code_is_found_regardless_of_layout_and_comments() {
        let text = "let a = call(\n    one, // why\n    two,\n);\n";
        let at = NormalizedCode::of(text)
            .find("call(one, two)")
            .expect("found");
        assert_eq!(&text[at], "call(\n    one, // why\n    two,\n)");
    }

    #[test]
    fn missing_or_repeated_code_is_reported_with_its_count() {
        let code = NormalizedCode::of("a + b; a + b;");
        assert_eq!(code.find("a+b"), Err(2));
        assert_eq!(code.find("a - b"), Err(0));
        assert_eq!(code.find(""), Err(0));
    }

    #[test]
    fn injected_mutant_branch_is_parenthesized_only_in_an_expression() {
        let text = "if n / 2 + 1 > m { done(); }";
        let edits = [("Half", "n / 2 + 1", "n / 2"), ("Never", "done();", "")];
        let expected = "if (if *crate::mutants::Half { n / 2 } else { n / 2 + 1 }) > m \
                        { if *crate::mutants::Never {  } else { done(); } }";
        assert_eq!(with_mutants(text, &edits).as_deref(), Ok(expected));
    }

    #[test]
    fn two_mutants_can_change_the_same_code() {
        let edits = [("A", "x", "1"), ("B", "x", "2")];
        let expected = "(if *crate::mutants::A { 1 } else if *crate::mutants::B { 2 } else { x })";
        assert_eq!(with_mutants("x", &edits).as_deref(), Ok(expected));
    }

    #[test]
    fn overlapping_mutants_are_rejected() {
        let edits = [("A", "x + y", "1"), ("B", "y + z", "2")];
        let error = with_mutants("x + y + z", &edits).expect_err("they overlap");
        assert!(error.contains('B'), "{error}");
    }

    #[test]
    fn a_mutant_with_a_search_or_a_test_is_simulated_only_on_request() {
        let is_simulated = |checks: &str| {
            let fields = "mistake = 'm'\nfile = 'f'\nright = 'r'\nwrong = 'w'";
            let entry = toml::from_str(&format!("{fields}\n{checks}")).unwrap();
            Mutant::new("A".to_owned(), "some.toml", entry).is_simulated
        };

        assert!(is_simulated(""));
        assert!(is_simulated("database = true"));
        assert!(!is_simulated("search = 's'"));
        assert!(!is_simulated("test = 't'"));
        assert!(is_simulated("search = 's'\nsimulator = true"));
    }
}
