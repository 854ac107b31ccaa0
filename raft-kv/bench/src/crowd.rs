//! Measures a change of leader beside many clients with TLS, each of which holds a lock.
//!
//! raft-kv has its Rust client, and etcd its Go client. After the fault, each client reads once.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use raft_kv_client::{Client, Lock};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::sleep;
use xtask_process::Process;

use crate::cluster::{Cluster, Side};
use crate::programs::Tool;
use crate::run::Run;
use crate::table::Table;

/// How many clients connect at the same time, as in `etcd-load`.
const CONNECTS_MAX: usize = 24;
/// The wait before and after the fault. It is longer than the locks' time to live of 10 s.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const TIMEOUT: Duration = Duration::from_secs(120);

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    let mut open_files = getrlimit(Resource::Nofile);
    open_files.current = open_files.maximum;
    setrlimit(Resource::Nofile, open_files)?;

    for (case, is_killed) in [("SIGKILL of the leader", true), ("leader move", false)] {
        for side in run.sides(turn) {
            let mut cluster = Cluster::start_with_tls(run, side).await?;
            let mut crowd = Crowd::connect(run, &cluster).await?;
            sleep(SETTLE_TIME).await;

            let leader = cluster.wait_for_leader(TIMEOUT).await?;
            let began = Instant::now();
            if is_killed {
                cluster.kill(leader)?;
            } else {
                cluster.move_leader((leader + 1) % cluster.len()).await?;
            }
            crowd.read().await?;
            let served = began.elapsed().as_secs_f64() * 1000.0;

            sleep(SETTLE_TIME).await;
            let lost = crowd.lost_locks()? as f64;
            table.add(
                case,
                side,
                vec![("until all are served, ms", served), ("lost locks", lost)],
            );
        }
    }
    Ok(())
}

enum Crowd {
    Rust(Vec<(Client, Lock)>),
    Go(Process, BufReader<ChildStdout>),
}

impl Crowd {
    /// Returns when each client holds its lock.
    async fn connect(run: &Run, cluster: &Cluster<'_>) -> Result<Crowd> {
        if cluster.side() == Side::Etcd {
            let mut command = Command::new(run.tool(Tool::EtcdLoad));
            command.args([
                "-op=crowd".to_owned(),
                format!("-clients={}", run.holders),
                format!("-endpoints={}", cluster.etcd_tls_endpoints().join(",")),
                format!("-tls-dir={}", run.certificate("bench").display()),
            ]);
            let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
            let output = BufReader::new(process.stdout.take().expect("it is piped"));
            let mut crowd = Crowd::Go(process, output);
            crowd.lost_locks()?;
            return Ok(crowd);
        }

        let mut holders = Vec::new();
        let mut tasks = JoinSet::new();
        for (number, client) in cluster.own_clients(run.holders)?.into_iter().enumerate() {
            if tasks.len() == CONNECTS_MAX {
                holders.push(tasks.join_next().await.expect("a task runs")??);
            }
            tasks.spawn(async move {
                let lock = client.lock(format!("lock{number}")).await?;
                anyhow::Ok((client, lock))
            });
        }
        for holder in tasks.join_all().await {
            holders.push(holder?);
        }
        Ok(Crowd::Rust(holders))
    }

    /// Lets each client read once, all at the same time.
    async fn read(&mut self) -> Result<()> {
        match self {
            Crowd::Rust(holders) => {
                let read =
                    |(client, _): &(Client, Lock)| client.timeout(TIMEOUT).get("none").send();
                let reads: JoinSet<_> = holders.iter().map(read).collect();
                for read in reads.join_all().await {
                    read?;
                }
                Ok(())
            }
            Crowd::Go(process, output) => ask(process, output, "read").map(drop),
        }
    }

    fn lost_locks(&mut self) -> Result<usize> {
        match self {
            Crowd::Rust(holders) => Ok(holders.iter().filter(|(_, lock)| lock.is_lost()).count()),
            Crowd::Go(process, output) => ask(process, output, "count"),
        }
    }
}

/// Sends a line to `etcd-load`, which answers with the number of lost locks.
fn ask(process: &mut Process, output: &mut impl BufRead, line: &str) -> Result<usize> {
    writeln!(process.stdin.as_mut().expect("it is piped"), "{line}")?;
    let mut answer = String::new();
    output.read_line(&mut answer)?;
    answer
        .trim()
        .parse()
        .context("etcd-load has failed; see above")
}
