//! Merges rustdoc's JSON for several crates into that of one crate.
//!
//! cargo-semver-checks does not see what a crate exports from another one, which is most of
//! raft-node. In the merged crate, each public crate is a module, and all our items are local. So
//! an internal item counts under the names that users have for it, and may move to another crate.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The fields in which a number is the id of an item.
const ID_FIELDS: [&str; 8] = [
    "fields",
    "id",
    "implementations",
    "impls",
    "items",
    "parent",
    "tuple",
    "variants",
];

/// Each crate gets a range of ids of this size.
const IDS_PER_CRATE: u64 = 1 << 24;

/// The `crate_id` of a crate's own items.
const LOCAL: u64 = 0;

/// Rustdoc's JSON for a crate.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Description {
    root: u64,
    index: BTreeMap<u64, Value>,
    paths: BTreeMap<u64, Definition>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Where an item is defined. Its path and its kind are the same in all descriptions.
#[derive(Deserialize, Serialize)]
struct Definition {
    crate_id: u64,
    path: Vec<String>,
    kind: String,
}

/// Descriptions whose ids do not overlap.
#[derive(Default)]
pub(super) struct Crates {
    all: Description,
    /// The root module of each crate, by name.
    roots: BTreeMap<String, u64>,
}

impl Crates {
    pub(super) fn add(&mut self, description: Description) -> Result<()> {
        let Description {
            root,
            index,
            paths,
            rest,
        } = description;
        let offset = (self.roots.len() as u64 + 1) * IDS_PER_CRATE;
        let name = paths
            .get(&root)
            .context("a crate has no name")?
            .path
            .concat();
        self.roots.insert(name, root + offset);

        for (id, mut item) in index {
            change_ids(&mut item, false, &|id| id + offset);
            self.all.index.insert(id + offset, item);
        }
        self.all.paths.extend(
            paths
                .into_iter()
                .map(|(id, definition)| (id + offset, definition)),
        );
        self.all.rest = rest;
        Ok(())
    }

    /// Returns a crate whose modules are these crates. A baseline may lack some of them.
    pub(super) fn merge(mut self, public: &[&str]) -> Result<Description> {
        let originals = self.originals();
        self.all.index.retain(|id, _| !originals.contains_key(id));
        for item in self.all.index.values_mut() {
            change_ids(item, false, &|id| *originals.get(&id).unwrap_or(&id));
        }
        self.export_aliased_types();
        self.check_exports()?;

        let modules: Vec<_> = public
            .iter()
            .filter_map(|name| self.roots.get(*name))
            .collect();
        let first = modules.first().and_then(|id| self.all.index.get(id));
        let mut root = first
            .and_then(Value::as_object)
            .context("no crate is public")?
            .clone();
        let module = json!({ "is_crate": true, "is_stripped": false, "items": modules });
        root.insert("id".into(), self.all.root.into());
        root.insert("name".into(), "workspace".into());
        root.insert("inner".into(), json!({ "module": module }));

        self.all.index.insert(self.all.root, root.into());
        Ok(self.all)
    }

    /// For each id that refers to an item in another of our crates: the id of that item.
    fn originals(&self) -> HashMap<u64, u64> {
        let (local, foreign): (Vec<_>, Vec<_>) = self
            .all
            .paths
            .iter()
            .partition(|(_, definition)| definition.crate_id == LOCAL);
        let local = local
            .into_iter()
            .map(|(id, definition)| ((&definition.path, &definition.kind), *id));
        let local: HashMap<_, _> = local.collect();

        let original = |(id, definition): (&u64, &Definition)| {
            Some((*id, *local.get(&(&definition.path, &definition.kind))?))
        };
        foreign.into_iter().filter_map(original).collect()
    }

    /// Turns `type A = B<C>` into `use B as A` if `B` is ours. Otherwise, the tool would not see
    /// the fields and methods of `A`.
    fn export_aliased_types(&mut self) {
        for item in self.all.index.values_mut() {
            let aliased = item.pointer("/inner/type_alias/type/resolved_path/id");
            if let Some(id) = aliased.and_then(Value::as_u64)
                && self
                    .all
                    .paths
                    .get(&id)
                    .is_some_and(|definition| definition.crate_id == LOCAL)
                && let Some(item) = item.as_object_mut()
            {
                let name = item.insert("name".into(), Value::Null);
                let export = json!({ "source": "", "name": name, "id": id, "is_glob": false });
                item.insert("inner".into(), json!({ "use": export }));
            }
        }
    }

    /// Fails if an export leads nowhere, because cargo-semver-checks would silently skip it.
    fn check_exports(&self) -> Result<()> {
        let items = self.all.index.values();
        for id in items.filter_map(|item| item.pointer("/inner/use/id")?.as_u64()) {
            let Some(Definition { path, .. }) = self.all.paths.get(&id) else {
                continue;
            };
            let is_ours = path
                .first()
                .is_some_and(|name| self.roots.contains_key(name));
            ensure!(
                !is_ours || self.all.index.contains_key(&id),
                "{} is exported, but rustdoc does not describe it; its format may have changed",
                path.join("::")
            );
        }
        Ok(())
    }
}

fn change_ids(value: &mut Value, is_id: bool, change: &impl Fn(u64) -> u64) {
    match value {
        Value::Number(number) if is_id => *value = number.as_u64().map(change).into(),
        Value::Array(elements) => {
            for element in elements {
                change_ids(element, is_id, change);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                change_ids(field, ID_FIELDS.contains(&name.as_str()), change);
            }
        }
        _ => {}
    }
}
