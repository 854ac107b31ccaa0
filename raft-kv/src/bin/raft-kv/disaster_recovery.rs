//! `raft-kv restore` and `raft-kv recover`: data directories from a backup, and a backup from data
//! directories.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::IpAddr;

use raft_kv::api::AccessToken;
use raft_kv::backup::{
    BackupError, DirectoryError, EndedLeases, RecoverError, RestoreError, RestoreOptions, Restored,
    recover, restore,
};
use raft_kv_api::{counted, escape, host_of};
use raft_kv_command_line::advice;
use raft_kv_command_line::quoting::{quote, quote_path};
use raft_kv_state::backup::{BackupWriter, is_stdout};
use raft_node_protocol::StateKind;
use serde_json::{Value, json};

use crate::flags::{LogFormat, RecoverFlags, RestoreFlags, replace_fields_with_flags};
use crate::{
    EXIT_DATA, EXIT_LOSS, EXIT_OTHER, EXIT_USAGE, Failure, exit_on_signal, recovery_report,
};

/// Creates the data directory of a new cluster's node, and prints what it contains.
pub(crate) fn run_restore(flags: RestoreFlags) -> Result<(), Failure> {
    let mut options =
        RestoreOptions::new(flags.snapshot, flags.id, flags.data_dir, flags.cluster.0);
    options.revision_jump = flags.revision_jump;
    options.disable_auth = flags.open_access;
    options.keep_leases = flags.keep_leases;
    options.retire = flags.retire.into_iter().collect();

    let dir = options.data_dir.display().to_string();
    exit_on_signal(move || {
        format!("{dir} may be incomplete: remove it and run the command again")
    })?;

    let restored = restore(&options).map_err(|error| {
        // The exit status lets scripts distinguish a wrong argument from a corrupt backup.
        let status = match &error {
            RestoreError::InitialMembers(_)
            | RestoreError::Config(_)
            | RestoreError::Jump(_)
            | RestoreError::Clock { .. }
            | RestoreError::OtherPredecessor { .. }
            | RestoreError::NoCommonMember { .. }
            | RestoreError::Directory(DirectoryError::NotNew { .. }) => EXIT_USAGE,
            RestoreError::Backup(error) if error.is_wrong_input() => EXIT_USAGE,
            RestoreError::Backup(BackupError::Io { .. }) => EXIT_OTHER,
            _ => EXIT_DATA,
        };
        let hint = match &error {
            RestoreError::Backup(error) => advice::for_backup(error).map(str::to_owned),
            RestoreError::Clock { .. } => {
                Some("set the clock; or choose a --revision-jump that passes every revision used since the backup, also by earlier restores".into())
            }
            _ => None,
        };
        Failure {
            hint,
            ..Failure::new(status, replace_fields_with_flags(&error.to_string(), None))
        }
    })?;

    let mut out = io::stdout().lock();
    let write_result = match flags.output {
        LogFormat::Json => writeln!(out, "{}", restored_json(&options, &restored)),
        LogFormat::Text => write_restore_report(&mut out, &options, &restored),
    };
    write_result.map_err(|error| stdout_failure(&error))
}

fn write_restore_report(
    out: &mut dyn Write,
    options: &RestoreOptions,
    restored: &Restored,
) -> io::Result<()> {
    recovery_report::write_backup_summary(out, &restored.backup)?;

    let id = options.id;
    let dir = options.data_dir.display();
    writeln!(
        out,
        "restored to {dir} for node {id} in incarnation {:016x}",
        restored.incarnation.0,
    )?;
    match restored.revision {
        Some(revision) if restored.is_from_clock => writeln!(
            out,
            "revisions continue from the time at which the cluster forms, which is about {revision} now; they are new if the clocks are right"
        )?,
        Some(revision) => writeln!(
            out,
            "revisions continue from {revision}, ahead of the clock; a later restore needs a larger \
             --revision-jump, or it repeats revisions and fencing tokens"
        )?,
        None => writeln!(
            out,
            "terms begin at 1 again; the fencing tokens of leaders are new if the clock is right"
        )?,
    }
    writeln!(
        out,
        "log from index {} on; the new cluster has no client sessions",
        restored.first_index,
    )?;
    match &restored.ended {
        Some(ended) => write_ended_leases(out, ended)?,
        None if restored.revision.is_some() => writeln!(out, "all leases and locks are kept")?,
        None => {}
    }
    write_valid_users(out, &token_ids_by_user(restored))?;
    for cluster in &options.retire {
        writeln!(
            out,
            "nodes of cluster {cluster} halt when they meet a new node with the id of an old member over TLS; keep them from starting anyway, because a partition prevents that"
        )?;
    }

    let address = options.cluster.get(&id).map_or("", String::as_str);
    // Suggest `--tls-dir` unless the node can do without TLS: on a loopback address, without
    // authentication, and with no cluster to retire.
    let tls_flag =
        if is_loopback_address(address) && !restored.is_auth_enabled && options.retire.is_empty() {
            ""
        } else {
            " --tls-dir DIR"
        };
    let address = quote(address);
    let dir = quote_path(&options.data_dir);
    // Suggest `raft-kv serve` only for a backup of the store, which is the only kind with a
    // revision.
    let start_command = match restored.revision {
        Some(_) => format!("raft-kv serve --id {id} --listen {address} --data-dir {dir}{tls_flag}"),
        None => format!("your application, as node {id} at {address} with the directory {dir}"),
    };
    match options.cluster.len() {
        1 => writeln!(out, "next, start it: {start_command}"),
        _ => writeln!(
            out,
            "next, run this command for every other node in --cluster with the same file; then start them all, this one with: {start_command}"
        ),
    }
}

fn write_ended_leases(out: &mut dyn Write, ended: &EndedLeases) -> io::Result<()> {
    if ended.leases == 0 && ended.keys == 0 {
        return Ok(());
    }

    writeln!(
        out,
        "ended {} and deleted {}, because short leases and locks are out of date in a backup; --keep-leases keeps them",
        counted(ended.leases, "lease"),
        counted(ended.keys, "key"),
    )?;
    for name in &ended.locks {
        writeln!(out, "ended the lock or election {}", escape(name))?;
    }
    if !ended.locks.is_empty() {
        writeln!(
            out,
            "stop the holders of all locks and elections before you start the cluster, because other clients can then acquire them"
        )?;
    }
    Ok(())
}

fn token_ids_by_user(restored: &Restored) -> BTreeMap<&str, Vec<String>> {
    let users = restored.access.users.iter();
    let ids = |tokens: &[AccessToken]| tokens.iter().map(|token| token.hash.id()).collect();
    users
        .map(|(name, user)| (name.as_str(), ids(&user.tokens)))
        .collect()
}

fn write_valid_users(out: &mut dyn Write, users: &BTreeMap<&str, Vec<String>>) -> io::Result<()> {
    for (name, ids) in users {
        if ids.is_empty() {
            writeln!(out, "the user {name} is valid")?;
        } else {
            let tokens = counted(ids.len(), "token");
            writeln!(
                out,
                "the user {name} is valid, with {tokens}: {}",
                ids.join(" ")
            )?;
        }
    }

    if users.is_empty() {
        return Ok(());
    }
    writeln!(
        out,
        "if you have removed or revoked one of these since the backup, do so again with `raft-cli user`"
    )
}

/// Whether an address is a loopback address, which only processes on the same machine can reach.
fn is_loopback_address(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn restored_json(options: &RestoreOptions, restored: &Restored) -> Value {
    let ended = restored.ended.as_ref().map(|ended| {
        let locks: Vec<String> = ended
            .locks
            .iter()
            .map(|name| escape(name).to_string())
            .collect();
        json!({ "leases": ended.leases, "keys": ended.keys, "locks": locks })
    });
    json!({
        "data_dir": options.data_dir.display().to_string(),
        "id": options.id,
        "incarnation": format!("{:016x}", restored.incarnation.0),
        "revision": restored.revision,
        "revision_jump": options.revision_jump,
        "revision_from_clock": restored.is_from_clock,
        "retire": options.retire.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "ended": ended,
        "tokens_by_user": token_ids_by_user(restored),
        "first_index": restored.first_index,
        "backup": recovery_report::backup_summary_json(&restored.backup),
    })
}

/// Writes a backup from the directories of stopped nodes, and prints which writes may be lost.
pub(crate) fn run_recover(flags: &RecoverFlags) -> Result<(), Failure> {
    let partial_file = BackupWriter::temp_path_for(&flags.out);
    exit_on_signal(move || {
        // Ignore the error if the partial backup file does not exist yet.
        let _ = partial_file.map(std::fs::remove_file);
        "nothing was written, and the directories are unchanged".into()
    })?;

    let to_stdout = is_stdout(&flags.out);
    let recovered = recover(&flags.dirs, &flags.out, flags.force).map_err(|error| {
        let status = match &error {
            RecoverError::Writer(error) if error.is_unsuitable_path() => EXIT_USAGE,
            RecoverError::Writer(_) => EXIT_OTHER,
            RecoverError::NotFormed(_)
            | RecoverError::OtherCluster { .. }
            | RecoverError::Twice(_)
            | RecoverError::Within { .. }
            | RecoverError::NoDirectory => EXIT_USAGE,
            _ => EXIT_DATA,
        };
        match error {
            RecoverError::Inspect(error) => crate::log::open_failure(error),
            RecoverError::OtherKind {
                stored: StateKind::Database,
                ..
            } => Failure {
                hint: Some(advice::RECOVER_DATABASE.into()),
                ..Failure::new(status, error.to_string())
            },
            error => Failure::new(status, error.to_string()),
        }
    })?;

    // Print the report to standard error if standard output carries the backup.
    let mut out: Box<dyn Write> = if to_stdout {
        Box::new(io::stderr())
    } else {
        Box::new(io::stdout())
    };
    let write_result = match flags.output {
        LogFormat::Json => writeln!(out, "{}", recovery_report::to_json(flags, &recovered)),
        LogFormat::Text => recovery_report::write_text(&mut *out, flags, &recovered),
    };
    write_result.map_err(|error| stdout_failure(&error))?;

    if recovery_report::has_known_loss(&recovered) {
        let message =
            "the backup was written, but lacks the keys or entries that the report lists as lost";
        return Err(Failure::new(EXIT_LOSS, message));
    }
    Ok(())
}

fn stdout_failure(error: &io::Error) -> Failure {
    Failure::new(
        EXIT_OTHER,
        format!("done, but cannot write to standard output: {error}"),
    )
}
