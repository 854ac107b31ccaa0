//! Reads and writes snapshots of the store. `snapshot_format.rs` specifies the format.
//!
//! Equal states have equal snapshots on every node, whatever commands led to them. A snapshot is
//! either restored exactly or rejected.

mod error;
mod field_io;
mod history;
mod item_source;
mod salvage;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use raft_core::Index;
use raft_kv_api::access::Access;
use raft_kv_api::{Alarm, AlarmKind, CLUSTER_VERSION_MAX, LeaseId, SetFull};
use raft_node_machine::SessionTable;
use raft_node_protocol::StateKind;
use raft_node_protocol::release::{RELEASE_BYTES_MAX, TOOLKIT_VERSION_MAX};

use super::{FIRST_REVISION, Settings, Store};
use crate::ItemIds;
use crate::access::AccessRules;
use crate::command::ALARMS_MAX;
use crate::history::History;
use crate::item::{Item, Metadata};
use crate::leases::Lease;
use field_io::{FieldReader, FieldWriter};
use item_source::ItemReader;

pub use error::{StoreSnapshotError, StoreSnapshotPosition};

#[cfg(test)]
pub(super) use history::current_item_flags;
pub(crate) use item_source::ItemSource;
pub use item_source::ValuesInFile;
pub use salvage::IntactKeyRun;

/// The format version that [`Store::write_to`] writes, and the newest that [`Store::read_from`]
/// supports.
pub const STORE_SNAPSHOT_VERSION: u8 = 2;

/// The largest key or value in a snapshot, in bytes. It is far above the limit of a whole command.
pub const STORE_SNAPSHOT_ITEM_BYTES_MAX: usize = 16 << 20;

/// The magic bytes that begin the trailer after the store in a node's snapshot. A reader skips the
/// trailer.
pub const SNAPSHOT_TRAILER_MAGIC: [u8; 8] = *b"RKV-TAIL";

/// The exclusive upper bound on indexes and revisions. No log gets that long.
pub(super) const INDEX_AND_REVISION_END: u64 = i64::MAX as u64;

/// Whether a snapshot contains its items, or is a checkpoint whose items are in data files.
#[derive(Clone, Copy)]
enum SnapshotForm {
    WithItems,
    Checkpoint,
}

impl Store {
    /// Writes the whole state with a small buffer. Equal states are written as equal bytes. To
    /// apply commands meanwhile, write from a clone.
    ///
    /// # Errors
    /// Errors of the writer, which has received a part of the snapshot by then, and of reading
    /// evicted values.
    /// [`io::ErrorKind::InvalidInput`] if a key or a value exceeds
    /// [`STORE_SNAPSHOT_ITEM_BYTES_MAX`], which no command from the network can cause.
    pub fn write_to(&self, out: &mut dyn io::Write) -> io::Result<()> {
        self.write_sections(SnapshotForm::WithItems, out, &mut |_, _| {})
    }

    /// The items that a checkpoint lists: the current items, and the old items that only the
    /// replicated history has.
    pub fn checkpoint_items(&self) -> impl Iterator<Item = &Item> {
        self.keys.iter().chain(self.history_only_items())
    }

    /// The overwritten and deleted items that only the replicated history has.
    pub(crate) fn history_only_items(&self) -> impl Iterator<Item = &Item> {
        history::history_only_items(&self.history)
    }

    /// Writes the whole state, or a checkpoint that leaves out the [items](Self::checkpoint_items).
    /// Before each key, calls `on_key` with the key's offset and the number of keys that remain,
    /// including that key.
    ///
    /// # Errors
    /// See [`write_to`](Self::write_to).
    pub fn write_snapshot_or_checkpoint(
        &self,
        is_checkpoint: bool,
        out: &mut dyn io::Write,
        on_key: &mut dyn FnMut(usize, u64),
    ) -> io::Result<()> {
        let form = if is_checkpoint {
            SnapshotForm::Checkpoint
        } else {
            SnapshotForm::WithItems
        };
        self.write_sections(form, out, on_key)
    }

    fn write_sections(
        &self,
        form: SnapshotForm,
        out: &mut dyn io::Write,
        on_key: &mut dyn FnMut(usize, u64),
    ) -> io::Result<()> {
        let mut out = FieldWriter::new(out);
        out.u8(STORE_SNAPSHOT_VERSION)?;
        // The name of a release has at most 64 bytes, so its length fits.
        out.u8(u8::try_from(self.upgraded_by_release.len()).unwrap_or(0))?;
        // The third byte is reserved.
        out.u8(0)?;
        out.u8(u8::from(self.full_mark.is_some()))?;
        self.write_header(&mut out)?;

        out.u64(self.rules.version())?;
        out.length_prefixed(self.rules.encoded())?;

        // There are at most 128 alarms, so their number fits.
        out.u8(u8::try_from(self.alarms.len()).unwrap_or(0))?;
        for alarm in &self.alarms {
            out.u64(alarm.member)?;
            out.u8(alarm.kind as u8)?;
        }

        if let Some(full) = self.full_mark {
            out.u64(full.limit)?;
            out.u64(full.fits_at_bytes)?;
        }

        for (lease, lease_state) in self.leases.iter() {
            out.u64(lease)?;
            out.u64(lease_state.granted_at)?;
            out.u64(lease_state.ttl_ms)?;
            out.u64(lease_state.remaining_ms)?;
            out.u64(self.lease_key_count(lease) as u64)?;
            out.owner(&lease_state.owner)?;
        }

        match form {
            SnapshotForm::WithItems => {
                let mut keys_left = self.keys.len() as u64;
                Item::prefetching(self.keys.iter(), |item| [*item]).try_for_each(|item| {
                    on_key(out.offset(), keys_left);
                    keys_left -= 1;
                    out.item(item)
                })?;
            }
            SnapshotForm::Checkpoint => {
                let past: BTreeSet<_> = history::history_only_items(&self.history)
                    .map(Item::id)
                    .collect();
                out.length_prefixed(ItemIds::from_iter(past).encoded())?;
            }
        }

        history::write(&mut out, &self.history, form)?;
        out.u64(self.state_hash())?;
        out.finish()
    }

    fn write_header(&self, out: &mut FieldWriter<'_>) -> io::Result<()> {
        let Settings {
            cluster_version,
            command_reply_bytes_max,
            leases_max,
            long_ttl_ms,
            history_revisions_max,
            history_bytes_max,
        } = self.settings;

        // Write the fields that all format versions have first; see `read_common_header`.
        out.u16(self.cluster_version)?;
        out.u16(cluster_version)?;
        out.bytes(self.upgraded_by_release.as_bytes())?;

        for number in [
            command_reply_bytes_max,
            leases_max as u64,
            long_ttl_ms,
            history_revisions_max,
            history_bytes_max,
            self.revision,
            self.history.first_replicated(),
            self.leases.len() as u64,
            self.keys.len() as u64,
            self.history.compacted_revision(),
        ] {
            out.u64(number)?;
        }
        Ok(())
    }

    /// Restores a store with its settings, and checks that nothing follows. The input may be
    /// malicious: the memory in use is at most some tens of bytes for each byte that was read,
    /// whatever lengths and counts the snapshot claims. The state hash is computed again and
    /// compared.
    ///
    /// # Errors
    /// If the snapshot is corrupt, a newer release has written it, or the reader fails. The error
    /// has the position of any corruption.
    pub fn read_from(from: &mut dyn io::Read) -> Result<Self, StoreSnapshotError> {
        Self::read_with_version_max(from, CLUSTER_VERSION_MAX, ItemSource::default())
    }

    /// Checks that this release supports the versions of a snapshot whose last entry is `at`.
    /// `from` begins with the snapshot's sessions.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] if a newer release has written the snapshot. Any other kind
    /// if its start cannot be read.
    pub fn check_versions(&self, at: Index, from: &mut dyn io::Read) -> io::Result<()> {
        SessionTable::read_before_state(at, StateKind::Store, TOOLKIT_VERSION_MAX, from)?;
        read_common_header(&mut FieldReader::new(from), self.version_max)?;
        Ok(())
    }

    /// Like [`read_from`](Self::read_from), but supports cluster versions up to `version_max`.
    pub(crate) fn read_with_version_max(
        from: &mut dyn io::Read,
        version_max: u16,
        keys: ItemSource,
    ) -> Result<Self, StoreSnapshotError> {
        let mut items = ItemReader::new(keys);
        let mut from = FieldReader::new(from);
        let common_header = read_common_header(&mut from, version_max)?;
        let (mut store, keys) = read_after_common_header(&mut from, common_header, version_max)?;

        read_keys(&mut from, &mut store, &keys, &mut items)?;
        history::read(&mut from, &mut store, &mut items)?;

        from.set_section("end", 0);
        let expected_hash = from.u64()?;
        // The state hash detects the corruption that the checks of single items miss.
        let actual_hash = store.state_hash();
        if expected_hash != actual_hash {
            return Err(StoreSnapshotError::HashMismatch {
                written: expected_hash,
                read: actual_hash,
            });
        }
        from.finish()?;
        Ok(store)
    }
}

/// Reads the part of a snapshot before the keys. Returns a store without keys and history, and the
/// key counts that the snapshot declares.
fn read_sections_before_keys(
    from: &mut FieldReader<'_>,
) -> Result<(Store, KeyCounts), StoreSnapshotError> {
    let common_header = read_common_header(from, CLUSTER_VERSION_MAX)?;
    read_after_common_header(from, common_header, CLUSTER_VERSION_MAX)
}

fn read_after_common_header(
    from: &mut FieldReader<'_>,
    common_header: CommonHeader,
    version_max: u16,
) -> Result<(Store, KeyCounts), StoreSnapshotError> {
    let is_full = common_header.is_full;
    let (mut store, counts) = read_rest_of_header(from, common_header, version_max)?;
    read_access(from, &mut store)?;
    read_alarms(from, &mut store)?;
    if is_full {
        store.full_mark = Some(SetFull {
            limit: from.u64()?,
            fits_at_bytes: from.u64()?,
        });
    }
    let keys = KeyCounts {
        total: counts.keys,
        by_lease: read_leases(from, &mut store, counts.leases)?,
    };
    Ok((store, keys))
}

/// The numbers of keys that a snapshot declares, in total and for each lease.
struct KeyCounts {
    total: u64,
    /// The number of keys of each lease. It tells a recovery which leases have lost keys.
    by_lease: Vec<(LeaseId, u64)>,
}

/// The numbers of leases and keys that follow the header.
struct HeaderCounts {
    leases: u64,
    keys: u64,
}

/// The first fields of a snapshot's header, which are the same in all format versions.
struct CommonHeader {
    is_full: bool,
    cluster_version: u16,
    settings_cluster_version: u16,
    upgraded_by_release: String,
}

/// Reads the header fields that all format versions have. Nothing else of a newer version can be
/// read.
fn read_common_header(
    from: &mut FieldReader<'_>,
    version_max: u16,
) -> Result<CommonHeader, StoreSnapshotError> {
    let version = from.u8()?;
    from.check(
        version >= STORE_SNAPSHOT_VERSION,
        "there is no such version",
    )?;

    let name_bytes = usize::from(from.u8()?);
    let name_fits = name_bytes <= RELEASE_BYTES_MAX;
    from.check(name_fits, "a release's name is longer than it can be")?;

    let reserved = from.u8()?;
    let is_full = from.u8()?;
    let cluster_version = from.u16()?;
    let settings_cluster_version = from.u16()?;
    let upgraded_by_release = String::from_utf8(from.bytes(name_bytes)?.to_vec())
        .map_err(|_| from.malformed("a release's name is no text"))?;

    // The version is checked after reading `upgraded_by_release`, because the error names that
    // release.
    if version > STORE_SNAPSHOT_VERSION {
        return Err(StoreSnapshotError::UnknownVersion {
            version,
            release: upgraded_by_release,
        });
    }

    // Check the flag bytes only for known versions, because a newer version may use them
    // differently.
    from.check(reserved == 0, "a reserved byte is not 0")?;
    from.check(is_full <= 1, "a flag is neither 0 nor 1")?;
    if cluster_version > version_max {
        return Err(StoreSnapshotError::ClusterVersionTooNew {
            version: cluster_version,
            release: upgraded_by_release,
            version_max,
        });
    }

    Ok(CommonHeader {
        is_full: is_full == 1,
        cluster_version,
        settings_cluster_version,
        upgraded_by_release,
    })
}

/// Reads the rest of the header. Returns a store without items, and the numbers of items that
/// follow.
fn read_rest_of_header(
    from: &mut FieldReader<'_>,
    common_header: CommonHeader,
    version_max: u16,
) -> Result<(Store, HeaderCounts), StoreSnapshotError> {
    let CommonHeader {
        cluster_version,
        settings_cluster_version,
        upgraded_by_release,
        ..
    } = common_header;

    let settings = read_settings(from, settings_cluster_version)?;
    let mut store = Store::with_version_max(settings, version_max);
    store.upgraded_by_release = upgraded_by_release;

    let never_lowered = cluster_version >= settings.cluster_version;
    from.check(never_lowered, "the cluster version is below the first one")?;
    store.cluster_version = cluster_version;

    store.revision = from.u64()?;
    from.check(
        store.revision < INDEX_AND_REVISION_END,
        "no log leads to such a revision",
    )?;
    let oldest = from.u64()?;
    from.check(
        (FIRST_REVISION..=store.revision).contains(&oldest),
        "the oldest revision is above the newest",
    )?;

    let counts = HeaderCounts {
        leases: from.u64()?,
        keys: from.u64()?,
    };
    let compacted = from.u64()?;
    from.check(
        (FIRST_REVISION..=oldest).contains(&compacted),
        "the compacted revision is above the oldest",
    )?;
    // `history::read` adds the changes.
    store.history = History::empty(compacted, oldest);

    // The number of keys has no limit to check. If it is wrong, the snapshot ends too early.
    let fits = |count, max: usize| usize::try_from(count).is_ok_and(|count| count <= max);
    let leases_fit = fits(counts.leases, settings.leases_max);
    from.check(leases_fit, "more leases than the settings allow")?;
    Ok((store, counts))
}

fn read_settings(
    from: &mut FieldReader<'_>,
    cluster_version: u16,
) -> Result<Settings, StoreSnapshotError> {
    let count = |from: &mut FieldReader<'_>| {
        let number = from.u64()?;
        usize::try_from(number).map_err(|_| from.malformed("more than this machine can count"))
    };
    Ok(Settings {
        cluster_version,
        command_reply_bytes_max: from.u64()?,
        leases_max: count(from)?,
        long_ttl_ms: from.u64()?,
        history_revisions_max: from.u64()?,
        history_bytes_max: from.u64()?,
    })
}

fn read_access(from: &mut FieldReader<'_>, store: &mut Store) -> Result<(), StoreSnapshotError> {
    from.set_section("access", 0);
    let version = from.u64()?;
    from.check(
        version < INDEX_AND_REVISION_END,
        "no log leads to such a version",
    )?;
    let encoded = from.length_prefixed()?;

    let rules = Access::decode(&encoded)
        .ok()
        .filter(|access| access.validate().is_ok())
        .map(|access| AccessRules::new(version, access, 0))
        // Equal states have equal snapshots, so only the canonical encoding is valid.
        .filter(|rules| *rules.encoded() == encoded)
        .ok_or_else(|| from.malformed("it is no access document"))?;
    store.rules = Arc::new(rules);
    Ok(())
}

fn read_alarms(from: &mut FieldReader<'_>, store: &mut Store) -> Result<(), StoreSnapshotError> {
    from.set_section("alarm", 0);
    let count = from.u8()?;
    from.check(usize::from(count) <= ALARMS_MAX, "there are too many")?;

    for number in 1..=count {
        from.set_section("alarm", number.into());
        let member = from.u64()?;
        let kind = match from.u8()? {
            0 => AlarmKind::NoSpace,
            1 => AlarmKind::Corrupt,
            _ => return Err(from.malformed("there is no such kind")),
        };

        let alarm = Alarm { member, kind };
        let ascends = store.alarms.last() < Some(&alarm);
        from.check(ascends, "the alarms do not ascend")?;
        store.alarms.insert(alarm);
    }
    Ok(())
}

/// Reads the leases into the store, and returns the declared number of keys of each lease.
fn read_leases(
    from: &mut FieldReader<'_>,
    store: &mut Store,
    count: u64,
) -> Result<Vec<(LeaseId, u64)>, StoreSnapshotError> {
    let mut key_counts = Vec::new();
    let mut last = 0;
    for number in 1..=count {
        from.set_section("lease", number);
        let id = from.u64()?;
        let granted_at = Index(from.u64()?);
        let ttl_ms = from.u64()?;
        let remaining_ms = from.u64()?;
        key_counts.push((id, from.u64()?));

        // The ids must ascend, because equal states must have equal snapshots.
        from.check(id > last, "the leases do not ascend")?;
        last = id;
        from.check(remaining_ms <= ttl_ms, "more time is left than it had")?;

        let mut lease = Lease::new(id, granted_at, ttl_ms, from.owner()?);
        lease.remaining_ms = remaining_ms;
        store.leases.add(lease);
    }
    Ok(key_counts)
}

fn read_keys(
    from: &mut FieldReader<'_>,
    store: &mut Store,
    counts: &KeyCounts,
    items: &mut ItemReader,
) -> Result<(), StoreSnapshotError> {
    items.begin_key_section(from)?;
    for number in 1..=counts.total {
        from.set_section("key", number);
        let item = items.next_current_item(from)?;
        check_revisions(from, item.metadata(), store.revision)?;

        let lease = item.metadata().lease;
        let lease_exists = lease == 0 || store.leases.get(lease).is_some();
        from.check(lease_exists, "it lives by a lease that is not there")?;

        // Bind the key to its lease here, because the snapshot does not list the keys of each
        // lease.
        store.leases.move_key(item.key(), 0, lease);
        let ascends = store.keys.push_if_ascending(item);
        from.check(ascends, "the keys do not ascend")?;
    }

    for &(lease, count) in &counts.by_lease {
        let has_all = store.lease_key_count(lease) as u64 == count;
        from.check(has_all, "a lease has another number of keys")?;
    }
    Ok(())
}

/// Checks that the revisions and the version of a key are possible in a store at revision `newest`.
fn check_revisions(
    from: &FieldReader<'_>,
    metadata: Metadata,
    newest: u64,
) -> Result<(), StoreSnapshotError> {
    let reason = metadata.invalid_reason(newest);
    reason.map_or(Ok(()), |reason| Err(from.malformed(reason)))
}
