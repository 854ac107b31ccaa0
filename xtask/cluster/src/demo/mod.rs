//! `cargo xtask cluster`: a local cluster to try out, and to break.
//!
//! Standard output has the line `ready:` and the results of commands. Standard error has one line
//! per event. The nodes' logs go to files.
//!
//! The demo collects what it observes in one `picture`, and the scripts in `page` draw each picture
//! anew. Browsers run them as they are. Their types are in JSDoc comments, which
//! `cargo xtask ci --only scripts` checks with Node.js.

mod command;
mod data_dir;
mod entries;
mod feed;
mod leader_watch;
mod observed;
mod page;
mod page_command;
mod picture;
mod session;
mod story;
mod writer;

use std::fs;
use std::io::{self, BufRead, IsTerminal, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow};
use clap::{Args, error::ErrorKind};
use signal_hook::flag;

use crate::cargo::{self, Binaries};
use crate::local::{Echo, LocalCluster, Settings};
use crate::system::STOP_SIGNALS;
use feed::Feed;
use page::Page;
use session::{Input, Session};

/// How long the first election may take on a machine that is busy with a build.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long nodes may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long nodes may take to stop with `--slow`. The leader would try to transfer leadership for 6
/// s, although all nodes stop.
const SLOW_STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of `raft-cli` for the requests of a command: five election timeouts.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a message takes with `--slow`.
const SLOW_MESSAGE_DELAY: Duration = Duration::from_millis(300);
/// The number of ids with a connection through the forwarder, so that nodes can be added later.
const FORWARDED_IDS: u16 = 9;

/// Start a local cluster, and break it by commands
///
/// Build the server and the client, start the nodes on 127.0.0.1, and print a line that starts with
/// `ready:` when all nodes answer and a write has succeeded. The next line has the address of a
/// page that shows the nodes, their messages and your writes. Then read commands from standard
/// input or a script; `help` lists them. Ctrl-C stops all nodes.
#[derive(Args)]
#[command(
    after_help = "Data and logs stay in the data directory between runs. To run this in the background, use </dev/null."
)]
pub struct Arguments {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Port of node 1; the other nodes use the next ports
    #[arg(long, default_value_t = 7101, value_parser = clap::value_parser!(u16).range(1..))]
    base_port: u16,
    /// Directory for the nodes' data [default: target/cluster in this repository]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Delete the old data first
    #[arg(long)]
    fresh: bool,
    /// Run the commands in FILE, then stop; exit with status 1 if one fails
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// Port of the page that shows the cluster; 0 for no page [default: the port before node 1's]
    #[arg(long, value_name = "PORT")]
    page_port: Option<u16>,
    /// Slow the cluster down to watch it: each message takes 300 ms, and health checks may time out
    #[arg(long)]
    slow: bool,
    /// Add the etcd API, for etcdctl and other clients of etcd; this takes longer to compile
    #[arg(long)]
    etcd: bool,
    /// Use an optimized build, which takes longer to compile
    #[arg(long)]
    release: bool,
    /// Run raft-kv and raft-cli from this directory, instead of building them
    #[arg(long, value_name = "DIR", conflicts_with = "release")]
    programs: Option<PathBuf>,
}

/// Starts a cluster, and runs commands until it is told to stop.
///
/// # Errors
/// If the cluster cannot be started, or a command of a script fails.
pub fn run(arguments: &Arguments) -> Result<()> {
    let last_port = u32::from(arguments.base_port) + u32::from(arguments.nodes) - 1;
    if last_port > u32::from(u16::MAX) {
        let message = format!(
            "--base-port {} leaves no room for {} nodes",
            arguments.base_port, arguments.nodes
        );
        clap::Command::new("cargo xtask cluster")
            .error(ErrorKind::ValueValidation, message)
            .exit();
    }

    let script = arguments.script.as_ref().map(|path| {
        fs::read_to_string(path)
            .with_context(|| format!("cannot read the script {}", path.display()))
    });
    let script = script.transpose()?;

    let ports: Vec<u16> = (0..FORWARDED_IDS)
        .map_while(|offset| arguments.base_port.checked_add(offset))
        .collect();
    let data_dir = match &arguments.data_dir {
        Some(folder) => std::path::absolute(folder)?,
        None => cargo::workspace_root().join("target/cluster"),
    };

    ensure_ports_are_free(ports.iter().take(arguments.nodes.into()))?;
    // Check --page-port before the build, which takes long.
    drop(page_listener(arguments)?);

    let has_old_data = data_dir::prepare(
        &data_dir,
        arguments.nodes,
        arguments.base_port,
        arguments.fresh,
    )?;

    let mut cluster = build_cluster(arguments, data_dir.clone(), ports)?;
    let interrupted = Arc::new(AtomicBool::new(false));
    for &signal in STOP_SIGNALS {
        flag::register(signal, Arc::clone(&interrupted)).context("cannot watch for signals")?;
    }

    let folder = short_path(&data_dir);
    if has_old_data {
        print_event(&format!(
            "the nodes continue with the data of an earlier run in {folder}; --fresh starts with an empty cluster"
        ));
    }

    let (message_delay, client_timeout) = if arguments.slow {
        (SLOW_MESSAGE_DELAY, SLOW_CLIENT_TIMEOUT)
    } else {
        (Duration::ZERO, CLIENT_TIMEOUT)
    };
    let feed = Feed::new(message_delay);
    if script.is_none() && arguments.page_port != Some(0) {
        feed.follow_messages(cluster.network().watch());
        feed.follow_entries(cluster.watch_entries());
    }

    cluster.start_all()?;
    for id in cluster.ids() {
        print_event(&format!("n{id} started at {}", cluster.endpoint(id)));
    }

    let mut session = Session::new(cluster, interrupted, feed, client_timeout);
    let outcome = match session.wait_ready(READY_TIMEOUT) {
        Ok(Some(leader)) => serve(&mut session, leader, arguments, script.as_deref(), &folder),
        Ok(None) => Ok(()),
        Err(error) if has_old_data => Err(error.context(format!(
            "the cluster of an earlier run does not start again: see the logs in {folder}, or start with an empty cluster by --fresh"
        ))),
        Err(error) => Err(error.context(format!(
            "the cluster does not start: see the logs in {folder}"
        ))),
    };

    if arguments.slow {
        session.stop(SLOW_STOP_TIMEOUT)?;
        return outcome;
    }

    for id in session.stop(STOP_TIMEOUT)? {
        let seconds = STOP_TIMEOUT.as_secs();
        print_event(&format!(
            "n{id} did not end within {seconds} s and was killed"
        ));
    }
    outcome
}

/// Builds the binaries, and prepares the cluster.
fn build_cluster(
    arguments: &Arguments,
    data_dir: PathBuf,
    ports: Vec<u16>,
) -> Result<LocalCluster> {
    let timing: &[&str] = if arguments.slow {
        // The longest heartbeat that a node allows, so that its election timer visibly runs.
        // By default, a restart beside a dead node would then take half a minute.
        &[
            "--heartbeat",
            "2s",
            "--election-timeout",
            "6s",
            "--survey-timeout",
            "6s",
        ]
    } else {
        &[]
    };

    let binaries = match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder)?,
        None if arguments.etcd => Binaries::build_with_etcd(arguments.release)?,
        None => Binaries::build(arguments.release)?,
    };

    // The forwarder has several sockets for each pair of nodes.
    xtask_process::raise_soft_limits();
    let mut cluster = LocalCluster::new(Settings {
        binaries,
        data_dir,
        nodes: arguments.nodes,
        ports,
        serve_arguments: timing.iter().map(|word| (*word).to_owned()).collect(),
        forwarded: true,
        echo: Echo::Files,
    })?;
    // The nodes inherit no settings, but a user may want to debug them.
    cluster.customize(|_, serve| {
        for name in ["RUST_LOG", "RUST_BACKTRACE"] {
            if let Some(value) = std::env::var_os(name) {
                serve.env(name, value);
            }
        }
    });

    if arguments.slow {
        cluster.network().delay(SLOW_MESSAGE_DELAY);
    }
    Ok(cluster)
}

/// Shortens a path for somebody in the current directory.
fn short_path(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    let path = path.strip_prefix(&here).unwrap_or(path);
    path.display().to_string()
}

/// Runs commands until the user or the script ends.
fn serve(
    session: &mut Session,
    leader: u8,
    arguments: &Arguments,
    script: Option<&str>,
    folder: &str,
) -> Result<()> {
    print_event(&format!("n{leader} leads"));
    session.feed.picture().is_ready = true;
    print_line(&format!("ready: {}", session.cluster.endpoints().join(",")));
    match (&arguments.script, script) {
        (Some(path), Some(script)) => session.run_script(&path.display().to_string(), script),
        _ => {
            let (sender, inputs) = mpsc::channel();
            session.update_feed()?;
            if let Some(listener) = page_listener(arguments)? {
                session.start_writer()?;
                let address = Page::serve(listener, Arc::clone(&session.feed), sender.clone())?;
                print_line(&format!("page: {address}"));
            }

            print_line(&next_steps(&session.cluster, arguments.etcd, folder));
            // Keep a sender, so that the channel stays open when standard input ends.
            read_standard_input(sender.clone());
            session.run_interactive(inputs, leader)
        }
    }
}

/// Listens for the page. Without `--page-port`, any free port will do. None if there is no page.
fn page_listener(arguments: &Arguments) -> Result<Option<TcpListener>> {
    let listen = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    match arguments.page_port {
        Some(0) => Ok(None),
        Some(port) => listen(port)
            .map(Some)
            .with_context(|| format!("cannot listen on --page-port {port}")),
        None => listen(arguments.base_port - 1)
            .or_else(|_| listen(0))
            .map(Some)
            .context("cannot listen for the page"),
    }
}

/// Suggests the next commands.
fn next_steps(cluster: &LocalCluster, has_etcd: bool, folder: &str) -> String {
    let client = cluster.client().command();
    let mut program = short_path(Path::new(client.get_program()));
    if program.contains([' ', '\'', '(', ')', '&']) {
        program = format!("\"{program}\"");
    }
    let default_endpoints = [7101, 7102, 7103].map(|port| format!("127.0.0.1:{port}"));

    // The client finds all members from one endpoint. So name them only if no default endpoint is
    // used.
    let endpoints = cluster.endpoints();
    let named = if endpoints
        .iter()
        .any(|endpoint| default_endpoints.contains(endpoint))
    {
        String::new()
    } else {
        format!("--endpoints {} ", endpoints.join(","))
    };

    let etcdctl = if has_etcd {
        format!(
            "  etcdctl --endpoints {} put colour red\n",
            endpoints.join(",")
        )
    } else {
        String::new()
    };

    let first = endpoints.first().expect("a cluster has a node");
    format!(
        "In another terminal:\n  {program} {named}put hello world\n  {program} {named}get hello\n{etcdctl}\
         Here: `status` shows the nodes, `kill 1` ends one, `help` lists all commands. Ctrl-C stops the cluster.\n\
         Keys and their history: http://{first}/keys\n\
         Logs: {folder}/n*.log"
    )
}

/// Checks the ports before the build, which takes long.
fn ensure_ports_are_free<'a>(ports: impl Iterator<Item = &'a u16>) -> Result<()> {
    for port in ports {
        TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => anyhow!(
                "port {port} is in use, perhaps by another cluster; stop that cluster, or choose other ports with --base-port"
            ),
            _ => anyhow!("cannot listen on 127.0.0.1:{port}: {error}; choose other ports with --base-port"),
        })?;
    }
    Ok(())
}

/// Starts a thread that sends the lines of standard input.
fn read_standard_input(inputs: Sender<Input>) {
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if inputs.send(Input::Line(line)).is_err() {
                return;
            }
        }

        // On a terminal, this is Ctrl-D. Otherwise, there are just no more commands.
        if io::stdin().is_terminal() {
            let _ = inputs.send(Input::Line("quit".to_owned()));
        }
    });
}

/// Milliseconds since 1970, as in the browser.
fn now_ms() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed();
    now.unwrap_or_default().as_millis() as u64
}

/// Prints a line. A closed output is no error.
fn print_line(text: &str) {
    let _ = io::stdout()
        .lock()
        .write_all(format!("{text}\n").as_bytes());
}

/// Prints a line on standard error. A closed output is no error.
fn print_event(text: &str) {
    let _ = io::stderr()
        .lock()
        .write_all(format!("{text}\n").as_bytes());
}
