//! The nodes of a cluster, and the directories that `init` writes for them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::address::Address;
use crate::commands::certs::authority::Ca;
use crate::commands::certs::owner::Owner;
use crate::commands::certs::pem_files::Certificate;
use crate::commands::certs::show::BACKUP_DIR;
use crate::commands::certs::staged_files::StagedFiles;
use crate::commands::certs::{CERTIFICATE_DAYS_DEFAULT, NodeId, create};
use crate::endpoints;
use crate::failure::{Failure, Outcome};

/// The user of the daily backup.
const BACKUP_USER: &str = "backup";

/// Where the nodes run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    /// Each node is the service of its own server.
    Servers,
    /// All nodes run on this machine, each in its own directory.
    OneMachine,
}

/// A cluster whose addresses have been checked.
pub(super) struct Cluster<'a> {
    /// The directory that has all others.
    pub(super) dir: &'a Path,
    pub(super) nodes: BTreeMap<u64, Address>,
    pub(super) placement: Placement,
}

impl Cluster<'_> {
    pub(super) fn new(dir: &Path, nodes: BTreeMap<u64, Address>) -> Result<Cluster<'_>, Failure> {
        let pairs = nodes
            .iter()
            .flat_map(|first| nodes.range(..first.0).map(move |second| (second, first)));
        let mut shared_host = None;
        for ((id, address), (other_id, other)) in pairs {
            if address == other {
                let message = format!("nodes {id} and {other_id} have the same address {address}");
                return Err(Failure::usage(message).hint("give each node its own host or port"));
            }
            if address.host == other.host {
                shared_host = Some(&address.host);
            }
        }

        let is_loopback = |address: &Address| address.ip().is_some_and(|ip| ip.is_loopback());
        let placement = if nodes.values().all(is_loopback)
            || nodes
                .values()
                .all(|address| Some(&address.host) == shared_host)
        {
            Placement::OneMachine
        } else if let Some(address) = nodes.values().find(|address| is_loopback(address)) {
            let message = format!("the other machines cannot reach a node at {address}");
            return Err(
                Failure::usage(message).hint("use a loopback address for all nodes or none")
            );
        } else if let Some(host) = shared_host {
            let message = format!("{host} is the host of two nodes, but a server runs only one");
            return Err(Failure::usage(message).hint("give each node its own host"));
        } else {
            Placement::Servers
        };
        Ok(Cluster {
            dir,
            nodes,
            placement,
        })
    }

    pub(super) fn node_dir(&self, id: u64) -> PathBuf {
        create::node_dir(self.dir, NodeId::One(id))
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.nodes.values().map(Address::to_string).collect()
    }

    pub(super) fn write_endpoints(&self, dir: &Path, files: &mut StagedFiles) -> Outcome {
        files.write(dir, endpoints::FILE, &endpoints::format(&self.endpoints()))
    }

    /// Writes the certificates of a node and of its daily backup. The node also trusts `added_cas`.
    pub(super) fn write_node_credentials(
        &self,
        ca: &Ca,
        id: u64,
        hosts: Vec<String>,
        added_cas: &[Certificate],
        files: &mut StagedFiles,
    ) -> Outcome {
        let dir = self.node_dir(id);
        let id = NodeId::One(id);
        let owner = Owner::Node { id, hosts };
        create::write(ca, &dir, &owner, CERTIFICATE_DAYS_DEFAULT, added_cas, files)?;
        self.write_endpoints(&dir, files)?;

        if self.placement == Placement::Servers {
            self.write_client(ca, &dir.join(BACKUP_DIR), BACKUP_USER, files)?;
        }
        Ok(())
    }

    /// Writes the certificate and the endpoints of a user to `dir`.
    pub(super) fn write_client(
        &self,
        ca: &Ca,
        dir: &Path,
        user: &str,
        files: &mut StagedFiles,
    ) -> Outcome {
        let owner = Owner::User(user.to_owned());
        create::write(ca, dir, &owner, CERTIFICATE_DAYS_DEFAULT, &[], files)?;
        self.write_endpoints(dir, files)
    }
}
