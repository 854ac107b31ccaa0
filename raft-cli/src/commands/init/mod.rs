//! The `init` command: writes the directories of a new cluster, or of one more node. It needs no
//! network.

#[cfg(feature = "tls")]
mod address;
#[cfg(feature = "tls")]
mod cluster;
#[cfg(feature = "tls")]
mod members;
#[cfg(feature = "tls")]
mod new_cluster;
#[cfg(feature = "tls")]
mod new_node;
#[cfg(feature = "tls")]
mod next_steps;
#[cfg(feature = "tls")]
mod prometheus;
#[cfg(feature = "tls")]
mod settings;

use clap::Args;

use super::certs::Directory;
use crate::failure::Outcome;
use crate::output::Output;

/// Write the certificates and settings of a new cluster, or of one more node
///
/// Each node gets a directory to copy to its server. The directories admin and monitor are for you
/// and for Prometheus. Authentication, the audit log and daily backups are on. The command needs no
/// network, and prints the next steps. With several ports of one machine, it writes a local cluster
/// that you start by hand, and that has no backups.
///
/// To sign with your company's intermediate CA, first put its ca.crt and ca.key into certs/ca.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli init 10.0.0.1 10.0.0.2 10.0.0.3
  raft-cli init localhost:7101 localhost:7102 localhost:7103
  raft-cli init --node 3 10.0.0.4")]
pub(crate) struct InitArgs {
    /// Host name or IP address of each node, with an optional port [default port: 7101]
    #[arg(
        value_name = "HOST",
        required_unless_present = "update_endpoints",
        value_delimiter = ','
    )]
    hosts: Vec<String>,
    /// Prepare only this node, to join the existing cluster or to replace a member. It gets the
    /// settings of the other nodes
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,
    /// Only update the endpoints and Prometheus's targets, after you have deleted the directory of a
    /// removed node
    #[arg(long, conflicts_with_all = ["hosts", "node"])]
    update_endpoints: bool,
    #[command(flatten)]
    directory: Directory,
}

#[cfg(feature = "tls")]
pub(crate) fn init(args: &InitArgs, output: &mut Output) -> Outcome {
    use crate::failure::Failure;

    let parse = |host: &String| {
        let shown = raft_kv_command_line::address::host_and_port(host);
        host.parse()
            .map_err(|reason| Failure::usage(format!("invalid host {shown:?}: {reason}")))
    };
    // A list may end with a comma.
    let hosts = match &args.hosts[..] {
        [hosts @ .., last] if last.is_empty() && !hosts.is_empty() => hosts,
        hosts => hosts,
    };
    let addresses: Vec<address::Address> = hosts.iter().map(parse).collect::<Result<_, _>>()?;

    let dir = &args.directory.dir;
    let steps = match (args.node, &addresses[..]) {
        _ if args.update_endpoints => members::write_endpoints(dir)?,
        (None, _) => new_cluster::write(dir, addresses)?,
        (Some(id), [address]) => new_node::write(dir, id, address)?,
        (Some(_), _) => return Err(Failure::usage("--node takes one HOST")),
    };
    next_steps::print(&steps, output)
}

#[cfg(not(feature = "tls"))]
pub(crate) fn init(_: &InitArgs, _: &mut Output) -> Outcome {
    Err(super::certs::no_tls_failure())
}
