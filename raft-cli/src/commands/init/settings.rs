//! The file `config.toml` of a node.

use std::collections::BTreeMap;
use std::path::Path;

use raft_kv_command_line::text_file;
use toml::{Table, Value};

use super::address::Address;
use super::cluster::{Cluster, Placement};
use crate::commands::certs::show::read_failure;
use crate::commands::certs::staged_files::{StagedFiles, write_failure};
use crate::failure::{Failure, Outcome};

pub(super) const FILE: &str = "config.toml";
/// The file with the initial members, which lets a node bootstrap a cluster once.
pub(super) const BOOTSTRAP_FILE: &str = "bootstrap";

const HEADER: &str =
    "# `raft-kv serve --help` explains all settings. Write them with _ instead of -.\n";

/// The settings that are paths: the path on a server, and the path in a local node's directory.
const PATHS: [(&str, &str, &str); 4] = [
    ("audit_log", "/var/log/raft-kv/audit.jsonl", "audit.jsonl"),
    (
        "bootstrap_file",
        "/var/lib/raft-kv/bootstrap",
        BOOTSTRAP_FILE,
    ),
    ("data_dir", "/var/lib/raft-kv/node", "data"),
    ("tls_dir", "/etc/raft-kv/tls", ""),
];

/// The settings of a node.
#[derive(Clone)]
pub(super) struct Settings(Table);

impl Settings {
    /// The settings that all nodes of a new cluster share.
    pub(super) fn for_new_cluster() -> Settings {
        let paths = PATHS.map(|(name, path, _)| (name.to_owned(), path.into()));
        Settings(paths.into_iter().collect())
    }

    /// Reads the settings of node `id` in its directory `dir`, if it has any.
    pub(super) fn read(dir: &Path, id: u64) -> Result<Option<Settings>, Failure> {
        let file = dir.join(FILE);
        if !file.exists() {
            return Ok(None);
        }

        let text = text_file::read(&file).map_err(|error| read_failure(&file, &error))?;
        let invalid = |reason: String| Failure::usage(format!("{}: {reason}", file.display()));
        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            let position = text_file::describe_position(&text, error.span());
            invalid(format!("{position}: {}", error.message()))
        })?;

        let listed_id = table.get("id").map(Value::to_string).unwrap_or_default();
        if listed_id.trim_matches(['"', '\'']) != id.to_string() {
            return Err(invalid(format!("it does not have `id = {id}`"))
                .hint("copy the settings of each node to the directory with its id"));
        }
        Ok(Some(Settings(table)))
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str()
    }

    /// The nodes in the setting `cluster`.
    pub(super) fn listed_nodes(&self) -> BTreeMap<u64, Address> {
        let parse = |node: &str| {
            let (id, address) = node.split_once('=')?;
            Some((id.trim().parse().ok()?, address.parse().ok()?))
        };
        let lists = match self.0.get("cluster") {
            Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
            _ => Vec::from_iter(self.text("cluster")),
        };
        let nodes = lists.into_iter().flat_map(|list| list.split(','));
        nodes.filter_map(parse).collect()
    }

    /// The address at which the members reach this node, which has the id `id`.
    pub(super) fn own_address(&self, id: u64) -> Option<Address> {
        let address = |name| self.text(name)?.parse().ok();
        address("advertise")
            .or_else(|| self.listed_nodes().remove(&id))
            .or_else(|| address("listen"))
    }

    /// Writes the settings of node `id` at `address`. It takes all that nodes share from these.
    pub(super) fn write_for_node(
        &self,
        cluster: &Cluster<'_>,
        id: u64,
        address: &Address,
        files: &mut StagedFiles,
    ) -> Outcome {
        let mut table = self.0.clone();
        // Without a list of members, the settings stay right when the membership changes.
        for name in ["advertise", "cluster", "dial_override", "join"] {
            table.remove(name);
        }

        let number = i64::try_from(id).map_or_else(|_| id.to_string().into(), Value::from);
        table.insert("id".into(), number);
        if address.ip().is_some() {
            table.insert("listen".into(), address.to_string().into());
        } else {
            // On its own machine, a name often resolves to a loopback address.
            table.insert("listen".into(), format!("[::]:{}", address.port).into());
            table.insert("advertise".into(), address.to_string().into());
        }

        let dir = cluster.node_dir(id);
        for (name, on_server, local) in PATHS {
            if name != "bootstrap_file" && !table.contains_key(name) {
                continue;
            }
            if cluster.placement == Placement::OneMachine {
                table.insert(name.into(), absolute(&dir.join(local))?.into());
            } else {
                table.entry(name).or_insert(on_server.into());
            }
        }
        files.write(&dir, FILE, &format!("{HEADER}{table}"))
    }
}

/// Makes a path absolute, so that a local node can start in any directory.
fn absolute(path: &Path) -> Result<String, Failure> {
    let absolute = std::path::absolute(path).map_err(|error| write_failure(path, &error))?;
    absolute.into_os_string().into_string().map_err(|path| {
        Failure::usage(format!(
            "{FILE} cannot name {}, which is not UTF-8",
            path.display()
        ))
    })
}
