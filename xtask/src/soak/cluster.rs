//! The cluster of a soak test: three monitored nodes with TLS, and 30 ms RTT between them.
//!
//! A restart hides a leak of memory, and a replacement hides one of disk space. So while growth is
//! measured, one node keeps its process, and a second one keeps its directory.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use serde_json::Value;
use xtask_process::hermetic_command;

use super::alarms::Metrics;
use super::certificates::Certificates;
use super::coverage::Cases;
use super::monitor::{Monitor, Target};
use super::wait_until;
use crate::abort::WAIT_TIMEOUT;
use crate::cargo::Binaries;
use crate::local::{Client, Echo, LocalCluster, Settings, free_ports};

/// The ids of three members, and one for a successor.
pub(super) const IDS: RangeInclusive<u8> = 1..=4;
/// The node that keeps its process.
pub(super) const NEVER_STOPPED: u8 = 1;
/// The node that is killed and restarted, but keeps its directory.
pub(super) const NEVER_REPLACED: u8 = 2;

const ROUND_TRIP: Duration = Duration::from_millis(30);
/// How long `raft-cli` may try a command, on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes of a soak test, with their monitor and certificates. Dropping it kills the nodes.
pub(crate) struct Cluster {
    /// The first field, so that the monitor is dropped before the nodes.
    pub(super) monitor: Monitor,
    pub(crate) local: LocalCluster,
    /// The binaries to run. A change of the server takes effect at the next start of a node.
    pub(crate) binaries: Binaries,
    /// Further arguments for the next start of a node.
    pub(super) arguments: Vec<String>,
    pub(crate) certificates: Certificates,
    pub(super) cases: Cases,
    pub(crate) folder: PathBuf,
    /// A port for each of [`IDS`].
    pub(super) ports: Vec<u16>,
    /// The port for a node outside of the cluster, such as a restored node.
    pub(super) spare_port: u16,
    pub(super) random: Rng,
    pub(super) begun: Instant,
}

impl Cluster {
    /// Starts the nodes, and waits until they are healthy. `users` get certificates.
    pub(crate) fn bootstrap(
        binaries: Binaries,
        arguments: Vec<String>,
        users: &[&'static str],
        folder: &Path,
        seed: u64,
    ) -> Result<Cluster> {
        let mut ports = free_ports(IDS.len() + 1)?;
        let spare_port = ports.pop().expect("there are ports");
        let local = LocalCluster::new(Settings {
            binaries: binaries.clone(),
            data_dir: folder.to_path_buf(),
            nodes: 3,
            ports: ports.clone(),
            serve_arguments: Vec::new(),
            forwarded: true,
            echo: Echo::Files,
        })?;
        local.network().delay(ROUND_TRIP / 2);

        let cli = local.client().with_timeout(COMMAND_TIMEOUT);
        let certificates = Certificates::create(cli, folder.join("certs"), users)?;
        let cases = Cases::default();
        let mut cluster = Cluster {
            monitor: Monitor::start(certificates.of_user("admin"), cases.clone()),
            local,
            binaries,
            arguments,
            certificates,
            cases,
            folder: folder.to_path_buf(),
            ports,
            spare_port,
            random: Rng::with_seed(seed),
            begun: Instant::now(),
        };

        for id in cluster.local.ids() {
            cluster.start(id)?;
        }
        cluster.wait_healthy()?;
        Ok(cluster)
    }

    /// Prints an event with the time since the start.
    pub(crate) fn announce(&self, event: &str) {
        let seconds = self.begun.elapsed().as_secs();
        println!("{:3}:{:02}  {event}", seconds / 60, seconds % 60);
    }

    /// A client that also knows the addresses of future members.
    pub(crate) fn client(&self, user: &str) -> Client {
        let endpoints = IDS.map(|id| self.local.endpoint(id)).collect();
        Client::new(&self.binaries.client, endpoints)
            .with_tls(self.certificates.of_user(user))
            .with_timeout(COMMAND_TIMEOUT)
    }

    /// Runs a command of `raft-cli` as `admin`. It must succeed.
    pub(crate) fn admin(&self, line: &str) -> Result<Value> {
        let client = self.client("admin").with_endpoints(self.local.endpoints());
        run_cli_json(&client, &line.split(' ').collect::<Vec<_>>())
    }

    pub(crate) fn start(&mut self, id: u8) -> Result<()> {
        let mut arguments = self.local.serve_arguments(id);
        let tls_dir = self.certificates.of_node(id);
        arguments.push(format!("--tls-dir={}", tls_dir.display()));
        arguments.extend(self.arguments.iter().cloned());

        // glibc retains free memory in each of many arenas, which looks like a leak.
        let mut command = hermetic_command(&self.binaries.server);
        command.args(arguments).env("MALLOC_ARENA_MAX", "1");

        let port = self.port(id);
        let data_dir = self.local.data_dir(id);
        let node = self.local.node(id)?;
        node.start_command(&mut command)?;

        let pid = node.pid().expect("it has just started");
        let journal = node.journal.clone();
        self.monitor.watch(Target {
            id,
            pid,
            port,
            data_dir,
            journal,
        });
        Ok(())
    }

    pub(crate) fn kill(&mut self, id: u8) -> Result<()> {
        self.monitor.unwatch(id)?;
        self.cases.add("kills", 1);
        self.local.node(id)?.kill()
    }

    /// Stops a node with SIGTERM.
    pub(crate) fn stop(&mut self, id: u8) -> Result<()> {
        self.monitor.unwatch(id)?;

        let node = self.local.node(id)?;
        node.ask_to_stop()?;
        let status = node.wait(WAIT_TIMEOUT)?;
        ensure!(status.success(), "n{id} has stopped with {status}");
        Ok(())
    }

    /// Waits until all members have caught up, and no alarm is left.
    pub(crate) fn wait_healthy(&self) -> Result<()> {
        wait_until("all members to be healthy", || {
            self.admin("health --all --wait 5s").map(drop)
        })
    }

    /// Checks the states, the alarms and the logs of a healthy cluster.
    pub(crate) fn inspect(&self) -> Result<()> {
        self.announce("inspect the cluster");
        self.check_divergence()?;

        for id in self.local.ids() {
            wait_until(&format!("n{id} to end its alarms"), || {
                self.metrics(id)?.check_alarms_ended()
            })?;
        }
        self.check_logs()
    }

    /// Runs a divergence check of the members' whole states.
    fn check_divergence(&self) -> Result<()> {
        let check = wait_until("all members to be compared", || {
            let check = self.client("admin").json(&["check"])?;
            ensure!(check.get("not_compared") == Some(&0.into()), "{check}");
            Ok(check)
        })?;

        ensure!(
            check.get("equal") == Some(&true.into()),
            "the members differ: {check}"
        );
        self.cases.add("comparisons of all members", 1);
        Ok(())
    }

    pub(crate) fn make_leader(&self, id: u8) -> Result<()> {
        wait_until(&format!("n{id} to lead"), || {
            self.admin(&format!("leader move {id}")).map(drop)
        })
    }

    /// Lets the cluster run until the alarms of each node have been checked a few times.
    pub(crate) fn observe(&self) -> Result<()> {
        const CHECKS_PER_NODE: u64 = 4;
        let nodes = self.local.ids().len() as u64;
        self.monitor.wait_for_checks(CHECKS_PER_NODE * nodes)
    }

    /// Replaces all certificates, and waits until the nodes have reloaded them by themselves.
    pub(super) fn renew_certificates(&mut self) -> Result<()> {
        const EXPIRY: &str = "raft_kv_certificate_expiry_seconds";
        self.announce("renew the certificates");

        let mut expiries = Vec::new();
        for id in self.local.ids() {
            expiries.push((id, self.metrics(id)?.sum(EXPIRY)?));
        }
        self.certificates.renew()?;

        for (id, old_expiry) in expiries {
            wait_until(&format!("n{id} to load its certificate"), || {
                let metrics = self.metrics(id)?;
                ensure!(metrics.sum(EXPIRY)? > old_expiry, "it uses the old one");
                metrics.ensure_zero("raft_kv_certificates_failed")
            })?;
        }
        self.cases.add("renewals of all certificates", 1);
        Ok(())
    }

    pub(super) fn metrics(&self, id: u8) -> Result<Metrics> {
        wait_until(&format!("the metrics of n{id}"), || {
            Metrics::fetch(self.port(id), &self.certificates.of_user("admin"))
        })
    }

    /// Stops all nodes, and checks their last metrics and log lines.
    pub(crate) fn finish(&mut self) -> Result<()> {
        for id in self.local.ids() {
            self.stop(id)?;
        }
        self.check_logs()?;
        self.monitor.require_checks()
    }

    fn port(&self, id: u8) -> u16 {
        *self
            .ports
            .get(usize::from(id) - 1)
            .expect("each id has a port")
    }
}

/// Runs a command of `raft-cli` that must succeed, and returns its JSON.
pub(super) fn run_cli_json(client: &Client, arguments: &[&str]) -> Result<Value> {
    let output = client.run(&[&["-o", "json"], arguments].concat())?;
    let reply = output.json();
    output
        .success()
        .with_context(|| format!("`{}`", arguments.join(" ")))?;
    reply
}
