//! `raft-kv restore` and `raft-kv recover`: data directories from a backup, and a backup from data
//! directories.

use std::io::{self, Write};
use std::net::IpAddr;

use raft_core::MemberId;
use raft_kv::api::{counted, host_of};
use raft_kv::backup::{
    Candidate, RecoverError, Recovered, RestoreError, RestoreOptions, Restored, recover, restore,
};
use raft_kv::client::backup_file::{BackupError, BackupWriter, Summary, is_stdout};
use raft_kv::node::DirectoryError;
use serde_json::{Value, json};

use crate::flags::{LogFormat, RecoverFlags, RestoreFlags, with_options};
use crate::{EXIT_DATA, EXIT_OTHER, EXIT_USAGE, Failure, exit_on_signal};

/// Creates the data directory of a new cluster's node, and prints what it contains.
pub(crate) fn run_restore(flags: RestoreFlags) -> Result<(), Failure> {
    let options = RestoreOptions {
        backup: flags.snapshot,
        bases: flags.base,
        data_dir: flags.data_dir,
        id: flags.id,
        cluster: flags.cluster.0,
        revision_jump: flags.revision_jump,
        open_access: flags.open_access,
    };
    let dir = options.data_dir.display().to_string();
    exit_on_signal(move || {
        format!("{dir} may be incomplete: remove it and run the command again")
    })?;
    let restored = restore(&options).map_err(|error| {
        // By the exit status, scripts tell a wrong argument from a damaged backup.
        let status = match &error {
            RestoreError::InitialMembers(_)
            | RestoreError::Config(_)
            | RestoreError::Jump(_)
            | RestoreError::Directory(DirectoryError::NotNew { .. }) => EXIT_USAGE,
            RestoreError::Backup(error) if error.is_misnamed() => EXIT_USAGE,
            RestoreError::Backup(BackupError::Io { .. }) => EXIT_OTHER,
            _ => EXIT_DATA,
        };
        Failure::new(status, with_options(&error.to_string(), None))
    })?;
    let mut out = io::stdout().lock();
    let done = match flags.output {
        LogFormat::Json => writeln!(out, "{}", restored_json(&options, &restored)),
        LogFormat::Text => restored_text(&mut out, &options, &restored),
    };
    done.map_err(|error| unwritten(&error))
}

fn restored_text(
    out: &mut dyn Write,
    options: &RestoreOptions,
    restored: &Restored,
) -> io::Result<()> {
    summary(out, &restored.backup)?;
    let (id, dir) = (options.id, options.data_dir.display());
    writeln!(
        out,
        "restored to {dir} for node {id} in incarnation {:016x}",
        restored.incarnation.0,
    )?;
    if let Some(revision) = restored.revision {
        write!(
            out,
            "revision {revision} (raised by {}), ",
            options.revision_jump
        )?;
    }
    writeln!(
        out,
        "log from index {} on; sessions of the old cluster have ended",
        restored.state.file.last.index.0 + 1,
    )?;
    let address = options.cluster.get(&id).map_or("", String::as_str);
    // Without TLS, a node listens only on its own machine, and cannot authenticate users.
    let tls = match is_local(address) && !restored.is_closed {
        true => "",
        false => " --tls-dir DIR",
    };
    let start = format!("raft-kv serve --id {id} --listen {address} --data-dir {dir}{tls}");
    match options.cluster.len() {
        1 => writeln!(out, "next, start it: {start}"),
        _ => writeln!(
            out,
            "next, run this command for every other node in --cluster with the same file; then start them all, this one with: {start}"
        ),
    }
}

/// Whether only programs on the same machine can reach an address.
fn is_local(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn restored_json(options: &RestoreOptions, restored: &Restored) -> Value {
    json!({
        "data_dir": options.data_dir.display().to_string(),
        "id": options.id,
        "incarnation": format!("{:016x}", restored.incarnation.0),
        "revision": restored.revision,
        "revision_jump": options.revision_jump,
        "first_index": restored.state.file.last.index.0 + 1,
        "backup": summary_json(&restored.backup),
    })
}

/// Writes a backup from the directories of stopped nodes, and prints which writes may be lost.
pub(crate) fn run_recover(flags: &RecoverFlags) -> Result<(), Failure> {
    let part = BackupWriter::part_of(&flags.out);
    exit_on_signal(move || {
        // This fails if there is no file yet.
        let _ = part.map(std::fs::remove_file);
        "nothing was written, and the directories are unchanged".into()
    })?;
    let to_stdout = is_stdout(&flags.out);
    let recovered = recover(&flags.dirs, &flags.out, flags.force).map_err(|error| {
        let status = match &error {
            RecoverError::Writer(error) if error.is_misnamed() => EXIT_USAGE,
            RecoverError::Writer(_) => EXIT_OTHER,
            RecoverError::NotFormed(_)
            | RecoverError::OtherCluster { .. }
            | RecoverError::Twice(_)
            | RecoverError::Within { .. }
            | RecoverError::None => EXIT_USAGE,
            _ => EXIT_DATA,
        };
        match error {
            RecoverError::Inspect(error) => crate::log::not_open(error),
            error => Failure::new(status, error.to_string()),
        }
    })?;
    // The reader of standard output expects only the backup.
    let mut out: Box<dyn Write> = match to_stdout {
        true => Box::new(io::stderr()),
        false => Box::new(io::stdout()),
    };
    let done = match flags.output {
        LogFormat::Json => writeln!(out, "{}", recovered_json(flags, &recovered)),
        LogFormat::Text => recovered_text(&mut *out, flags, &recovered),
    };
    done.map_err(|error| unwritten(&error))
}

fn recovered_text(
    out: &mut dyn Write,
    flags: &RecoverFlags,
    recovered: &Recovered,
) -> io::Result<()> {
    for (at, candidate) in recovered.candidates.iter().enumerate() {
        line(out, candidate, at == recovered.taken)?;
    }
    match recovered.snapshot {
        Some(last) => writeln!(out, "the log in use continues from a snapshot up to {last}")?,
        None => writeln!(out, "the log in use is complete from the first entry")?,
    }
    // Later entries may have been committed without this node knowing, so the backup keeps them.
    // The operator must know that some may never have been committed.
    if recovered.uncertain > 0 {
        writeln!(
            out,
            "entries up to {} were committed; the backup also has {}, so writes with an unknown outcome may appear",
            recovered.commit.0,
            counted(recovered.uncertain, "later entry")
        )?;
    }
    missing(out, recovered)?;
    for key in &recovered.lost_keys {
        writeln!(
            out,
            "the key \"{}\" is lost, because its value is damaged in all directories",
            key.escape_ascii()
        )?;
    }
    if let Some(entry) = recovered.unapplied {
        writeln!(
            out,
            "entry {entry} reads a lost value, so the backup ends before it; its write and later ones were acknowledged only if a node could still read that value"
        )?;
    }
    summary(out, &recovered.backup)?;
    let file = flags.out.display();
    writeln!(
        out,
        "written to {file}; next, run raft-kv restore {file} --data-dir DIR --id N --cluster …, for every node of the new cluster"
    )
}

fn recovered_json(flags: &RecoverFlags, recovered: &Recovered) -> Value {
    let membership = &recovered.membership;
    let candidates = recovered.candidates.iter().enumerate();
    let candidates = candidates.map(|(at, candidate)| {
        let Candidate {
            dir,
            member,
            last,
            claim,
        } = candidate;
        json!({
            "data_dir": dir.display().to_string(),
            "id": member.node.0,
            // As text, because many programs read numbers of this size inexactly.
            "incarnation": format!("{:016x}", member.incarnation.0),
            "last_index": last.index.0,
            "last_term": last.term.0,
            "lost_entries": claim.is_some(),
            "member": membership.contains(*member),
            "taken": at == recovered.taken,
        })
    });
    let (damaged, absent) = damaged_and_absent(recovered);
    json!({
        "file": flags.out.display().to_string(),
        "candidates": candidates.collect::<Vec<_>>(),
        "snapshot": recovered.snapshot.map(|last| json!({ "index": last.index.0, "term": last.term.0 })),
        "committed": recovered.commit.0,
        "uncertain": recovered.uncertain,
        "voters": membership.voters().iter().map(|node| node.0).collect::<Vec<_>>(),
        "missing": absent,
        "damaged": damaged,
        "unapplied": recovered.unapplied.map(|entry| entry.0),
        "lost_keys": recovered.lost_keys.iter().map(|key| key.escape_ascii().to_string()).collect::<Vec<_>>(),
        "majority": recovered.is_majority(),
        "backup": summary_json(&recovered.backup),
    })
}

fn line(out: &mut dyn Write, candidate: &Candidate, taken: bool) -> io::Result<()> {
    let Candidate {
        dir,
        member,
        last,
        claim,
    } = candidate;
    let lost = match claim {
        None => String::new(),
        Some(claim) if claim.index.0 == 0 => ", and damage may have destroyed later ones".into(),
        Some(claim) => format!(", and damage has destroyed those up to {claim}"),
    };
    let verdict = match taken {
        true => "used: it has the newest log",
        false => "not used: another log is at least as new",
    };
    writeln!(
        out,
        "{}: node {} in incarnation {:016x}, last entry {last}{lost}: {verdict}",
        dir.display(),
        member.node,
        member.incarnation.0
    )
}

/// The voters that have lost entries to damage, and those whose directories were not given.
fn damaged_and_absent(recovered: &Recovered) -> (Vec<u64>, Vec<u64>) {
    let is_given = |member: &_| recovered.candidates.iter().any(|one| one.member == *member);
    let (damaged, absent): (Vec<_>, Vec<_>) = recovered.missing().partition(is_given);
    let nodes = |members: Vec<MemberId>| members.iter().map(|member| member.node.0).collect();
    (nodes(damaged), nodes(absent))
}

/// Prints which members are missing, and what that means.
fn missing(out: &mut dyn Write, recovered: &Recovered) -> io::Result<()> {
    let membership = &recovered.membership;
    for candidate in &recovered.candidates {
        if !membership.contains(candidate.member) {
            let dir = candidate.dir.display();
            writeln!(
                out,
                "{dir}: its node was removed from the cluster, so its log may be much older than the others"
            )?;
        }
    }
    let names = |nodes: &mut dyn Iterator<Item = u64>| {
        let names: Vec<String> = nodes.map(|node| node.to_string()).collect();
        names.join(", ")
    };
    let voters = names(&mut membership.voters().iter().map(|node| node.0));
    write!(out, "voters in its log: {voters}; ")?;
    let (damaged, absent) = damaged_and_absent(recovered);
    match names(&mut absent.iter().copied()).as_str() {
        "" => writeln!(out, "all of their directories were given")?,
        absent => writeln!(out, "not given: {absent}")?,
    }
    if !damaged.is_empty() && !recovered.is_majority() {
        let next = recovered.backup.last.index.next();
        writeln!(
            out,
            "LOST: entry {next} and all later ones, because of the damage. They may be acknowledged writes"
        )?;
    }
    // Each acknowledged write is on a majority, and any two majorities have a node in common.
    match recovered.is_majority() {
        // The loss is named above, or by the caller.
        false if absent.is_empty() && !(damaged.is_empty() && recovered.lost_keys.is_empty()) => {
            Ok(())
        }
        true => writeln!(
            out,
            "a majority is included, so no acknowledged write is lost; you can simply start these nodes instead; if their addresses have changed, with the new ones in --cluster"
        ),
        false => writeln!(
            out,
            "acknowledged writes that only the other nodes had are lost"
        ),
    }
}

fn summary(out: &mut dyn Write, summary: &Summary) -> io::Result<()> {
    write!(out, "cluster {}, up to {}, ", summary.cluster, summary.last)?;
    if let (Some(revision), Some(keys)) = (summary.revision, summary.keys) {
        write!(out, "revision {revision}, {}, ", counted(keys, "key"))?;
    }
    let Summary {
        bytes, state_hash, ..
    } = summary;
    writeln!(out, "{bytes} bytes, state hash {state_hash:016x}")
}

/// The fields of `raft-cli -o json snapshot verify`.
fn summary_json(summary: &Summary) -> Value {
    json!({
        "cluster": summary.cluster.to_string(),
        "index": summary.last.index.0,
        "term": summary.last.term.0,
        "revision": summary.revision,
        "incremental": summary.base_revision.is_some(),
        "base_revision": summary.base_revision,
        "keys": summary.keys,
        "bytes": summary.bytes,
        "checksum": format!("{:08x}", summary.checksum),
        "state_hash": format!("{:016x}", summary.state_hash),
    })
}

fn unwritten(error: &io::Error) -> Failure {
    Failure::new(
        EXIT_OTHER,
        format!("done, but cannot write to standard output: {error}"),
    )
}
