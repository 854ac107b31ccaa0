//! Three nodes in processes of their own. Dropping the cluster kills them.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use raft_sqlite::NodeConfig;
use xtask_process::{Process, free_ports};

use crate::node::{self, ACKNOWLEDGED, Settings};

pub const IDS: [usize; 3] = [1, 2, 3];

/// The table of the clients. It has no unique key, so an insert that is applied twice shows.
const CREATE_TABLE: &str = "CREATE TABLE events (id INTEGER NOT NULL, payload BLOB NOT NULL)";

/// After this time, a cluster that does not reply counts as broken.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

pub struct Cluster {
    /// The settings for the nodes that start from now on.
    pub settings: Settings,
    /// The ids of the rows that the request `load` has inserted.
    pub acknowledged: Receiver<i64>,
    acknowledge: Sender<i64>,
    binary: PathBuf,
    dir: PathBuf,
    /// The ports, separated by commas: two for each node, because hiqlite needs two.
    ports: String,
    nodes: [Option<RunningNode>; 3],
}

struct RunningNode {
    process: Process,
    replies: Receiver<String>,
}

impl Cluster {
    /// Starts a new cluster of `binary` in `dir`, and creates the table of the clients.
    pub fn create(binary: &Path, dir: &Path, settings: Settings) -> Result<Self> {
        let mut cluster = Self::new(binary, dir, settings)?;
        cluster.start_all()?;

        let leader = cluster.leader()?;
        cluster.ask(leader, &format!("execute {CREATE_TABLE}"))?;
        Ok(cluster)
    }

    /// Creates the directories and chooses the ports, but starts no node.
    pub fn new(binary: &Path, dir: &Path, settings: Settings) -> Result<Self> {
        for id in IDS {
            fs::create_dir_all(node_dir(dir, id))?;
        }

        let ports: Vec<String> = free_ports(6)?.iter().map(u16::to_string).collect();
        let (acknowledge, acknowledged) = channel();
        Ok(Self {
            settings,
            acknowledged,
            acknowledge,
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            ports: ports.join(","),
            nodes: Default::default(),
        })
    }

    pub fn config(&self, id: usize) -> NodeConfig {
        node::config(id as u64, &self.data_dir(id), &self.ports)
    }

    /// Starts a node, and does not wait for it.
    pub fn start(&mut self, id: usize) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_file(id))?;
        let mut command = Command::new(&self.binary);
        command
            .args(["node", &id.to_string()])
            .arg(self.data_dir(id));
        command.args([&self.ports, self.settings.name()]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut process = Process::start(&mut command)?;

        let output = process.stdout.take().expect("it is a pipe");
        let (reply_sender, replies) = channel();
        let acknowledge = self.acknowledge.clone();
        thread::spawn(move || forward(output, &reply_sender, &acknowledge));

        self.nodes[id - 1] = Some(RunningNode { process, replies });
        Ok(())
    }

    /// Starts all nodes, and waits until they are ready.
    pub fn start_all(&mut self) -> Result<()> {
        for id in IDS {
            self.start(id)?;
        }
        self.ask_all("ready")
    }

    /// Sends SIGKILL to these nodes at once. Fails if one of them has ended by itself.
    pub fn kill(&mut self, ids: &[usize]) -> Result<()> {
        for &id in ids {
            let process = &mut self.running(id).process;
            if let Some(status) = process.reap()? {
                bail!("node {id} has ended by itself with {status}");
            }
            process.signal(xtask_process::Signal::KILL)?;
        }

        for id in ids {
            self.nodes[id - 1] = None;
        }
        Ok(())
    }

    /// Sends a request, and does not wait for the reply.
    pub fn send(&mut self, id: usize, request: &str) -> Result<()> {
        let input = self
            .running(id)
            .process
            .stdin
            .as_mut()
            .expect("it is a pipe");
        writeln!(input, "{request}").with_context(|| format!("node {id} has ended"))
    }

    /// Waits for the reply to the oldest pending request.
    pub fn next_reply(&mut self, id: usize) -> Result<String> {
        let reply = self.running(id).replies.recv_timeout(WAIT_TIMEOUT);
        reply.with_context(|| format!("node {id} has not answered"))
    }

    pub fn ask(&mut self, id: usize, request: &str) -> Result<String> {
        self.send(id, request)?;
        self.next_reply(id)
    }

    pub fn ask_all(&mut self, request: &str) -> Result<()> {
        IDS.into_iter()
            .try_for_each(|id| self.ask(id, request).map(drop))
    }

    /// Sends a request whose reply consists of integers, and parses them.
    pub fn ask_numbers(&mut self, id: usize, request: &str) -> Result<Vec<i64>> {
        let reply = self.ask(id, request)?;
        reply
            .split_whitespace()
            .map(|word| Ok(word.parse()?))
            .collect()
    }

    /// Waits until a node leads. All nodes must run.
    pub fn leader(&mut self) -> Result<usize> {
        let start = Instant::now();
        loop {
            for id in IDS {
                if self.ask(id, "leads")? == "true" {
                    return Ok(id);
                }
            }
            ensure!(start.elapsed() < WAIT_TIMEOUT, "no node leads");
            thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn process_id(&mut self, id: usize) -> u32 {
        self.running(id).process.id()
    }

    pub fn data_dir(&self, id: usize) -> PathBuf {
        node_dir(&self.dir, id).join("data")
    }

    /// The bytes of the blocks that a node had to fetch, for each image in all its starts.
    pub fn fetches(&self, id: usize) -> Result<Vec<u64>> {
        let log = fs::read_to_string(self.log_file(id))?;
        let bytes = |line: &str| {
            let (_, fields) = line.split_once("fetching the database of another member")?;
            fields
                .split(' ')
                .find_map(|field| field.strip_prefix("bytes="))?
                .parse()
                .ok()
        };
        Ok(log.lines().filter_map(bytes).collect())
    }

    fn log_file(&self, id: usize) -> PathBuf {
        self.dir.join(format!("{id}.log"))
    }

    fn running(&mut self, id: usize) -> &mut RunningNode {
        self.nodes[id - 1].as_mut().expect("the node was started")
    }
}

/// The parent of the data directory of a node, where a disk may be mounted.
pub fn node_dir(dir: &Path, id: usize) -> PathBuf {
    dir.join(id.to_string())
}

/// Separates the acknowledgements in the output of a node from its replies.
fn forward(output: ChildStdout, reply_sender: &Sender<String>, acknowledge: &Sender<i64>) {
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        // Sending fails only if nobody is interested any longer.
        if let Some(id) = line.strip_prefix(ACKNOWLEDGED) {
            let _ = acknowledge.send(id.parse().expect("a node writes whole lines"));
        } else {
            let _ = reply_sender.send(line);
        }
    }
}
