//! The output of `raft-kv recover`: what was used, what is lost, and what to do next.

use std::io::{self, Write};

use bytes::Bytes;
use raft_core::MemberId;
use raft_kv::backup::{
    LostKeys, Obstacle, OlderState, Recovered, Summary, Unapplied, UsedDirectory,
};
use raft_kv_api::{KeyRange, counted};
use raft_kv_command_line::quoting::quote_path;
use raft_node_disk::halt_file;
use serde_json::{Value, json};

use crate::flags::RecoverFlags;

pub(crate) fn write_text(
    out: &mut dyn Write,
    flags: &RecoverFlags,
    recovered: &Recovered,
) -> io::Result<()> {
    write_source_directories(out, recovered)?;

    let last = recovered.backup.last;
    write!(
        out,
        "the backup is the state after entry {last}, built from "
    )?;
    match recovered.report.snapshot {
        Some(snapshot) => writeln!(out, "the snapshot at {snapshot} and the log")?,
        None => writeln!(out, "the whole log")?,
    }
    if recovered.report.uncertain > 0 {
        writeln!(
            out,
            "entries up to {} were committed; no file shows that for {}, so writes with an unknown outcome may appear",
            recovered.report.commit.0,
            counted(recovered.report.uncertain, "later entry")
        )?;
    }

    write_lost_keys(out, &recovered.lost)?;
    if let Some(entries) = recovered.report.unapplied {
        write_unapplied_entries(out, entries)?;
    }
    if let Some(older) = &recovered.older {
        write_older_state(out, older)?;
    }
    write_data_loss_verdict(out, recovered)?;

    write_backup_summary(out, &recovered.backup)?;
    let file = quote_path(&flags.out);
    if has_halted_node(recovered) {
        return writeln!(
            out,
            "written to {file}; a node of these directories has halted, so another history exists. Compare this backup with the running cluster before you restore it: see \"Halted nodes\" in docs/operations/recovery.md"
        );
    }
    writeln!(
        out,
        "written to {file}; next, run raft-kv restore {file} --data-dir DIR --id N --cluster …, for every node of the new cluster; if that replaces the old cluster, whose nodes must then halt, add --retire {}",
        recovered.backup.cluster
    )
}

/// Whether the report has a line that starts with LOST.
pub(crate) fn has_known_loss(recovered: &Recovered) -> bool {
    !recovered.lost.is_empty() || recovered.report.unapplied.is_some()
}

/// Whether the node of any directory has halted after a split brain.
fn has_halted_node(recovered: &Recovered) -> bool {
    let mut candidates = recovered.report.used_directories.iter();
    candidates.any(|candidate| halt_file::path(&candidate.dir).exists())
}

/// Prints a line for each directory, for each file that was not used, and for each correction.
fn write_source_directories(out: &mut dyn Write, recovered: &Recovered) -> io::Result<()> {
    for candidate in &recovered.report.used_directories {
        write!(out, "{}: used; ", candidate.dir.display())?;
        if let Some(member) = &candidate.member {
            let MemberId { node, incarnation } = member;
            write!(out, "node {node} in incarnation {:016x}", incarnation.0)?;
            if !recovered.report.membership.contains(*member) {
                write!(out, ", which is not a member in the backup")?;
            }
            write!(out, "; ")?;
        }
        match candidate.last {
            Some(last) if candidate.has_incomplete_write => writeln!(
                out,
                "its log reached entry {last}, and ends with a write that a crash has interrupted, or that was acknowledged and then corrupted"
            )?,
            Some(last) => writeln!(out, "its log reached entry {last}")?,
            None => writeln!(out, "corruption hides how far its log reached")?,
        }
    }

    for unused in &recovered.report.unused {
        writeln!(out, "{}: NOT USED: {}", unused.path.display(), unused.why)?;
    }
    for bit in &recovered.report.corrected {
        writeln!(
            out,
            "{}, byte {}: a checksum points to one flipped bit, which is corrected in the backup",
            bit.file.display(),
            bit.offset
        )?;
    }
    Ok(())
}

fn write_lost_keys(out: &mut dyn Write, lost: &LostKeys) -> io::Result<()> {
    for key in &lost.named {
        let key = key.escape_ascii();
        writeln!(
            out,
            "LOST: the key \"{key}\", whose value could not be read"
        )?;
    }

    for key in &lost.maybe_ended {
        let key = key.escape_ascii();
        writeln!(out, "LOST: the key \"{key}\", unless it ended with a lease")?;
    }

    if lost.lacks_users {
        writeln!(
            out,
            "LOST: users, permissions, leases and the number of keys. Only `admin` has access, unless you restore with --open-access. The restore deletes all keys with a lease"
        )?;
    } else if lost.unnamed > 0 {
        let keys = counted(lost.unnamed, "key");
        writeln!(out, "LOST: up to {keys} whose names could not be read")?;
    }

    for (from, to) in lost.ranges.iter().filter_map(KeyRange::bounds) {
        // The range begins directly after a key that was saved.
        let after = from
            .strip_suffix(&[0])
            .map(|key| format!(" after \"{}\"", key.escape_ascii()));
        let before = to.map(|key| format!(" before \"{}\"", key.escape_ascii()));
        let bounds: Vec<String> = after.into_iter().chain(before).collect();
        if !bounds.is_empty() {
            writeln!(out, "  keys may be missing{}", bounds.join(" and"))?;
        }
    }

    if !lost.is_empty() {
        writeln!(
            out,
            "the log may still have commands that wrote these keys, but nothing proves which value was the last"
        )?;
    }
    if !lost.renumbered.is_empty() {
        writeln!(
            out,
            "the version and the create revision of {} may be wrong, because a put may have overwritten a lost key; `-o json` lists them",
            counted(lost.renumbered.len() as u64, "key")
        )?;
    }
    Ok(())
}

fn write_unapplied_entries(out: &mut dyn Write, entries: Unapplied) -> io::Result<()> {
    let Unapplied {
        first,
        obstacle,
        newest,
        readable,
    } = entries;
    let reason = match obstacle {
        Obstacle::Unreadable => "these directories have no readable copy of it",
        Obstacle::Unproven => "corruption hides whether a later leader has replaced it",
        Obstacle::NeedsLostData => "its effect depends on data that could not be read",
    };

    writeln!(
        out,
        "LOST: entry {first} and all later ones, up to at least {newest}, because {reason}. They may be acknowledged writes"
    )?;
    if readable > 0 {
        writeln!(
            out,
            "readable among them: {}; applying later entries without entry {first} could bring back old values",
            counted(readable, "entry")
        )?;
    }
    Ok(())
}

fn write_older_state(out: &mut dyn Write, older: &OlderState) -> io::Result<()> {
    writeln!(
        out,
        "an older state is complete: the state after entry {}, with {}, and without all later writes. To get it, copy the directories, remove these files from the copies, and run this command with the copies:",
        older.last,
        counted(older.keys, "key")
    )?;
    for file in &older.later_snapshots {
        writeln!(out, "  {}", file.display())?;
    }
    Ok(())
}

/// The ids of the voters whose logs have an unknown end, and of those whose directories were not
/// used.
fn corrupt_and_absent_voters(recovered: &Recovered) -> (Vec<u64>, Vec<u64>) {
    let candidates = &recovered.report.used_directories;
    let is_given = |member: &_| {
        candidates
            .iter()
            .any(|candidate| candidate.member == Some(*member))
    };
    let (corrupt, absent): (Vec<_>, Vec<_>) = recovered.report.missing().partition(is_given);
    let nodes = |members: Vec<MemberId>| members.iter().map(|member| member.node.0).collect();
    (nodes(corrupt), nodes(absent))
}

fn voter_ids(recovered: &Recovered) -> Vec<u64> {
    let voters = recovered.report.membership.voters();
    voters.iter().map(|node| node.0).collect()
}

/// Prints which voters are missing, and whether acknowledged writes may be lost.
fn write_data_loss_verdict(out: &mut dyn Write, recovered: &Recovered) -> io::Result<()> {
    let join_ids = |nodes: &[u64]| Vec::from_iter(nodes.iter().map(u64::to_string)).join(", ");
    let (_, absent) = corrupt_and_absent_voters(recovered);

    write!(out, "voters: {}; ", join_ids(&voter_ids(recovered)))?;
    if absent.is_empty() {
        writeln!(out, "all of their directories were given")?;
    } else {
        writeln!(out, "not given: {}", join_ids(&absent))?;
    }

    // With the logs of a quorum, no acknowledged write is lost, because any two quorums have a node
    // in common.
    if recovered.is_complete() {
        writeln!(
            out,
            "a quorum is included, so no acknowledged write is lost, with two exceptions that no file shows: a directory is an older copy, or corruption has erased the last writes before a crash without a trace"
        )?;
        // A start corrects no flipped bit.
        if has_halted_node(recovered) || !recovered.report.corrected.is_empty() {
            return Ok(());
        }
        return writeln!(
            out,
            "if these are the latest directories of nodes that no longer run, and their files are intact, you can simply start them instead; if their addresses have changed, with the new ones in --cluster and --dial-override"
        );
    }

    if !has_known_loss(recovered) {
        writeln!(
            out,
            "acknowledged writes after entry {} may be lost: only the intact logs of a quorum could rule that out",
            recovered.backup.last
        )?;
    }

    let node = if has_halted_node(recovered) {
        "halted node"
    } else {
        "node"
    };
    writeln!(
        out,
        "keep these directories; if you find the directory of another {node}, run this command again with all of them"
    )
}

pub(crate) fn to_json(flags: &RecoverFlags, recovered: &Recovered) -> Value {
    let candidates = recovered.report.used_directories.iter().map(|candidate| {
        let UsedDirectory {
            dir,
            member,
            last,
            has_incomplete_write,
        } = candidate;
        json!({
            "data_dir": dir.display().to_string(),
            "id": member.map(|member| member.node.0),
            // Write the incarnation as text, because many JSON parsers round 64-bit numbers.
            "incarnation": member.map(|member| format!("{:016x}", member.incarnation.0)),
            "last_index": last.map(|last| last.index.0),
            "last_term": last.map(|last| last.term.0),
            "incomplete_write": has_incomplete_write,
            "member": member.is_some_and(|id| recovered.report.membership.contains(id)),
        })
    });
    let unused = recovered
        .report
        .unused
        .iter()
        .map(|file| json!({ "path": file.path.display().to_string(), "reason": file.why }));
    let corrected = recovered
        .report
        .corrected
        .iter()
        .map(|bit| json!({ "file": bit.file.display().to_string(), "offset": bit.offset }));

    let lost = &recovered.lost;
    let escaped_keys =
        |keys: &[Bytes]| Vec::from_iter(keys.iter().map(|key| key.escape_ascii().to_string()));
    let (corrupt, absent) = corrupt_and_absent_voters(recovered);
    json!({
        "file": flags.out.display().to_string(),
        "candidates": candidates.collect::<Vec<_>>(),
        "unused": unused.collect::<Vec<_>>(),
        "corrected": corrected.collect::<Vec<_>>(),
        "snapshot": recovered.report.snapshot.map(|last| json!({ "index": last.index.0, "term": last.term.0 })),
        "committed": recovered.report.commit.0,
        "uncertain": recovered.report.uncertain,
        "voters": voter_ids(recovered),
        "missing": absent,
        "damaged": corrupt,
        "unapplied": recovered.report.unapplied.map(unapplied_entries_json),
        "lost_keys": escaped_keys(&lost.named),
        "lost_or_ended_keys": escaped_keys(&lost.maybe_ended),
        "unnamed_lost_keys": (!lost.lacks_users).then_some(lost.unnamed),
        "renumbered_keys": escaped_keys(&lost.renumbered),
        "lost_users": lost.lacks_users,
        "older_state": recovered.older.as_ref().map(older_state_json),
        "complete": recovered.is_complete(),
        "backup": backup_summary_json(&recovered.backup),
    })
}

fn older_state_json(older: &OlderState) -> Value {
    let files = older.later_snapshots.iter();
    json!({
        "index": older.last.index.0,
        "term": older.last.term.0,
        "keys": older.keys,
        "later_snapshots": Vec::from_iter(files.map(|file| file.display().to_string())),
    })
}

fn unapplied_entries_json(entries: Unapplied) -> Value {
    json!({
        "first_index": entries.first.0,
        "last_index": entries.newest.index.0,
        "readable": entries.readable,
        "reason": match entries.obstacle {
            Obstacle::Unreadable => "unreadable",
            Obstacle::Unproven => "unproven",
            Obstacle::NeedsLostData => "needs_lost_data",
        },
    })
}

pub(crate) fn write_backup_summary(out: &mut dyn Write, summary: &Summary) -> io::Result<()> {
    write!(out, "cluster {}, up to {}, ", summary.cluster, summary.last)?;
    if let (Some(revision), Some(keys)) = (summary.revision, summary.keys) {
        write!(out, "revision {revision}, {}, ", counted(keys, "key"))?;
    }
    let Summary {
        bytes, state_hash, ..
    } = summary;
    writeln!(out, "{bytes} bytes, state hash {state_hash:016x}")
}

/// The summary of a backup as JSON, with the same fields as `raft-cli -o json snapshot verify`.
pub(crate) fn backup_summary_json(summary: &Summary) -> Value {
    json!({
        "cluster": summary.cluster.to_string(),
        "index": summary.last.index.0,
        "term": summary.last.term.0,
        "revision": summary.revision,
        "keys": summary.keys,
        "bytes": summary.bytes,
        "checksum": format!("{:08x}", summary.checksum),
        "state_hash": format!("{:016x}", summary.state_hash),
        "verified": "content",
    })
}
