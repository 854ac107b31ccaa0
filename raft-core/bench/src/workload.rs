//! The workload for both sides: the commands, a state machine that checks them, and a cluster in
//! one thread.

use std::hint::black_box;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

/// The size of a command.
pub const COMMAND_BYTES: usize = 256;
/// The size of the largest batch.
pub const BATCH_MAX: usize = 1024;
/// The most bytes of entries in one message or one apply job.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The most `AppendEntries` in flight to a follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// The most bytes of uncommitted proposals.
pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;
/// The number of entries that a compaction keeps. The log is compacted when it has twice as many.
pub const KEPT_ENTRIES: u64 = 4096;
/// The shortest election timeout, in ticks.
pub const ELECTION_TICKS: u32 = 100;
/// The heartbeat interval, in ticks.
pub const HEARTBEAT_TICKS: u32 = 10;
/// The number of batches between two ticks.
const BATCHES_PER_TICK: u32 = 64;
/// The most ticks until a cluster has a leader, and all followers are up to date.
const TIMEOUT_TICKS: u32 = 10_000;

/// Commands that are created in advance. Each starts with its number, and is used again after
/// [`Commands::DISTINCT_COMMANDS`] others. Proposing one neither copies nor allocates, so only the
/// protocol is measured.
#[derive(Clone)]
pub struct Commands {
    prepared: Vec<Bytes>,
    next: usize,
}

impl Commands {
    const DISTINCT_COMMANDS: usize = 2 * BATCH_MAX;

    pub fn new() -> Commands {
        let command = |number: usize| {
            let mut bytes = vec![0x5a; COMMAND_BYTES];
            bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
            Bytes::from(bytes)
        };
        Commands {
            prepared: (0..Self::DISTINCT_COMMANDS).map(command).collect(),
            next: 0,
        }
    }

    /// Returns the next `count` commands.
    fn take(&mut self, count: usize) -> impl ExactSizeIterator<Item = Bytes> {
        let first = self.next;
        self.next = (first + count) % Self::DISTINCT_COMMANDS;
        (0..count).map(move |nth| self.prepared[(first + nth) % Self::DISTINCT_COMMANDS].clone())
    }
}

/// A state machine that checks that each command arrives once and in order.
#[derive(Clone, Copy, Default)]
pub struct Applied {
    pub commands: u64,
    pub index: u64,
}

impl Applied {
    /// Applies the entry at `index`. `command` is empty if the entry has none.
    #[inline]
    pub fn apply(&mut self, index: u64, command: &[u8]) {
        assert_eq!(index, self.index + 1, "an entry is applied out of order");
        self.index = index;
        if let Some((number, rest)) = command.split_first_chunk::<8>() {
            let expected = self.commands % Commands::DISTINCT_COMMANDS as u64;
            assert_eq!(u64::from_le_bytes(*number), expected, "another command");
            black_box(rest);
            self.commands += 1;
        }
    }
}

/// A node of either side, with its driver.
pub trait Node: Sized {
    type Message;

    /// Creates a new cluster without a leader. The nodes are numbered from 1.
    fn bootstrap_cluster(nodes: u64) -> Result<Vec<Self>>;
    fn tick(&mut self);
    fn is_leader(&self) -> bool;
    fn propose(&mut self, commands: impl ExactSizeIterator<Item = Bytes>) -> Result<()>;
    fn receive(&mut self, message: Self::Message) -> Result<()>;
    /// Runs all pending effects of the node: sends, persists and applies.
    fn run_effects(&mut self, send: impl FnMut(u64, Self::Message)) -> Result<()>;
    fn applied(&self) -> Applied;
}

/// Nodes in one thread. No message between them is lost.
pub struct Cluster<N: Node> {
    nodes: Vec<N>,
    inboxes: Vec<Vec<N::Message>>,
    commands: Commands,
    leader: usize,
    batches: u32,
}

impl<N: Node> Cluster<N> {
    /// Creates a cluster that has a leader and is idle.
    pub fn new(nodes: u64, commands: &Commands) -> Result<Cluster<N>> {
        let nodes = N::bootstrap_cluster(nodes)?;
        let mut cluster = Cluster {
            inboxes: nodes.iter().map(|_| Vec::new()).collect(),
            nodes,
            commands: commands.clone(),
            leader: 0,
            batches: 0,
        };
        for _ in 0..TIMEOUT_TICKS {
            cluster.tick()?;
            if let Some(leader) = cluster.nodes.iter().position(N::is_leader) {
                cluster.leader = leader;
                cluster.wait_until_applied()?;
                return Ok(cluster);
            }
        }
        anyhow::bail!("no node was elected in {TIMEOUT_TICKS} ticks");
    }

    /// Proposes one batch, and waits until the leader has applied it.
    pub fn commit_batch(&mut self, count: usize) -> Result<()> {
        self.batches += 1;
        if self.batches.is_multiple_of(BATCHES_PER_TICK) {
            self.tick()?;
        }
        let leader = &mut self.nodes[self.leader];
        let wanted = leader.applied().commands + count as u64;
        leader.propose(self.commands.take(count))?;
        self.run_effects(self.leader)?;
        self.deliver()?;
        let applied = self.nodes[self.leader].applied().commands;
        ensure!(
            applied == wanted,
            "{applied} of {wanted} commands are applied"
        );
        Ok(())
    }

    /// Lets a tick pass on every node, and delivers all messages.
    fn tick(&mut self) -> Result<()> {
        for position in 0..self.nodes.len() {
            self.nodes[position].tick();
            self.run_effects(position)?;
        }
        self.deliver()
    }

    /// Waits until every node has applied everything, and checks that the leader is still the same.
    pub fn wait_until_applied(&mut self) -> Result<Applied> {
        for _ in 0..TIMEOUT_TICKS {
            let leader = self.nodes[self.leader].applied();
            let is_caught_up = |node: &N| {
                let own = node.applied();
                (own.index, own.commands) == (leader.index, leader.commands)
            };
            if leader.index > 0 && self.nodes.iter().all(is_caught_up) {
                ensure!(
                    self.nodes[self.leader].is_leader(),
                    "the leader was deposed"
                );
                return Ok(leader);
            }
            self.tick()?;
        }
        anyhow::bail!("the followers did not catch up in {TIMEOUT_TICKS} ticks")
    }

    fn run_effects(&mut self, position: usize) -> Result<()> {
        let inboxes = &mut self.inboxes;
        self.nodes[position].run_effects(|to, message| {
            if let Some(inbox) = inboxes.get_mut(to as usize - 1) {
                inbox.push(message);
            }
        })
    }

    /// Delivers messages until there are none. Each node first receives all of its messages, and
    /// then handles the effects.
    fn deliver(&mut self) -> Result<()> {
        let mut position = 0;
        let mut empty = 0;
        while empty < self.nodes.len() {
            if self.inboxes[position].is_empty() {
                empty += 1;
            } else {
                empty = 0;
                let mut inbox = std::mem::take(&mut self.inboxes[position]);
                for message in inbox.drain(..) {
                    self.nodes[position]
                        .receive(message)
                        .context("a message was refused")?;
                }
                // Reuses the buffer. No node sends messages to itself.
                self.inboxes[position] = inbox;
                self.run_effects(position)?;
            }
            position = (position + 1) % self.nodes.len();
        }
        Ok(())
    }
}
