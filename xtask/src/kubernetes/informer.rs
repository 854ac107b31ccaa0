//! Keeps a copy of all objects of a kind, as the controllers of Kubernetes do, and checks that it
//! gets each change once and in order.

use anyhow::{Result, bail, ensure};

use super::api::{Api, Change};
use super::object::{self, Kind, Object, Objects};
use crate::abort;

pub(super) struct Informer {
    kind: &'static Kind,
    objects: Objects,
    revision: u64,
}

impl Informer {
    pub(super) fn start(api: &Api, kind: &'static Kind) -> Result<Informer> {
        let list = abort::retry("a list", || api.list(kind))?;
        Ok(Informer {
            kind,
            objects: list.objects,
            revision: list.revision,
        })
    }

    /// Applies the changes of the next second.
    pub(super) fn follow(&mut self, api: &Api) -> Result<()> {
        for change in api.watch(self.kind, self.revision)? {
            match change {
                Change::Added(object) => self.apply(object, false, true)?,
                Change::Modified(object) => self.apply(object, true, true)?,
                Change::Deleted(object) => self.apply(object, true, false)?,
                Change::Expired => bail!("a watch of the kind {} has expired", self.kind.name),
            }
        }
        Ok(())
    }

    /// Follows the changes until its copy has exactly the `written` objects.
    pub(super) fn catch_up(&mut self, api: &Api, written: &Objects) -> Result<()> {
        abort::retry("an informer to catch up", || {
            abort::on_error(self.follow(api))?;
            object::compare(self.kind, written, &self.objects)
        })
    }

    fn apply(&mut self, object: Object, existed: bool, exists: bool) -> Result<()> {
        let before = self.objects.remove(&object.name);
        let updates = match &before {
            None => 0,
            // The API server has made this change, not the load.
            Some(before) if object.is_terminating || !exists => before.updates,
            Some(before) => before.updates + 1,
        };
        ensure!(
            before.is_some() == existed
                && object.updates == updates
                && object.revision > self.revision,
            "a watch has lost or repeated a change: at revision {}, {before:?} became {object:?}",
            self.revision
        );

        self.revision = object.revision;
        if exists {
            self.objects.insert(object.name.clone(), object);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an informer accepts an update after it has seen the creation at revision 5.
    fn accepts(name: &str, revision: u64, updates: u64) -> bool {
        let object = |name: &str, revision, updates| Object {
            revision,
            updates,
            ..Object::named(name.to_owned())
        };
        let mut informer = Informer {
            kind: &object::POD,
            objects: Objects::new(),
            revision: 0,
        };

        informer.apply(object("a", 5, 0), false, true).unwrap();
        let update = object(name, revision, updates);
        informer.apply(update, true, true).is_ok()
    }

    #[test]
    fn lost_repeated_and_reordered_changes_are_noticed() {
        assert!(accepts("a", 6, 1));
        assert!(!accepts("a", 6, 2), "an update is lost");
        assert!(!accepts("b", 6, 0), "a creation is lost");
        assert!(!accepts("a", 6, 0), "a write is applied twice");
        assert!(!accepts("a", 4, 1), "the revision falls");
    }
}
