//! The configuration with which Prometheus scrapes the nodes, in the directory of `monitor`.

use raft_kv_command_line::text_file;
use raft_net_tcp::advanced::ANY_NODE;
use serde_json::json;

use super::cluster::Cluster;
use crate::commands::certs::show::read_failure;
use crate::commands::certs::staged_files::StagedFiles;
use crate::failure::Outcome;

/// The user of Prometheus, and the name of its directory.
pub(super) const USER: &str = "monitor";
const FILE: &str = "prometheus.yml";
const TARGETS_START: &str = "      - targets: [";

pub(super) fn write(cluster: &Cluster<'_>, files: &mut StagedFiles) -> Outcome {
    let targets = targets_line(cluster);
    let text = format!(
        "\
# The names of files are relative to the directory of Prometheus's main configuration file.
scrape_configs:
  - job_name: etcd-raft-kv
    scheme: https
    tls_config: {{ca_file: ca.crt, cert_file: tls.crt, key_file: tls.key, server_name: {ANY_NODE}}}
    static_configs:
{targets}
        labels: {{cluster: main}} # Each cluster needs its own label.
"
    );
    files.write(&cluster.dir.join(USER), FILE, &text)
}

/// Replaces the first list of targets in an existing file, and keeps all other lines.
pub(super) fn update_targets(cluster: &Cluster<'_>, files: &mut StagedFiles) -> Outcome {
    let dir = cluster.dir.join(USER);
    let file = dir.join(FILE);
    if !file.exists() {
        return Ok(());
    }

    let text = text_file::read(&file).map_err(|error| read_failure(&file, &error))?;
    match text.lines().find(|line| line.starts_with(TARGETS_START)) {
        Some(old) => files.write(&dir, FILE, &text.replacen(old, &targets_line(cluster), 1)),
        None => Ok(()),
    }
}

fn targets_line(cluster: &Cluster<'_>) -> String {
    let quoted = |endpoint| json!(endpoint).to_string();
    let targets: Vec<String> = cluster.endpoints().into_iter().map(quoted).collect();
    format!("{TARGETS_START}{}]", targets.join(", "))
}
