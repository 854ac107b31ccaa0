//! Finds the members of an existing cluster by their directories, and lists them for the clients.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raft_kv_client::access::ADMIN;

use super::address::Address;
use super::cluster::Cluster;
use super::next_steps::{self, Step};
use super::prometheus;
use super::settings::Settings;
use crate::commands::certs::show::{certificate_dirs, read_failure};
use crate::commands::certs::staged_files::StagedFiles;
use crate::endpoints;
use crate::failure::{Exit, Failure, Outcome};

/// Runs `init --update-endpoints`, which needs no key of the CA.
pub(super) fn write_endpoints(dir: &Path) -> Result<Vec<Step>, Failure> {
    let dirs = certificate_dirs(dir).map_err(|error| read_failure(dir, &error))?;
    let node_dirs = find_node_dirs(&dirs);
    let nodes = find_addresses(&read_settings(&node_dirs)?, &node_dirs);
    if nodes.is_empty() {
        let message = format!(
            "no node in {} has a config.toml with its address",
            dir.display()
        );
        return Err(
            Failure::new(Exit::NotFound, message).hint("name your cluster's directory with --dir")
        );
    }

    let cluster = Cluster::new(dir, nodes)?;
    let mut files = StagedFiles::default();
    update_endpoints(&cluster, &dirs, &cluster.nodes, &mut files)?;
    files.commit()?;
    Ok(next_steps::for_endpoints(&cluster))
}

/// Returns the directories of the nodes among `dirs`, by id.
pub(super) fn find_node_dirs(dirs: &[PathBuf]) -> BTreeMap<u64, &PathBuf> {
    dirs.iter()
        .filter_map(|dir| Some((node_id_of(dir)?, dir)))
        .collect()
}

/// The id in the name of a node's directory. `None` for any other directory.
fn node_id_of(dir: &Path) -> Option<u64> {
    let name = dir.file_name()?.to_str()?;
    name.strip_prefix("node-")?.parse().ok()
}

pub(super) fn read_settings(
    node_dirs: &BTreeMap<u64, &PathBuf>,
) -> Result<BTreeMap<u64, Settings>, Failure> {
    let mut found = BTreeMap::new();
    for (&id, dir) in node_dirs {
        if let Some(settings) = Settings::read(dir, id)? {
            found.insert(id, settings);
        }
    }
    Ok(found)
}

/// Returns the address of each node that has a directory, as far as any settings name it.
pub(super) fn find_addresses(
    settings: &BTreeMap<u64, Settings>,
    node_dirs: &BTreeMap<u64, &PathBuf>,
) -> BTreeMap<u64, Address> {
    let listed = settings.values().flat_map(Settings::listed_nodes);
    // A node's own settings come last, and so replace what the lists of others say.
    let own = settings
        .iter()
        .filter_map(|(&id, settings)| Some((id, settings.own_address(id)?)));
    listed
        .chain(own)
        .filter(|(id, _)| node_dirs.contains_key(id))
        .collect()
}

/// Updates the endpoints in `dirs`, and Prometheus's targets. A file that names no member, but a
/// load balancer, stays.
pub(super) fn update_endpoints(
    cluster: &Cluster<'_>,
    dirs: &[PathBuf],
    before: &BTreeMap<u64, Address>,
    files: &mut StagedFiles,
) -> Outcome {
    let was_member =
        |endpoint: &String| before.values().any(|known| known.to_string() == *endpoint);
    for dir in dirs {
        let needs_update = match endpoints::read(dir)? {
            Some(listed) => listed.iter().any(was_member),
            None => *dir == cluster.dir.join(ADMIN),
        };
        if needs_update {
            cluster.write_endpoints(dir, files)?;
        }
    }
    prometheus::update_targets(cluster, files)
}
