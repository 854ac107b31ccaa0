//! Performs the actions of a scenario on the cluster of one side, and measures them.

use std::process;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use raft_kv_client::access::ADMIN;
use tokio::time::sleep;

use super::WALL_TIME;
use super::scenario::{Action, Command, Nodes, Scenario, Stop};
use crate::backend::Etcd;
use crate::clients::LARGE_VALUE_BYTES;
use crate::clients::generators::{self, SERVER_CPU_TIME};
use crate::cluster::{Cluster, Side};
use crate::programs::{Tool, run_for_stdout};
use crate::run::Run;
use crate::table::Sample;

/// The time limit for a command, a single request or a restart.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The time limit for an attempt to read from a node that starts, and the pause after a failed one.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// One side of a scenario.
pub(super) struct Participant<'a> {
    run: &'a Run,
    scenario: &'a Scenario,
    cluster: Cluster<'a>,
    /// Each placeholder, with the text that it stands for.
    placeholders: Vec<(&'static str, String)>,
}

impl<'a> Participant<'a> {
    pub(super) async fn start(run: &'a Run, side: Side, scenario: &'a Scenario) -> Result<Self> {
        // With large values, etcd gets a quota that holds the data of any scenario.
        let mut cluster = match scenario.nodes {
            Nodes::One => Cluster::start(run, side, 1, LARGE_VALUE_BYTES).await?,
            Nodes::Three => Cluster::start(run, side, 3, LARGE_VALUE_BYTES).await?,
            Nodes::ThreeWithTls => Cluster::start_with_tls(run, side).await?,
        };
        // Some rows use only the first node, and a request costs more at a follower.
        cluster.move_leader(0).await?;

        Ok(Participant {
            run,
            scenario,
            cluster,
            placeholders: vec![("{dir}", run.data_dir().display().to_string())],
        })
    }

    /// Performs an action, and returns its times. Marking a revision has none.
    pub(super) async fn perform(&mut self, action: &Action) -> Result<Sample> {
        match *action {
            Action::Load(ref options) => measure(&mut self.etcd_load(options)),
            Action::Command(ref command) => measure(&mut self.tool(command)),
            Action::Restart { stop, keys } => self.restart(stop, keys).await,
            Action::Join { keys } => self.join(keys).await,
            Action::MarkRevision(placeholder) => {
                let node = Etcd::connect(self.cluster.leader_endpoint().await?, TIMEOUT).await?;
                let revision = node.revision().await?;
                self.placeholders.push((placeholder, revision.to_string()));
                Ok(Sample::new())
            }
        }
    }

    /// Splits arguments into words, and replaces their placeholders.
    fn words(&self, arguments: &str) -> impl Iterator<Item = String> {
        arguments.split_whitespace().map(|word| {
            let mut word = word.to_owned();
            for (placeholder, text) in &self.placeholders {
                word = word.replace(placeholder, text);
            }
            word
        })
    }

    /// The directory with the certificate of the clients, if the cluster has TLS.
    fn tls_dir(&self) -> Option<String> {
        match self.scenario.nodes {
            Nodes::One | Nodes::Three => None,
            Nodes::ThreeWithTls => Some(self.run.certificate(ADMIN).display().to_string()),
        }
    }

    fn etcd_load(&self, options: &str) -> process::Command {
        let mut load = generators::etcd_load_command(self.run, &self.cluster, "-whole -clients 1");
        load.arg(format!("-duration={}ms", self.run.time.as_millis()));
        if let Some(dir) = self.tls_dir() {
            load.arg(format!("-tls-dir={dir}"));
        }
        load.args(self.words(&self.scenario.options));
        load.args(self.words(options));
        load
    }

    /// Lets `etcd-load` run and measure a command-line tool.
    fn tool(&self, command: &Command) -> process::Command {
        let mut endpoints = self.cluster.client_endpoints();
        let (call, tool) = match &command.raft_cli {
            Some(call) if self.cluster.side() != Side::Etcd => (call, self.raft_cli()),
            Some(_) => (&command.etcdctl, self.etcdctl()),
            None => {
                endpoints.truncate(1);
                (&command.etcdctl, self.etcdctl())
            }
        };

        let mut load = self.etcd_load(if command.is_once {
            "-op command-once"
        } else {
            "-op command"
        });
        load.arg(format!("-expect={}", call.expected));
        load.arg(format!("-count={}", command.matches));
        load.arg("--").args(tool);
        load.arg(format!("--endpoints={}", endpoints.join(",")));
        load.args(self.words(call.arguments));
        load
    }

    fn raft_cli(&self) -> Vec<String> {
        let mut words = vec![
            self.run.programs.raft_cli.display().to_string(),
            format!("--timeout={}s", TIMEOUT.as_secs()),
        ];
        if let Some(dir) = self.tls_dir() {
            words.push(format!("--tls-dir={dir}"));
        }
        words
    }

    fn etcdctl(&self) -> Vec<String> {
        let mut words = vec![
            self.run.tool(Tool::Etcdctl).display().to_string(),
            format!("--command-timeout={}s", TIMEOUT.as_secs()),
            format!("--dial-timeout={}s", TIMEOUT.as_secs()),
        ];
        if let Some(dir) = self.tls_dir() {
            words.extend([
                format!("--cacert={dir}/ca.crt"),
                format!("--cert={dir}/tls.crt"),
                format!("--key={dir}/tls.key"),
            ]);
        }
        words
    }

    /// Measures from the start of the new process until it has served a linearizable read.
    async fn restart(&mut self, stop: Stop, keys: u32) -> Result<Sample> {
        match stop {
            Stop::Sigkill => self.cluster.kill(0)?,
            Stop::Sigterm => self.cluster.stop(0)?,
        }

        let begun = Instant::now();
        self.cluster.start_node(0)?;
        let read = async || {
            let node = Etcd::connect(self.cluster.endpoint(0), ATTEMPT_TIMEOUT).await?;
            node.revision().await
        };
        while let Err(error) = read().await {
            if begun.elapsed() > TIMEOUT {
                return Err(error).context("the restarted node serves no read");
            }
            sleep(RETRY_PAUSE).await;
        }
        let sample = times(begun.elapsed(), self.cluster.cpu_seconds()?);

        self.expect_keys(0, keys).await?;
        Ok(sample)
    }

    /// Measures from the start of a new node until it has applied what the first node had.
    async fn join(&mut self, keys: u32) -> Result<Sample> {
        let applied = self.cluster.applied(0).await?;
        let used = self.cluster.cpu_seconds()?;

        let begun = Instant::now();
        let node = self.cluster.add_node().await?;
        self.cluster.wait_until_applied(node, applied).await?;
        let sample = times(begun.elapsed(), self.cluster.cpu_seconds()? - used);

        self.expect_keys(node, keys).await?;
        Ok(sample)
    }

    async fn expect_keys(&self, node: usize, keys: u32) -> Result<()> {
        let node = Etcd::connect(self.cluster.endpoint(node), TIMEOUT).await?;
        let found = node.count_local_keys().await?;
        ensure!(
            found == i64::from(keys),
            "the node has {found} keys instead of {keys}"
        );
        Ok(())
    }
}

/// Runs `etcd-load`. With several clients, the wall time is the inverse of their throughput.
fn measure(load: &mut process::Command) -> Result<Sample> {
    let mut sample = generators::parse(&run_for_stdout(load)?)?;
    let rate = generators::rate(&sample)?;

    sample.retain(|(column, _)| *column == SERVER_CPU_TIME);
    sample.insert(0, (WALL_TIME, 1e6 / rate));
    Ok(sample)
}

fn times(wall: Duration, cpu_seconds: f64) -> Sample {
    vec![
        (WALL_TIME, wall.as_secs_f64() * 1e6),
        (SERVER_CPU_TIME, cpu_seconds * 1e6),
    ]
}
