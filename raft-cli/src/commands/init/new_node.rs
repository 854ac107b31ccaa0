//! Writes the directory of a node that joins an existing cluster, or replaces one of its members.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raft_kv_command_line::quoting::quote_path;

use super::address::Address;
use super::cluster::{Cluster, Placement};
use super::members::{find_addresses, find_node_dirs, read_settings, update_endpoints};
use super::new_cluster::start_over_advice;
use super::next_steps::{self, Step};
use super::settings::BOOTSTRAP_FILE;
use crate::commands::certs::authority::Ca;
use crate::commands::certs::create::{added_cas, existing_hosts};
use crate::commands::certs::show::{BACKUP_DIR, certificate_dirs, read_failure};
use crate::commands::certs::staged_files::{StagedFiles, write_failure};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;

pub(super) fn write(dir: &Path, id: u64, address: &Address) -> Result<Vec<Step>, Failure> {
    let ca = Ca::open(dir)?;
    let dirs = certificate_dirs(dir).map_err(|error| read_failure(dir, &error))?;
    let node_dirs = find_node_dirs(&dirs);
    let settings = read_settings(&node_dirs)?;
    let shared = settings.get(&id).or_else(|| settings.values().next());
    let shared = shared.ok_or_else(|| no_settings_failure(dir))?;

    let before = find_addresses(&settings, &node_dirs);
    let mut nodes = before.clone();
    nodes.insert(id, address.clone());
    let cluster = Cluster::new(dir, nodes)?;
    check_formed(&cluster, &node_dirs)?;

    // The new node must accept every client that the others accept.
    let mut trusted = Vec::new();
    for dir in node_dirs.values() {
        trusted.extend(added_cas(dir)?);
    }
    let mut hosts = inherited_hosts(id, &node_dirs)?;
    hosts.retain(|host| before.values().all(|known| known.host != *host));
    hosts.push(address.host.clone());

    let has_daily_backups = node_dirs.values().any(|dir| dir.join(BACKUP_DIR).exists());

    let mut files = StagedFiles::default();
    cluster.write_node_credentials(&ca, id, hosts, &trusted, &mut files)?;
    // Also record the address of each node that only the list of another node has.
    for (&node, address) in &cluster.nodes {
        if node == id || !settings.contains_key(&node) {
            shared.write_for_node(&cluster, node, address, &mut files)?;
        }
    }
    update_endpoints(&cluster, &dirs, &before, &mut files)?;

    // The initial members are outdated now, so no directory may bootstrap a cluster any more.
    for dir in node_dirs.values() {
        match fs::remove_file(dir.join(BOOTSTRAP_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(write_failure(dir, &error));
            }
            _ => {}
        }
    }
    files.commit()?;

    // A cluster that was set up by hand may lack the user, and only an administrator may add it.
    if cluster.placement == Placement::Servers && !has_daily_backups {
        print_note(
            "the node's daily backup needs the user backup; if the cluster lacks it, run \
            `raft-cli user add backup --allow 'r:(backup)'`",
        );
    }
    Ok(next_steps::for_node(
        &cluster,
        id,
        address,
        before.contains_key(&id),
    ))
}

/// A node can only join a cluster that has formed. A local node then deletes its list of initial
/// members, but a server deletes only its own copy.
fn check_formed(cluster: &Cluster<'_>, node_dirs: &BTreeMap<u64, &PathBuf>) -> Outcome {
    let can_bootstrap = |dir: &&PathBuf| dir.join(BOOTSTRAP_FILE).exists();
    if !node_dirs.values().all(can_bootstrap) {
        return Ok(());
    }

    let advice = start_over_advice(cluster.dir);
    if cluster.placement == Placement::OneMachine {
        return Err(
            Failure::usage("the cluster has not formed, so no node can join it").hint(advice),
        );
    }
    print_note(format_args!(
        "the node can only join a running cluster; {advice}"
    ));
    Ok(())
}

/// The failure for a directory of `certs`. Default settings could lack an audit log, or lock out
/// clients.
fn no_settings_failure(dir: &Path) -> Failure {
    let message = format!(
        "the new node needs the settings of the others, but no node in {} has a config.toml",
        dir.display()
    );
    Failure::new(Exit::NotFound, message).hint(format!(
        "copy the settings and CAs of one member, such as node 1: \
        scp root@HOST:/etc/raft-kv/config.toml root@HOST:/etc/raft-kv/tls/ca.crt {}",
        quote_path(&dir.join("node-1/"))
    ))
}

/// Returns the host names of the node that is replaced. For a new node, returns those that all
/// nodes share, such as the name of a load balancer.
fn inherited_hosts(id: u64, node_dirs: &BTreeMap<u64, &PathBuf>) -> Result<Vec<String>, Failure> {
    let mut shared: Option<Vec<String>> = None;
    for (&node, dir) in node_dirs {
        let Some(hosts) = existing_hosts(dir)? else {
            continue;
        };
        if node == id {
            return Ok(hosts);
        }
        shared
            .get_or_insert_with(|| hosts.clone())
            .retain(|host| hosts.contains(host));
    }
    Ok(shared.unwrap_or_default())
}
