//! Checks that all members have the same SQLite version before a migration runs, and the same
//! extensions before those are enabled.
//!
//! Both are part of the name of a member's release, which the status shows. Members parse the name,
//! so its format is fixed: `0.1.0 (SQLite 3.55.0)`, or `0.1.0 (SQLite 3.55.0, extensions 1a2b3c4d)`
//! with the start of the SHA-256 of the extensions' encoded names.

use std::collections::BTreeMap;

use raft_node::database::Database;
use raft_node::{NodeId, Release};
use sha2::{Digest, Sha256};

use crate::command::{Command, Operation, decode, encode};
use crate::engine::Engine;
use crate::{Error, Extensions};

const SQLITE_LABEL: &str = "SQLite ";
const EXTENSIONS_LABEL: &str = "extensions ";

pub(crate) fn node_release(sqlite: &str, extensions: &Extensions) -> Release {
    let mut parts = vec![format!("{SQLITE_LABEL}{sqlite}")];
    if !extensions.names().is_empty() {
        parts.push(format!(
            "{EXTENSIONS_LABEL}{}",
            extensions_fingerprint(extensions)
        ));
    }

    let mut release = Engine::release();
    release.name = format!("{} ({})", release.name, parts.join(", "));
    release
}

/// Returns the validator that keeps a command out of the log if this node could not apply it. Such
/// a command might stop all members.
pub(crate) fn command_validator(
    own_sqlite: &'static str,
    extensions: &Extensions,
) -> impl Fn(&[u8]) -> Result<(), String> + use<> {
    let own_names = extensions.names();

    move |command| {
        let command: Command =
            decode(command).map_err(|reason| format!("the command is {reason}"))?;
        match command.operation {
            Operation::Migration { sqlite_version, .. } if sqlite_version != own_sqlite => {
                Err(format!(
                    "the migration is not for SQLite {own_sqlite}, which a member has; repeat it \
                 when all members run the same release"
                ))
            }
            Operation::EnableExtensions(names) if !names.is_subset(&own_names) => Err(
                "a member lacks one of these functions or collations; enable them when all \
                 members run the same release"
                    .into(),
            ),
            Operation::Transaction(_)
            | Operation::Migration { .. }
            | Operation::EnableExtensions(_) => Ok(()),
        }
    }
}

/// Fails unless all members have the same version of SQLite as this node.
pub(crate) fn check_same_sqlite_version(
    number: u32,
    members: &BTreeMap<NodeId, String>,
) -> Result<(), Error> {
    let members = members_with_other_label_value(members, SQLITE_LABEL, rusqlite::version());
    if members.is_empty() {
        return Ok(());
    }
    Err(Error::MixedVersions { number, members })
}

/// The members whose set of extension names differs from `extensions`, with their releases.
pub(crate) fn members_with_other_extensions(
    extensions: &Extensions,
    members: &BTreeMap<NodeId, String>,
) -> BTreeMap<NodeId, String> {
    members_with_other_label_value(
        members,
        EXTENSIONS_LABEL,
        &extensions_fingerprint(extensions),
    )
}

pub(crate) fn describe_releases(members: &BTreeMap<NodeId, String>) -> String {
    members
        .iter()
        .map(|(id, release)| format!("node {} runs {release}", id.0))
        .collect::<Vec<_>>()
        .join(", ")
}

fn members_with_other_label_value(
    members: &BTreeMap<NodeId, String>,
    label: &str,
    own_value: &str,
) -> BTreeMap<NodeId, String> {
    let mut members = members.clone();
    members.retain(|_, release| {
        let mut parts = release.split(['(', ',', ')']);
        parts.find_map(|part| part.trim().strip_prefix(label)) != Some(own_value)
    });
    members
}

fn extensions_fingerprint(extensions: &Extensions) -> String {
    let hash = Sha256::digest(encode(&extensions.names()));
    hash.iter()
        .take(4)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
