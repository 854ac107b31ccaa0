//! Writes the directories of a new cluster.

use std::path::Path;

use raft_kv_client::access::ADMIN;

use super::address::Address;
use super::cluster::Cluster;
use super::next_steps::{self, Step};
use super::prometheus;
use super::settings::{self, BOOTSTRAP_FILE, Settings};
use crate::commands::certs::CA_DAYS_DEFAULT;
use crate::commands::certs::authority::Ca;
use crate::commands::certs::show::{certificate_dirs, read_failure};
use crate::commands::certs::staged_files::StagedFiles;
use crate::failure::{Failure, Outcome};
use crate::output::print_note;

pub(super) fn write(dir: &Path, addresses: Vec<Address>) -> Result<Vec<Step>, Failure> {
    let cluster = Cluster::new(dir, (1..).zip(addresses).collect())?;
    check_unused(dir)?;

    let mut files = StagedFiles::default();
    let ca = if dir.join("ca").exists() {
        Ca::open(dir)?
    } else {
        Ca::create(dir, CA_DAYS_DEFAULT, &mut files)?
    };

    let settings = Settings::for_new_cluster();
    let nodes = cluster.nodes.iter();
    let members: Vec<String> = nodes
        .map(|(id, address)| format!("{id}={address}"))
        .collect();
    let members = members.join(",") + "\n";
    for (&id, address) in &cluster.nodes {
        cluster.write_node_credentials(&ca, id, vec![address.host.clone()], &[], &mut files)?;
        settings.write_for_node(&cluster, id, address, &mut files)?;
        files.write(&cluster.node_dir(id), BOOTSTRAP_FILE, &members)?;
    }
    for user in [ADMIN, prometheus::USER] {
        cluster.write_client(&ca, &dir.join(user), user, &mut files)?;
    }
    prometheus::write(&cluster, &mut files)?;
    files.commit()?;

    if cluster.nodes.len() < 3 {
        print_note("a cluster needs three nodes to survive the failure of one");
    }
    Ok(next_steps::for_cluster(&cluster))
}

/// Says how to correct the hosts of a cluster that has never formed.
pub(super) fn start_over_advice(dir: &Path) -> String {
    format!(
        "to correct a cluster that has never formed, delete all but the CA in {}, and repeat `raft-cli init` with all hosts",
        dir.display()
    )
}

/// Fails if `dir` has files of a node or a user, which may belong to a running cluster.
fn check_unused(dir: &Path) -> Outcome {
    if !dir.exists() {
        return Ok(());
    }

    for used in certificate_dirs(dir).map_err(|error| read_failure(dir, &error))? {
        let files = ["tls.key", "tls.crt", settings::FILE].map(|name| used.join(name));
        if let Some(file) = files.iter().find(|file| file.exists()) {
            let message = format!("{} belongs to an existing cluster", file.display());
            return Err(Failure::usage(message).hint(format!(
                "use --dir for another cluster, or --node to add a node to a running one; {}",
                start_over_advice(dir)
            )));
        }
    }
    Ok(())
}
