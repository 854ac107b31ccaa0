//! Measures what a fleet of lock holders costs the nodes, and whether faults take its locks.
//!
//! Each client has a certificate of its own. After each fault, it reads once.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use raft_kv_client::api::{KeyGrant, User};
use raft_kv_client::{Client, Lock, Options};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::sleep;
use xtask_process::{Process, usage};

use crate::cluster::{Cluster, Side};
use crate::programs::Tool;
use crate::run::Run;
use crate::table::Table;

/// How many clients connect at the same time, as in `etcd-load`.
const CONNECTS_MAX: usize = 24;
/// The wait before and after the fault. It is longer than the locks' time to live of 10 s.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const TIMEOUT: Duration = Duration::from_secs(120);
/// How long all nodes freeze.
const STALL_TIME: Duration = Duration::from_secs(4);

#[derive(Clone, Copy)]
enum Fault {
    LeaderMove,
    Stall,
    RollingRestart,
    Kill,
}

/// The faults in their order. The killed leader does not return.
const FAULTS: [(&str, Fault); 4] = [
    ("leader move", Fault::LeaderMove),
    ("all nodes stall for 4 s", Fault::Stall),
    ("rolling restart", Fault::RollingRestart),
    ("SIGKILL of the leader", Fault::Kill),
];

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    let mut open_files = getrlimit(Resource::Nofile);
    open_files.current = open_files.maximum;
    setrlimit(Resource::Nofile, open_files)?;

    for side in run.sides(turn) {
        let mut cluster = Cluster::start_with_tls(run, side).await?;
        if side != Side::Etcd {
            add_holders_as_users(run, &cluster).await?;
        }
        let mut crowd = Crowd::connect(run, &cluster).await?;
        sleep(SETTLE_TIME).await;
        measure_idle_nodes(&mut cluster, table).await?;

        let mut lost_before = 0;
        for (case, fault) in FAULTS {
            let began = Instant::now();
            inject(fault, &mut cluster).await?;
            crowd.read().await?;
            let served = began.elapsed().as_secs_f64() * 1000.0;

            sleep(SETTLE_TIME).await;
            let lost = crowd.lost_locks()?;
            let newly_lost = lost - std::mem::replace(&mut lost_before, lost);
            let sample = vec![
                ("until all are served, ms", served),
                ("lost locks", newly_lost as f64),
            ];
            table.add(case, side, sample);
        }
    }
    Ok(())
}

/// Lets the certificate of each holder use all keys.
async fn add_holders_as_users(run: &Run, cluster: &Cluster<'_>) -> Result<()> {
    let admin = cluster.own_clients(1)?.remove(0);
    let known = admin.access().await?;
    let mut access = known.access()?;

    let user = User {
        grants: vec![KeyGrant::parse(b"rw:*").expect("it is a grant")],
        ..User::default()
    };
    for number in 0..run.holders {
        access
            .users
            .insert(format!("holder-{number}"), user.clone());
    }
    admin.set_access(known.version, &access).await?;
    Ok(())
}

/// Measures the leader and a follower, while the clients only renew their leases.
async fn measure_idle_nodes(cluster: &mut Cluster<'_>, table: &mut Table) -> Result<()> {
    let leader = cluster.wait_for_leader(TIMEOUT).await?;
    let follower = (leader + 1) % cluster.len();

    for (case, node) in [("idle leader", leader), ("idle follower", follower)] {
        let process = cluster.pid(node)?;
        let before = usage::cpu_time(process)?;
        sleep(SETTLE_TIME).await;
        let cores = (usage::cpu_time(process)? - before).div_duration_f64(SETTLE_TIME);

        let open_files = fs::read_dir(format!("/proc/{process}/fd"))?.count();
        let sample = vec![
            ("% of a core", cores * 100.0),
            ("MiB", usage::resident_kib(process)? as f64 / 1024.0),
            ("open files", open_files as f64),
        ];
        table.add(case, cluster.side(), sample);
    }
    Ok(())
}

async fn inject(fault: Fault, cluster: &mut Cluster<'_>) -> Result<()> {
    let leader = cluster.wait_for_leader(TIMEOUT).await?;
    match fault {
        Fault::LeaderMove => cluster.move_leader((leader + 1) % cluster.len()).await,
        Fault::Stall => {
            cluster.pause()?;
            sleep(STALL_TIME).await;
            (0..cluster.len()).try_for_each(|node| cluster.resume_node(node))
        }
        Fault::RollingRestart => {
            for node in 0..cluster.len() {
                cluster.restart_gracefully(node).await?;
                sleep(SETTLE_TIME).await;
            }
            Ok(())
        }
        Fault::Kill => cluster.kill(leader),
    }
}

enum Crowd {
    Rust(Vec<(Client, Lock)>),
    Go(Process, BufReader<ChildStdout>),
}

impl Crowd {
    /// Returns when each client holds its lock.
    async fn connect(run: &Run, cluster: &Cluster<'_>) -> Result<Crowd> {
        if cluster.side() == Side::Etcd || run.go_holders {
            let mut command = Command::new(run.tool(Tool::EtcdLoad));
            command.args([
                "-op=crowd".to_owned(),
                format!("-clients={}", run.holders),
                format!("-endpoints={}", cluster.client_endpoints().join(",")),
                format!("-tls-dir={}", run.certificate("holder-").display()),
            ]);
            let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
            let output = BufReader::new(process.stdout.take().expect("it is piped"));
            let mut crowd = Crowd::Go(process, output);
            crowd.lost_locks()?;
            return Ok(crowd);
        }

        let mut holders = Vec::new();
        let mut tasks = JoinSet::new();
        for number in 0..run.holders {
            let certificate = run.certificate(&format!("holder-{number}"));
            let options = Options::default().timeout(TIMEOUT).tls_dir(certificate);
            let client = Client::connect(cluster.endpoints(), options)?;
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
                let read = |(client, _): &(Client, Lock)| client.get("none").send();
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
