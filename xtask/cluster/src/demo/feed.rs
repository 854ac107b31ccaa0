//! The feed of the demo's web page: the state of each node, numbered events, and the newest log
//! entries.
//!
//! `GET /feed?after=N` responds as soon as there is an event after number N, and after 100 ms at
//! the latest:
//!
//! ```json
//! {
//!   "last": 812,
//!   "slow_ms": 0,
//!   "nodes": [
//!     {"id": 1, "state": "running", "isolated": false, "address": "127.0.0.1:7101",
//!      "status": {"role": "leader"}, "status_at": 1734681600200}
//!   ],
//!   "events": [
//!     {"n": 811, "at": 1734681600000, "message": 7, "from": 1, "to": 2, "term": 3,
//!      "granted": null, "count": 4, "lost": false},
//!     {"n": 812, "at": 1734681600250, "write": "asked", "key": "a", "value": "1", "error": null}
//!   ],
//!   "entries": [
//!     {"index": 9, "term": 3, "text": "put \"b\"", "label": "b", "deletes": false,
//!      "at": 1734681600100}
//!   ]
//! }
//! ```
//!
//! `state` is `running`, `paused` or `stopped`. `status` is the last `/status.json` of that node,
//! or null. `at` and `status_at` are in milliseconds since 1970. An event has one of these fields:
//!
//! - `message`: Messages between two nodes. The number is from
//!   `raft-kv/node/replica/src/wire_format.rs`. `granted` is for responses to a candidate.
//! - `leads`: The node with this number sent its first message as the leader of `term`.
//! - `node`: The process or the network of this node changed. `did` is `started`, `resumed`,
//!   `paused`, `stopped`, `isolated` or `reconnected`.
//! - `write`: A client `asked` for a write. Later it is `done`, or `failed` with an `error`.
//! - `error`: A command failed.
//!
//! `entries` has the log entries that became known after number N, committed or not. `label` is
//! null for the bookkeeping of leaders and clients. `at` is null unless the entry is news for the
//! list of events.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::entries::Entries;
use super::{print_event, print_line};
use crate::local::{ABSENT_KEY, Client, ELECTION_MESSAGES, MessageReport, NodeState, Shell};

/// How many events are kept for a page that is opened later.
const EVENTS_MAX: usize = 1000;
/// Messages that only a leader sends: new entries, heartbeats and snapshots.
const LEADER_MESSAGES: [u8; 3] = [5, 7, 9];
/// How long the feed waits for an event. The timers of the nodes change without one.
const EVENT_TIMEOUT: Duration = Duration::from_millis(100);
/// How often to ask each node for its status while a page is open.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a page counts as open after its last request.
const PAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to respond to an HTTP request. For its status page it asks all others,
/// which takes up to a second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the client tries a write before the next attempt. If this process is killed, the client
/// continues for this time.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a node's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) state: NodeState,
    pub(super) isolated: bool,
    pub(super) address: String,
}

pub(super) struct Feed {
    state: Mutex<State>,
    changed: Condvar,
    /// How long a message takes with `--slow`.
    slow: Option<Duration>,
}

#[derive(Default)]
struct State {
    last: u64,
    events: VecDeque<(u64, Value)>,
    entries: Entries,
    /// Whether the cluster has started. Entries before that may be from an earlier run.
    is_ready: bool,
    nodes: BTreeMap<u8, Process>,
    /// The last status of each node, and its time.
    statuses: BTreeMap<u8, (u64, Value)>,
    read_at: Option<Instant>,
}

impl Feed {
    pub(super) fn new(slow: Option<Duration>) -> Arc<Feed> {
        Arc::new(Feed {
            state: Mutex::default(),
            changed: Condvar::new(),
            slow,
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds an event, which is a JSON object.
    pub(super) fn add(&self, mut event: Value) {
        let mut state = self.lock();
        state.last += 1;
        let number = state.last;
        if let Some(event) = event.as_object_mut() {
            event.insert("n".into(), number.into());
            event.insert("at".into(), now_ms().into());
        }

        state.events.push_back((number, event));
        if state.events.len() > EVENTS_MAX {
            // When there are too many events, remove heartbeats and `AppendEntries` first. So the
            // page can still show all elections and commands.
            let is_traffic = |event: &Value| {
                let message = event.get("message").and_then(Value::as_u64);
                message.is_some_and(|number| !ELECTION_MESSAGES.map(u64::from).contains(&number))
            };
            let oldest = state.events.iter().position(|(_, event)| is_traffic(event));
            state.events.remove(oldest.unwrap_or(0));
        }

        drop(state);
        self.changed.notify_all();
    }

    /// Adds the messages that the forwarder reports, until the forwarder is dropped.
    pub(super) fn follow_messages(self: &Arc<Feed>, reports: Receiver<MessageReport>) {
        let feed = Arc::clone(self);
        thread::spawn(move || {
            let mut last_term = 0;
            for passed in reports {
                let message = passed.message;
                if LEADER_MESSAGES.contains(&message.number) && message.term > last_term {
                    last_term = message.term;
                    feed.add(json!({"leads": passed.from, "term": last_term}));
                }

                feed.add(json!({
                    "message": message.number, "from": passed.from, "to": passed.to, "term": message.term,
                    "granted": message.granted, "count": passed.count, "lost": passed.lost,
                }));
            }
        });
    }

    /// Adds the log entries that the nodes print, until the cluster is dropped.
    pub(super) fn follow_entries(self: &Arc<Feed>, lines: Receiver<String>) {
        let feed = Arc::clone(self);
        thread::spawn(move || {
            for line in lines {
                // The last line of a killed node may be incomplete.
                let Ok(line) = serde_json::from_str(&line) else {
                    continue;
                };

                let mut state = feed.lock();
                state.last += 1;
                let number = state.last;
                let at = state.is_ready.then(now_ms);
                state.entries.add(&line, number, at);
            }
        });
    }

    /// Treats all further log entries as news.
    pub(super) fn set_ready(&self) {
        self.lock().is_ready = true;
    }

    /// Starts a thread that writes the keys and values that it receives, one at a time.
    ///
    /// All writes use one session, so each of them adds one entry to the log.
    pub(super) fn start_writer(self: &Arc<Feed>, client: &Client) -> Sender<(String, String)> {
        let (sender, writes) = mpsc::channel::<(String, String)>();
        let feed = Arc::clone(self);
        let client = client.with_timeout(WRITE_TIMEOUT);

        thread::spawn(move || {
            let mut shell = None;
            // The first write also adds an entry for the session, so write before the page does. If
            // this fails, the page's first write adds it.
            let _ = run_in_shell(&client, &mut shell, &format!("delete {ABSENT_KEY}"));

            for (key, value) in writes {
                let report = |write: &str, error: Option<&str>| {
                    feed.add(json!({"write": write, "key": key, "value": value, "error": error}));
                };
                match run_in_shell(&client, &mut shell, &format!("put {key} {value}")) {
                    Ok(()) => {
                        print_line(&format!("wrote {key} = {value}"));
                        report("done", None);
                    }
                    Err(error) => {
                        print_event(&format!("error: cannot write {key} = {value}: {error:#}"));
                        report("failed", Some(&format!("{error:#}")));
                    }
                }
            }
        });
        sender
    }

    /// Updates the state of the processes. Starts to ask new nodes for their status.
    pub(super) fn set_nodes(self: &Arc<Feed>, nodes: BTreeMap<u8, Process>) {
        let before = std::mem::replace(&mut self.lock().nodes, nodes.clone());
        for (id, node) in nodes {
            if let Some(before) = before.get(&id) {
                for did in changes(before, &node) {
                    self.add(json!({"node": id, "did": did}));
                }
                continue;
            }

            let feed = Arc::clone(self);
            // A paused node does not respond, so each node has its own thread.
            thread::spawn(move || feed.follow_status(id));
        }
    }

    /// Asks a node for its status repeatedly, while a page is open and the node runs. Ends when the
    /// node is removed.
    fn follow_status(&self, id: u8) {
        loop {
            thread::sleep(STATUS_POLL_INTERVAL);

            let state = self.lock();
            let is_open = state
                .read_at
                .is_some_and(|at| at.elapsed() < PAGE_IDLE_TIMEOUT);
            let Some(node) = state.nodes.get(&id).cloned() else {
                return;
            };
            drop(state);

            if is_open
                && node.state == NodeState::Running
                && let Ok(response) = get(&node.address, "/status.json")
                && let Ok(status) = serde_json::from_str(&response)
            {
                self.lock().statuses.insert(id, (now_ms(), status));
            }
        }
    }

    /// Fetches a page from the first node that responds. Empty if no node does.
    pub(super) fn fetch(&self, path: &str) -> String {
        let nodes = self.lock().nodes.clone();
        let mut running = nodes
            .into_values()
            .filter(|node| node.state == NodeState::Running);
        let page = running.find_map(|node| get(&node.address, path).ok());
        page.unwrap_or_default()
    }

    /// The response to `GET /feed`.
    pub(super) fn after(&self, after: u64) -> Value {
        let mut state = self.lock();
        state.read_at = Some(Instant::now());

        let (state, _) = self
            .changed
            .wait_timeout_while(state, EVENT_TIMEOUT, |state| state.last <= after)
            .unwrap_or_else(PoisonError::into_inner);

        let nodes = state.nodes.iter().map(|(id, node)| {
            let process = match node.state {
                NodeState::Running => "running",
                NodeState::Paused => "paused",
                NodeState::Down => "stopped",
            };
            let status = state.statuses.get(id);
            json!({
                "id": id, "state": process, "isolated": node.isolated, "address": node.address,
                "status": status.map(|(_, status)| status), "status_at": status.map(|(at, _)| at),
            })
        });

        let events = state.events.iter().filter(|(number, _)| *number > after);
        json!({
            "last": state.last,
            "slow_ms": self.slow.unwrap_or_default().as_millis() as u64,
            "nodes": nodes.collect::<Vec<_>>(),
            "events": events.map(|(_, event)| event).collect::<Vec<_>>(),
            "entries": state.entries.after(after),
        })
    }
}

/// Milliseconds since 1970, as in the browser.
fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis() as u64
}

/// Runs a command that may be repeated in a shell, and starts the shell if needed. Without a
/// majority, this waits until there is one.
fn run_in_shell(client: &Client, shell: &mut Option<Shell>, command: &str) -> Result<()> {
    loop {
        let mut open = match shell.take() {
            Some(open) => open,
            None => client.shell()?,
        };

        // If the shell fails, the next attempt starts a new one.
        let response = open.ask(command)?;
        *shell = Some(open);

        let Some(error) = response.get("error") else {
            return Ok(());
        };
        if !matches!(error["code"].as_str(), Some("unavailable" | "unknown")) {
            bail!("{}", error["message"].as_str().unwrap_or_default());
        }
    }
}

/// The differences between two states of a process.
fn changes(before: &Process, now: &Process) -> Vec<&'static str> {
    let process = match (before.state, now.state) {
        (before, now) if before == now => None,
        (NodeState::Paused, NodeState::Running) => Some("resumed"),
        (_, NodeState::Running) => Some("started"),
        (_, NodeState::Paused) => Some("paused"),
        (_, NodeState::Down) => Some("stopped"),
    };
    let network = match (before.isolated, now.isolated) {
        (false, true) => Some("isolated"),
        (true, false) => Some("reconnected"),
        _ => None,
    };
    process.into_iter().chain(network).collect()
}

/// Fetches a page from a node.
fn get(address: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;

    // With HTTP/1.0, the connection ends after the response.
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("no answer in HTTP")?;
    ensure!(head.split(' ').nth(1) == Some("200"), "{}", body.trim_end());
    Ok(body.to_owned())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// A running node that gives this response to one request.
    fn node_that_responds(response: &'static str) -> Process {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 1024]).unwrap();
            stream.write_all(response.as_bytes()).unwrap();
        });

        Process {
            state: NodeState::Running,
            isolated: false,
            address,
        }
    }

    #[test]
    fn status_page_comes_from_the_first_node_that_responds() {
        let feed = Feed::new(None);
        assert_eq!(feed.fetch("/"), "");

        let old = node_that_responds("HTTP/1.1 404 Not Found\r\n\r\nthere is no such page");
        let new = node_that_responds("HTTP/1.1 200 OK\r\nVary: x\r\n\r\n<main>\r\n\r\n");
        feed.set_nodes(BTreeMap::from([(1, old), (2, new)]));

        assert_eq!(feed.fetch("/"), "<main>\r\n\r\n");
    }

    #[test]
    fn full_feed_drops_heartbeats_before_election_events() {
        let feed = Feed::new(None);
        let message = |number| json!({"message": number, "from": 1, "to": 2});

        feed.add(message(3));
        feed.add(json!({"leads": 1, "term": 1}));
        (0..EVENTS_MAX).for_each(|_| feed.add(message(7)));

        let response = feed.after(0);
        let events = response["events"].as_array().unwrap();
        assert_eq!(events.len(), EVENTS_MAX);
        let numbers: Vec<&Value> = events.iter().take(3).map(|event| &event["n"]).collect();
        assert_eq!(numbers, [1, 2, 5]);
    }

    #[test]
    fn feed_reports_node_starts_stops_isolation_and_reconnection() {
        let process = |state, isolated| Process {
            state,
            isolated,
            address: String::new(),
        };
        let running = process(NodeState::Running, false);
        let stopped = process(NodeState::Down, true);

        assert!(changes(&running, &running).is_empty());
        assert_eq!(changes(&running, &stopped), ["stopped", "isolated"]);
        assert_eq!(changes(&stopped, &running), ["started", "reconnected"]);
        let paused = process(NodeState::Paused, false);
        assert_eq!(changes(&paused, &running), ["resumed"]);
    }
}
