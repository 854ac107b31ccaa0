//! `cargo xtask patroni`: PostgreSQL that Patroni makes highly available, on a store of three
//! nodes.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use fastrand::Rng;
use rustix::process::{Pid, Signal, kill_process};

use crate::cargo::Binaries;
use crate::local::{Echo, LocalCluster, Settings, free_ports, wait_for};

const STORE_READY: Duration = Duration::from_secs(60);
/// The time for a new PostgreSQL server, or for a copy of it.
const SERVER_READY: Duration = Duration::from_secs(180);
/// Patroni's `ttl`: a primary that disappears is replaced after this time.
const TTL: Duration = Duration::from_secs(30);
/// Two Patronis renew and check their state after this time.
const LOOP_WAIT: Duration = Duration::from_secs(5);

/// Run Patroni and PostgreSQL on a store of three nodes, and end their processes at random
///
/// There must never be two primaries, and no failover while PostgreSQL and a majority of the store
/// run. Needs `patroni[etcd3]` and PostgreSQL. PostgreSQL refuses to run as root.
#[derive(Args)]
pub struct Arguments {
    /// Minutes of random kills after the fixed steps
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// Directory of PostgreSQL's programs [default: the newest in /usr/lib/postgresql]
    #[arg(long, value_name = "DIR")]
    postgresql: Option<PathBuf>,
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Repeat the random choices of a run
    #[arg(long)]
    seed: Option<u64>,
}

/// Runs all steps in a temporary directory.
///
/// # Errors
/// If Patroni or the store does not behave as expected, or a program is missing.
pub fn run(arguments: &Arguments) -> Result<()> {
    let binaries = match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder)?,
        None => Binaries::build_shipped(false)?,
    };
    let postgresql = match &arguments.postgresql {
        Some(folder) => folder.clone(),
        None => newest_postgresql()?,
    };
    let folder = tempfile::tempdir()?;
    // Three ports for the store, and two for each server: Patroni's API and PostgreSQL.
    let ports = free_ports(7)?;
    let (store_ports, server_ports) = ports.split_at(3);
    let mut store = LocalCluster::new(Settings {
        binaries,
        data_dir: folder.path().join("store"),
        nodes: 3,
        ports: store_ports.to_vec(),
        serve_arguments: Vec::new(),
        forwarded: false,
        echo: Echo::Off,
    })?;
    store.start_all()?;
    store.wait_ready(STORE_READY)?;
    let server = |name: &str, ports: &[u16]| match ports {
        [api, sql] => Server::new(
            name,
            *api,
            *sql,
            folder.path(),
            &postgresql,
            &store.endpoints(),
        ),
        _ => bail!("too few ports"),
    };
    let (first, second) = server_ports.split_at(2);
    let servers = [server("pg1", first)?, server("pg2", second)?];
    // Start the monitor before the servers, so that it also checks the first election for two
    // primaries.
    let monitor = Monitor::start(servers.each_ref().map(|server| server.api));
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..));
    println!("seed {seed}");
    let mut test = Test {
        monitor,
        servers,
        store,
        random: Rng::with_seed(seed),
    };
    let outcome = test
        .fixed_steps()
        .and_then(|()| test.random_kills(Duration::from_secs(arguments.minutes * 60)));
    if outcome.is_err() {
        eprintln!("the logs are in {}", folder.keep().display());
    }
    outcome
}

fn newest_postgresql() -> Result<PathBuf> {
    let installed = fs::read_dir("/usr/lib/postgresql").context("PostgreSQL is not installed");
    let versions = installed?.filter_map(|entry| Some(entry.ok()?.path().join("bin")));
    let newest = versions.filter(|bin| bin.join("initdb").exists()).max();
    newest.context("there is no initdb in /usr/lib/postgresql; use --postgresql DIR")
}

/// A Patroni process and its PostgreSQL server. Dropping it ends both.
struct Server {
    name: String,
    api: u16,
    folder: PathBuf,
    patroni: Option<Child>,
}

impl Server {
    fn new(
        name: &str,
        api: u16,
        sql: u16,
        folder: &Path,
        postgresql: &Path,
        store: &[String],
    ) -> Result<Server> {
        let folder_text = folder.display();
        let bin = postgresql.display();
        // A server that was killed may have a log that `pg_rewind` cannot repair. Then Patroni has
        // to copy the whole server again.
        let config = format!(
            "scope: demo
name: {name}
etcd3: {{hosts: \"{hosts}\"}}
restapi: {{listen: \"127.0.0.1:{api}\", connect_address: \"127.0.0.1:{api}\"}}
bootstrap:
  dcs: {{ttl: {ttl}, loop_wait: {loop_wait}, retry_timeout: 10}}
  initdb: [{{encoding: UTF8}}]
postgresql:
  listen: 127.0.0.1:{sql}
  connect_address: 127.0.0.1:{sql}
  data_dir: {folder_text}/{name}
  bin_dir: {bin}
  use_pg_rewind: true
  remove_data_directory_on_rewind_failure: true
  remove_data_directory_on_diverged_timelines: true
  authentication: {{superuser: {{username: postgres}}, replication: {{username: replicator}}}}
  parameters: {{unix_socket_directories: {folder_text}}}
  pg_hba: [local all all trust, host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
",
            hosts = store.join(","),
            ttl = TTL.as_secs(),
            loop_wait = LOOP_WAIT.as_secs(),
        );
        fs::write(folder.join(format!("{name}.yml")), config)?;
        Ok(Server {
            name: name.to_owned(),
            api,
            folder: folder.to_owned(),
            patroni: None,
        })
    }

    fn start(&mut self) -> Result<()> {
        let log = self.folder.join(format!("{}.log", self.name));
        let log = fs::File::options().create(true).append(true).open(log)?;
        let patroni = Command::new("patroni")
            .arg(self.folder.join(format!("{}.yml", self.name)))
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        self.patroni = Some(patroni.context("cannot start patroni; install patroni[etcd3]")?);
        Ok(())
    }

    fn kill_patroni(&mut self) -> Result<()> {
        if let Some(mut patroni) = self.patroni.take() {
            patroni.kill()?;
            patroni.wait()?;
        }
        Ok(())
    }

    /// Kills PostgreSQL's first process. The others end by themselves.
    fn kill_postgresql(&self) -> Result<()> {
        let file = self.folder.join(&self.name).join("postmaster.pid");
        let text = fs::read_to_string(&file).context("PostgreSQL does not run")?;
        let pid = text.lines().next().and_then(|line| line.parse().ok());
        let pid = pid.and_then(Pid::from_raw).context("no process id")?;
        Ok(kill_process(pid, Signal::KILL)?)
    }

    fn is(&self, role: &str) -> bool {
        answers(self.api, role)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // After an orderly stop of Patroni, PostgreSQL has ended too.
        if let Some(mut patroni) = self.patroni.take() {
            let pid = i32::try_from(patroni.id()).ok().and_then(Pid::from_raw);
            let _ = pid.map(|pid| kill_process(pid, Signal::TERM));
            let _ = patroni.wait();
        } else {
            let _ = self.kill_postgresql();
        }
    }
}

/// Whether Patroni says that its server has this role.
fn answers(port: u16, role: &str) -> bool {
    let ask = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.write_all(format!("GET /{role} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    ask().is_ok_and(|answer| answer.split(' ').nth(1) == Some("200"))
}

/// Looks for two primaries all the time.
struct Monitor {
    found: Arc<AtomicU64>,
    looks: Arc<AtomicU64>,
    ended: Arc<AtomicBool>,
}

impl Monitor {
    fn start([first, second]: [u16; 2]) -> Monitor {
        let monitor = Monitor {
            found: Arc::default(),
            looks: Arc::default(),
            ended: Arc::default(),
        };
        let found = monitor.found.clone();
        let looks = monitor.looks.clone();
        let ended = monitor.ended.clone();
        thread::spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                // The first one is asked twice, because the primary may change between the answers.
                let is_primary = |port| answers(port, "primary");
                if is_primary(first) && is_primary(second) && is_primary(first) {
                    found.fetch_add(1, Ordering::Relaxed);
                }
                looks.fetch_add(1, Ordering::Relaxed);
                thread::sleep(Duration::from_millis(50));
            }
        });
        monitor
    }

    fn check(&self) -> Result<()> {
        let found = self.found.load(Ordering::Relaxed);
        ensure!(found == 0, "there were two primaries, {found} times");
        Ok(())
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
    }
}

struct Test {
    monitor: Monitor,
    servers: [Server; 2],
    store: LocalCluster,
    random: Rng,
}

impl Test {
    fn server(&self, number: usize) -> &Server {
        let [first, second] = &self.servers;
        if number == 0 { first } else { second }
    }

    fn server_mut(&mut self, number: usize) -> &mut Server {
        let [first, second] = &mut self.servers;
        if number == 0 { first } else { second }
    }

    /// The number of the primary.
    fn primary(&self) -> Result<usize> {
        let primary = self.servers.iter().position(|server| server.is("primary"));
        primary.context("there is no primary")
    }

    fn wait_for_primary(&self, within: Duration) -> Result<usize> {
        let primary = wait_for("a primary", within, || self.primary())?;
        self.monitor.check()?;
        Ok(primary)
    }

    /// Waits until both servers run. Returns the number of the primary.
    fn wait_for_both(&self) -> Result<usize> {
        let primary = wait_for("a primary and a replica", SERVER_READY, || {
            let primary = self.primary()?;
            ensure!(
                self.server(1 - primary).is("replica"),
                "there is no replica"
            );
            Ok(primary)
        })?;
        self.monitor.check()?;
        Ok(primary)
    }

    /// Checks for some time that the primary stays the same.
    fn stays(&self, primary: usize, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        while Instant::now() < until {
            ensure!(
                !self.server(1 - primary).is("primary"),
                "{} was replaced, though it was running",
                self.server(primary).name
            );
            thread::sleep(Duration::from_millis(200));
        }
        self.monitor.check()
    }

    fn fixed_steps(&mut self) -> Result<()> {
        self.server_mut(0).start()?;
        self.wait_for_primary(SERVER_READY)?;
        self.server_mut(1).start()?;
        let primary = self.wait_for_both()?;
        println!("{} is the primary", self.server(primary).name);

        self.switch_over(primary)?;
        let primary = self.wait_for_both()?;

        // PostgreSQL keeps running, and the lock remains until its lease ends.
        self.server_mut(primary).kill_patroni()?;
        self.stays(primary, Duration::from_secs(10))?;
        self.server_mut(primary).start()?;
        self.stays(primary, TTL)?;
        ensure!(self.wait_for_both()? == primary, "the primary has changed");
        println!("the primary stays when its Patroni is killed and restarted");

        let killed = Instant::now();
        self.server_mut(primary).kill_patroni()?;
        self.server(primary).kill_postgresql()?;
        let other = 1 - primary;
        wait_for("a failover", TTL + 2 * LOOP_WAIT, || {
            ensure!(self.server(other).is("primary"), "not yet");
            Ok(())
        })?;
        println!("failover after {} s", killed.elapsed().as_secs());
        self.server_mut(primary).start()?;
        let primary = self.wait_for_both()?;

        let leader = self.store.client().leader()?;
        self.store.node(leader)?.kill()?;
        self.stays(primary, TTL + LOOP_WAIT)?;
        self.store.start(leader)?;
        println!("the primary stays when the store's leader is killed");
        self.without_majority()
    }

    fn switch_over(&self, from: usize) -> Result<()> {
        let old = self.server(from);
        let new = self.server(1 - from);
        let begun = Instant::now();
        let status = Command::new("patronictl")
            .arg("-c")
            .arg(old.folder.join(format!("{}.yml", old.name)))
            .args(["switchover", "demo", "--force"])
            .args(["--leader", &old.name, "--candidate", &new.name])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status()?;
        ensure!(status.success(), "patronictl switchover failed");
        wait_for("the switchover", 2 * LOOP_WAIT, || {
            ensure!(new.is("primary"), "not yet");
            Ok(())
        })?;
        println!("switchover after {} s", begun.elapsed().as_secs());
        Ok(())
    }

    /// Without a majority of the store, the primary demotes itself.
    fn without_majority(&mut self) -> Result<()> {
        for node in [1, 2] {
            self.store.node(node)?.kill()?;
        }
        let killed = Instant::now();
        wait_for("the primary to demote itself", TTL, || {
            ensure!(self.primary().is_err(), "there is still a primary");
            Ok(())
        })?;
        println!("demoted after {} s", killed.elapsed().as_secs());
        thread::sleep(TTL.saturating_sub(killed.elapsed()));
        for node in [1, 2] {
            self.store.start(node)?;
        }
        let begun = Instant::now();
        self.wait_for_primary(Duration::from_secs(20))?;
        println!("a primary again after {} s", begun.elapsed().as_secs());
        self.wait_for_both().map(drop)
    }

    fn random_kills(&mut self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        let [mut patroni, mut store, mut postgresql] = [0; 3];
        while Instant::now() < until {
            let primary = self.wait_for_both()?;
            let pause = Duration::from_millis(self.random.u64(0..10_000));
            let one = self.random.usize(..2);
            match self.random.u8(..3) {
                0 => {
                    patroni += 1;
                    self.server_mut(one).kill_patroni()?;
                    self.stays(primary, pause)?;
                    self.server_mut(one).start()?;
                    self.stays(primary, TTL)?;
                }
                1 => {
                    store += 1;
                    let node = self.random.u8(1..=3);
                    self.store.node(node)?.kill()?;
                    self.stays(primary, pause)?;
                    self.store.start(node)?;
                    self.stays(primary, 2 * LOOP_WAIT)?;
                }
                // Patroni starts it again, or promotes the other one.
                _ => {
                    postgresql += 1;
                    self.server(one).kill_postgresql()?;
                }
            }
        }
        self.wait_for_both()?;
        println!(
            "killed Patroni {patroni} times, a store node {store} times and PostgreSQL {postgresql} times; never two primaries in {} looks",
            self.monitor.looks.load(Ordering::Relaxed)
        );
        Ok(())
    }
}
