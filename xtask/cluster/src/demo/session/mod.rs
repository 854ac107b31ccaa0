//! Runs commands on a local cluster.

mod page_commands;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::command::{self, Command, NodeSelector};
use super::feed::Feed;
use super::leader_watch::LeaderWatch;
use super::observed::Process;
use super::page_command::PageCommand;
use super::writer::Writer;
use super::{print_event, print_line, short_path};
use crate::local::{CliOutput, Client, LocalCluster, NodeState, wait_for};

/// How often to check whether a node, a write or a command has ended, or Ctrl-C was pressed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long `wait leader` waits.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether to continue after a command.
#[derive(PartialEq, Eq)]
enum Next {
    Continue,
    Stop,
}

/// A request from the user or the page.
pub(super) enum Input {
    /// A line of standard input.
    Line(String),
    /// A command of the page, with its text.
    Page(String, PageCommand),
}

pub(super) struct Session {
    pub(super) cluster: LocalCluster,
    pub(super) feed: Arc<Feed>,
    /// The time limit of `raft-cli` for the requests of a command.
    client_timeout: Duration,
    /// None until the session is interactive.
    inputs: Option<Receiver<Input>>,
    /// The lines of standard input that wait for an earlier command.
    lines: VecDeque<String>,
    /// None without a page.
    writer: Option<Writer>,
    /// Set by SIGINT, SIGTERM and SIGHUP.
    interrupted: Arc<AtomicBool>,
    /// Whether other commands run during `wait leader`.
    takes_commands_meanwhile: bool,
    /// The result of `wait leader`.
    pending_leader: Option<Receiver<Result<u8>>>,
}

impl Session {
    pub(super) fn new(
        cluster: LocalCluster,
        interrupted: Arc<AtomicBool>,
        feed: Arc<Feed>,
        client_timeout: Duration,
    ) -> Session {
        Session {
            cluster,
            feed,
            client_timeout,
            inputs: None,
            lines: VecDeque::new(),
            writer: None,
            interrupted,
            takes_commands_meanwhile: false,
            pending_leader: None,
        }
    }

    /// Waits until all nodes are members and respond, and a write succeeds. Returns the leader, or
    /// none if the user has stopped the cluster.
    pub(super) fn wait_ready(&mut self, within: Duration) -> Result<Option<u8>> {
        let begun = Instant::now();
        loop {
            if self.is_interrupted() {
                return Ok(None);
            }
            // A short first attempt notices soon that a node has ended. On a busy machine, no write
            // may ever fit into that time, so the attempts grow.
            let timeout = begun.elapsed().max(self.client_timeout / 2);
            match self.check_ready(timeout) {
                Ok(leader) => return Ok(Some(leader)),
                Err(error) if begun.elapsed() > within => return Err(error),
                // Waiting does not help if a node has ended.
                Err(error) if self.is_any_node_down()? => return Err(error),
                Err(_) => {}
            }
        }
    }

    /// Checks that all nodes are members and respond, and that a write succeeds. Returns the
    /// leader.
    fn check_ready(&mut self, timeout: Duration) -> Result<u8> {
        let written = self.client().with_timeout(timeout).acknowledged_write();
        self.cluster.ensure_no_unexpected_exit()?;
        written?;

        let client = self.client();
        let members = client.members()?;

        for id in self.cluster.ids() {
            let row = members.iter().find(|row| row["id"] == id);
            match row.and_then(|row| row["member"].as_bool()) {
                Some(true) => {}
                Some(false) => self.stop_removed_node(id)?,
                None => bail!("n{id} does not answer"),
            }
        }

        client.leader()
    }

    /// Stops a node that was removed from the membership in an earlier run. Otherwise it would look
    /// like a member.
    fn stop_removed_node(&mut self, id: u8) -> Result<()> {
        self.cluster.remove(id)?;
        print_event(&format!(
            "n{id} is not a member of the cluster any more: stopped, and its data moved to {}; `add` starts a new node",
            short_path(&self.cluster.removed_dir(id))
        ));
        Ok(())
    }

    fn is_any_node_down(&mut self) -> Result<bool> {
        for id in self.cluster.ids() {
            if self.cluster.node(id)?.state() == NodeState::Down {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn client(&self) -> Client {
        self.cluster.client().with_timeout(self.client_timeout)
    }

    /// Starts the client for the writes of the page.
    pub(super) fn start_writer(&mut self) -> Result<()> {
        self.writer = Some(Writer::start(&self.cluster.client())?);
        Ok(())
    }

    /// Runs commands until the user leaves. An error does not end the cluster.
    pub(super) fn run_interactive(&mut self, inputs: Receiver<Input>, leader: u8) -> Result<()> {
        let leaders = LeaderWatch::start(&self.cluster.client(), leader.into())?;
        self.takes_commands_meanwhile = io::stdin().is_terminal();
        self.inputs = Some(inputs);

        while !self.is_interrupted() {
            self.report_leader();
            if let Some(leader) = leaders.next() {
                let has_quorum = self.feed.picture().has_quorum();
                print_event(&match leader {
                    Some(id) => format!("n{id} leads"),
                    None if has_quorum => "electing a leader".to_owned(),
                    None => "no leader: a quorum of nodes must be up and connected".to_owned(),
                });
            }

            let Some(line) = self.lines.pop_front() else {
                self.attend()?;
                continue;
            };
            match self.execute(&line) {
                Ok(Next::Continue) => {}
                Ok(Next::Stop) => break,
                Err(error) => print_event(&format!("error: {error:#}")),
            }
            self.update_feed()?;
        }

        Ok(())
    }

    /// Looks after the nodes and the page, and waits briefly for an input. A command that waits
    /// calls this meanwhile.
    fn attend(&mut self) -> Result<()> {
        self.report_ended()?;
        let Some(inputs) = &self.inputs else {
            thread::sleep(POLL_INTERVAL);
            return Ok(());
        };

        match inputs.recv_timeout(POLL_INTERVAL) {
            Ok(Input::Line(line)) => self.lines.push_back(line),
            Ok(Input::Page(line, command)) => self.run_page_command(&line, command),
            Err(_) => {}
        }
        if let Some(writer) = &mut self.writer {
            writer.advance(&self.feed, self.cluster.network());
        }
        self.update_feed()
    }

    /// Uses the client on another thread, and attends to the page until that is done.
    fn with_client<T: Send>(&mut self, work: impl FnOnce(Client) -> Result<T> + Send) -> Result<T> {
        let client = self.client();
        thread::scope(|scope| {
            let worker = scope.spawn(|| work(client));
            while !worker.is_finished() {
                self.attend()?;
            }
            worker.join().expect("the client does not panic")
        })
    }

    /// Tells the page the state of the processes.
    pub(super) fn update_feed(&mut self) -> Result<()> {
        let isolated = self.cluster.network().isolated();
        let mut nodes = BTreeMap::new();
        for id in self.cluster.ids() {
            let process = Process {
                address: self.cluster.endpoint(id),
                state: self.cluster.node(id)?.state(),
                isolated: isolated.contains(&id),
            };
            nodes.insert(id, process);
        }

        self.feed.set_processes(nodes);
        Ok(())
    }

    /// Runs the commands of a script, up to the first one that fails.
    pub(super) fn run_script(&mut self, name: &str, script: &str) -> Result<()> {
        for (number, line) in script.lines().enumerate() {
            if self.is_interrupted() {
                bail!("{name}:{}: interrupted before this line", number + 1);
            }

            self.report_ended()?;
            let outcome = self.execute(line);
            if outcome.with_context(|| format!("{name}:{}: `{}`", number + 1, line.trim()))?
                == Next::Stop
            {
                break;
            }
        }
        Ok(())
    }

    /// Stops all nodes gracefully. A second Ctrl-C kills them. Returns the nodes that had to be
    /// killed.
    pub(super) fn stop(&mut self, within: Duration) -> Result<Vec<u8>> {
        self.writer = None;
        self.interrupted.store(false, Ordering::Relaxed);
        let hurry = Arc::clone(&self.interrupted);
        self.cluster
            .stop_all(within, || hurry.load(Ordering::Relaxed))
    }

    fn report_ended(&mut self) -> Result<()> {
        for (id, status) in self.cluster.reap_exited()? {
            let message = self.cluster.node(id)?.journal.last_line();
            print_event(&format!(
                "n{id} ended by itself ({status}): {}; see {}; `start {id}` starts it again",
                message.as_deref().unwrap_or("it printed nothing"),
                short_path(&self.cluster.log_file(id))
            ));
        }
        Ok(())
    }

    fn execute(&mut self, line: &str) -> Result<Next> {
        let Some(command) = command::parse(line)? else {
            return Ok(Next::Continue);
        };

        let outcome = match command {
            Command::Status => self.status(),
            Command::Kill(which) => {
                self.for_each_node(which, "killed", |all, id| all.node(id)?.kill())
            }
            Command::Start(which) => self.for_each_node(which, "started", LocalCluster::start),
            Command::Pause(which) => {
                self.for_each_node(which, "paused", |all, id| all.node(id)?.pause())
            }
            Command::Resume(which) => {
                self.for_each_node(which, "resumed", |all, id| all.node(id)?.resume())
            }
            Command::Isolate(which) => self.for_each_node(which, "isolated", LocalCluster::isolate),
            Command::Heal(None) => {
                self.heal();
                Ok(())
            }
            Command::Heal(Some(which)) => self.for_each_node(which, "healed", |all, id| {
                // `reconnect` accepts any id, so check that the node exists.
                all.node(id)?;
                all.network().reconnect(id);
                Ok(())
            }),
            Command::Add => self.add(),
            Command::Remove(which) => self.remove(which),
            Command::Transfer(which) => {
                let id = self.resolve_node(which)?;
                self.run_cli(0, &["leader", "move", &id.to_string()])
            }
            Command::WaitLeader => self.wait_leader(),
            Command::Cli {
                expected,
                arguments,
            } => self.run_cli(
                expected,
                &Vec::from_iter(arguments.iter().map(String::as_str)),
            ),
            Command::Help => {
                print_line(command::HELP);
                Ok(())
            }
            Command::Quit => return Ok(Next::Stop),
        };
        outcome.map(|()| Next::Continue)
    }

    /// Reconnects all nodes.
    fn heal(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.cancel_isolations(self.cluster.network());
        }
        self.cluster.network().heal();
        print_line("healed");
    }

    /// Starts a node, and adds it to the cluster.
    fn add(&mut self) -> Result<()> {
        let id = self.cluster.add()?;
        let address = self.cluster.endpoint(id);
        print_event(&format!("n{id} starts at {address} and joins the cluster"));

        // The leader asks the new node for its identity. So wait until the node listens.
        let timeout = self.client_timeout;
        wait_for("the new node to listen", timeout, || {
            let port = address.parse::<std::net::SocketAddr>()?;
            Ok(std::net::TcpStream::connect_timeout(&port, timeout).map(drop)?)
        })?;

        self.run_cli(0, &["member", "add", &id.to_string(), &address, "--voter"])
    }

    /// Removes a node from the cluster, and stops it.
    fn remove(&mut self, which: NodeSelector) -> Result<()> {
        let id = self.resolve_node(which)?;
        self.cluster.node(id)?;

        self.run_cli(0, &["member", "remove", &id.to_string()])?;
        self.cluster.remove(id)?;
        print_line(&format!("removed n{id}"));
        Ok(())
    }

    /// Resolves `which` to a single node.
    fn resolve_node(&mut self, which: NodeSelector) -> Result<u8> {
        match which {
            NodeSelector::Node(id) => Ok(id),
            NodeSelector::Leader => self.with_client(|client| client.leader()),
            NodeSelector::All => bail!("one node at a time"),
        }
    }

    /// Runs an action for each selected node. With `all`, skips nodes for which it is not possible.
    fn for_each_node(
        &mut self,
        which: NodeSelector,
        done: &str,
        mut what: impl FnMut(&mut LocalCluster, u8) -> Result<()>,
    ) -> Result<()> {
        let ids = match which {
            NodeSelector::Node(_) | NodeSelector::Leader => vec![self.resolve_node(which)?],
            NodeSelector::All => self.cluster.ids(),
        };

        let mut last_error = None;
        let mut names = Vec::new();
        for id in ids {
            match what(&mut self.cluster, id) {
                Ok(()) => names.push(format!("n{id}")),
                Err(error) => last_error = Some(error.context(format!("n{id}"))),
            }
        }

        match last_error {
            // Fail only if no node was affected. For example, `start all` skips the nodes that
            // already run.
            Some(error) if names.is_empty() => Err(error),
            _ => {
                print_line(&format!("{done} {}", names.join(", ")));
                Ok(())
            }
        }
    }

    /// Starts `wait leader`. On a terminal, other commands still run, because the cluster may need
    /// one of them to elect a leader. A script or a pipe waits.
    fn wait_leader(&mut self) -> Result<()> {
        ensure!(
            self.pending_leader.is_none(),
            "already waiting for a leader"
        );

        let within = LEADER_TIMEOUT.as_secs();
        let outcome = seek_leader(self.client());
        if self.takes_commands_meanwhile {
            print_event(&format!(
                "waiting for a leader, up to {within} s; you can still enter commands"
            ));
            self.pending_leader = Some(outcome);
            return Ok(());
        }

        print_event(&format!("waiting for a leader, up to {within} s"));
        loop {
            match outcome.try_recv() {
                Ok(outcome) => return print_leader(outcome),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => {
                    bail!("internal error: the search for a leader stopped")
                }
            }

            if self.is_interrupted() {
                bail!("interrupted");
            }
            self.attend()?;
        }
    }

    /// Prints the result of `wait leader`, if there is one.
    fn report_leader(&mut self) {
        let Some(waiting) = &self.pending_leader else {
            return;
        };

        let outcome = match waiting.try_recv() {
            Ok(outcome) => outcome,
            Err(TryRecvError::Empty) => return,
            Err(TryRecvError::Disconnected) => {
                Err(anyhow!("internal error: the search for a leader stopped"))
            }
        };

        self.pending_leader = None;
        if let Err(error) = print_leader(outcome) {
            print_event(&format!("error: {error:#}"));
        }
    }

    /// Runs `raft-cli` until it ends, or hangs.
    fn cli_output(&mut self, arguments: &[&str]) -> Result<CliOutput> {
        self.with_client(|client| client.run(arguments))
    }

    /// Runs `raft-cli`, prints its output, and checks its exit status.
    fn run_cli(&mut self, expected: i32, arguments: &[&str]) -> Result<()> {
        let output = self.cli_output(arguments)?;

        for line in output.stdout.lines() {
            print_line(line);
        }
        for line in output.stderr.lines() {
            print_event(line);
        }

        let status = output
            .status
            .ok_or_else(|| anyhow!("a signal ended raft-cli"))?;
        ensure!(
            status == expected,
            "raft-cli ended with status {status}, not {expected}"
        );
        Ok(())
    }

    /// Prints the state of the processes and members.
    fn status(&mut self) -> Result<()> {
        let isolated = self.cluster.network().isolated();
        for id in self.cluster.ids() {
            let endpoint = self.cluster.endpoint(id);
            let node = self.cluster.node(id)?;
            let doing = match (node.state(), node.pid()) {
                (NodeState::Running, Some(pid)) => format!("running as process {pid}"),
                (NodeState::Paused, Some(pid)) => format!("paused, process {pid}"),
                _ => "down".to_owned(),
            };
            let cut = if isolated.contains(&id) {
                ", isolated"
            } else {
                ""
            };
            print_line(&format!("n{id}  {endpoint}  {doing}{cut}"));
        }

        let output = self.cli_output(&["status"])?;
        print_line(output.stdout.trim_end());
        if !output.stderr.is_empty() {
            print_event(output.stderr.trim_end());
        }
        Ok(())
    }
}

/// Starts a thread that waits for a leader that acknowledges a write.
fn seek_leader(client: Client) -> Receiver<Result<u8>> {
    let (sender, found) = mpsc::channel();

    thread::spawn(move || {
        let what = "a leader that acknowledges a write";
        let outcome = wait_for(what, LEADER_TIMEOUT, || {
            client.acknowledged_write()?;
            client.leader()
        });
        // Sending fails if the session has ended.
        let _ = sender.send(outcome);
    });
    found
}

fn print_leader(outcome: Result<u8>) -> Result<()> {
    print_line(&format!("n{} leads", outcome?));
    Ok(())
}
