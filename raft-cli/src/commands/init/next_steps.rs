//! The commands that start what `init` has written.

use std::path::Path;

use raft_kv_client::access::ADMIN;
use raft_kv_command_line::quoting::{quote, quote_option, quote_path};
use serde_json::{Value, json};

use super::address::Address;
use super::cluster::{Cluster, Placement};
use super::{prometheus, settings};
use crate::failure::Outcome;
use crate::output::Output;

/// The file of the Debian package, as a pattern for the shell.
const PACKAGE: &str = concat!("raft-kv_", env!("CARGO_PKG_VERSION"), "-*.deb");

/// What the operator does next.
pub(super) struct Step {
    text: String,
    commands: Vec<String>,
}

impl Step {
    fn new(text: impl Into<String>, commands: impl IntoIterator<Item = String>) -> Step {
        Step {
            text: text.into(),
            commands: commands.into_iter().collect(),
        }
    }
}

pub(super) fn for_cluster(cluster: &Cluster<'_>) -> Vec<Step> {
    let nodes: Vec<_> = cluster
        .nodes
        .iter()
        .map(|(&id, address)| (id, address))
        .collect();
    let mut steps = start_nodes(cluster, &nodes);
    let check = as_admin(cluster, "health --all --wait 1m");
    steps.push(Step::new("Check the cluster:", [check]));

    let monitor = quote_path(&cluster.dir.join(prometheus::USER));
    let dir = quote_path(cluster.dir);
    steps.extend([
        Step::new(
            format!("{monitor} has the certificate and the targets for Prometheus."),
            [],
        ),
        Step::new(
            format!("Keep {dir} secret, and back it up. You need it to add clients and nodes."),
            [],
        ),
    ]);
    steps
}

pub(super) fn for_node(
    cluster: &Cluster<'_>,
    id: u64,
    address: &Address,
    replaces_member: bool,
) -> Vec<Step> {
    let mut steps = start_nodes(cluster, &[(id, address)]);
    let (text, role) = if replaces_member {
        let text = "Add it in the role of the old member, or with --voter if there is none:";
        (text, "")
    } else {
        ("Add it to the cluster:", " --voter")
    };
    let add = format!(
        "--timeout 10m member add {id} {}{role}",
        quote(address.to_string())
    );
    steps.push(Step::new(text, [as_admin(cluster, &add)]));
    steps
}

pub(super) fn for_endpoints(cluster: &Cluster<'_>) -> Vec<Step> {
    let endpoints = cluster.endpoints().join(",");
    let monitor = quote_path(&cluster.dir.join(prometheus::USER));
    vec![
        Step::new(format!("The endpoints are {endpoints}."), []),
        Step::new(
            format!("Copy {monitor} to Prometheus. Other clients can wait for the next renewal."),
            [],
        ),
    ]
}

fn start_nodes(cluster: &Cluster<'_>, nodes: &[(u64, &Address)]) -> Vec<Step> {
    let nodes = nodes.iter();
    if cluster.placement == Placement::OneMachine {
        let serve = nodes.map(|(id, _)| {
            let config = quote_option("--config", cluster.node_dir(*id).join(settings::FILE));
            format!("raft-kv serve {config} &")
        });
        return vec![Step::new("Start each node:", serve)];
    }

    let copy = nodes.clone().map(|(id, address)| {
        let target = quote(format!("root@{}:", address.bracketed_host()));
        format!(
            "scp -r {PACKAGE} {} {target}",
            scp_source(&cluster.node_dir(*id))
        )
    });
    let ssh = |address: &Address| format!("ssh root@{}", address.host);
    let install = nodes
        .clone()
        .map(|(_, address)| format!("{} apt-get install -y ./{PACKAGE}", ssh(address)));
    let start = nodes.map(|(id, address)| format!("{} raft-kv-setup node-{id}", ssh(address)));
    vec![
        Step::new(
            "Copy the package and each node's directory to its server:",
            copy,
        ),
        Step::new("Install the package:", install),
        Step::new("Start each node and its daily backup:", start),
    ]
}

/// Quotes a path so that scp does not take the part before a colon for a host.
fn scp_source(path: &Path) -> String {
    if path.as_os_str().as_encoded_bytes().contains(&b':') {
        quote(Path::new(".").join(path))
    } else {
        quote_path(path)
    }
}

fn as_admin(cluster: &Cluster<'_>, arguments: &str) -> String {
    let tls_dir = quote_option("--tls-dir", cluster.dir.join(ADMIN));
    format!("raft-cli {tls_dir} {arguments}")
}

pub(super) fn print(steps: &[Step], output: &mut Output) -> Outcome {
    if output.is_json() {
        let step = |step: &Step| json!({ "text": step.text, "commands": step.commands });
        let steps: Vec<Value> = steps.iter().map(step).collect();
        output.write_json(&json!({ "steps": steps }))?;
    } else {
        for step in steps {
            output.write_line(&step.text)?;
            for command in &step.commands {
                output.write_line(format_args!("  {command}"))?;
            }
        }
    }
    Ok(output.flush()?)
}
