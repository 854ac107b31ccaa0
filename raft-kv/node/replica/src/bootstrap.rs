//! Bootstraps a cluster: nodes with new data directories agree on the first membership.
//!
//! This is a synchronous state machine. Its inputs are messages and ticks, and its outputs are
//! messages and a verdict.
//!
//! A node starts the cluster only when *every* initial member, itself included, has told it that it
//! knows the same incarnation of each of them. Such a message is the sender's *promise*.
//!
//! So two different first memberships of the same node ids never both commit entries, even if data
//! directories are wiped and nodes restart with their old flags at any moment. The only exception
//! is that *all* nodes of a majority that committed an entry are wiped. The proof:
//!
//! - A data directory belongs to at most one cluster, durably. It gives no promise after it has
//!   joined one.
//! - Suppose that both memberships have committed an entry. Each needed a majority of the same node
//!   ids, so some node is in both majorities. No data directory is in both, so this node was wiped
//!   in between. The later membership names its new incarnation.
//! - The later membership needs a promise of every node. It names the new incarnations, so it was
//!   given after these wipes. Let L be the leader that committed the entry of the earlier cluster.
//!   If L was not wiped, the wiped node had acknowledged L before its wipe. If L was wiped, some
//!   other node of its majority was not, and had acknowledged L before L was wiped. So L or that
//!   node belonged to the earlier cluster before the wipe, and could not give a promise after it.
//!
//! Promises need not be durable: a node that forgets one has not joined yet, and the proof uses
//! nothing else. The proof also holds if messages are lost or reordered.
//!
//! The proof does not cover members that were added later. A wiped node whose initial members do
//! not include them could bootstrap a second cluster. So it [waits](Bootstrap::delay_start) first.
//! Meanwhile, members of the existing cluster connect and report that this node is one of them. A
//! node that only its own machine can reach does not wait.
//!
//! A node may learn that the cluster exists without it: a member responds to its hello, or refuses
//! its connection. Then it gives no more promises, and waits to be added.
//!
//! The first membership of a restored cluster also has the [time](with_formation_time) at which it
//! forms, from which its revisions and fencing tokens count. Each node would find another time, so
//! only the node with the lowest id starts such a cluster. It announces the membership once that is
//! durable, and the others start from its announcement.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use raft_core::{ClusterId, Incarnation, MemberId, Membership, NodeId};
use raft_node_machine::cluster_creation_time::with_formation_time;
use raft_node_machine::wire::{RestoredState, cluster_id};
use raft_node_protocol::{Problem, ProblemKind};

use crate::unstarted_members::UNSTARTED;

pub use crate::wire::{BootstrapMessage, Formed, Hello};

/// A node counts as silent after it has missed this number of hellos.
const HELLOS_MISSED_MAX: u32 = 10;

/// Addresses of nodes, as `host:port`.
pub type NodeAddresses = BTreeMap<NodeId, String>;

/// The next step of a node that is bootstrapping a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Continue to wait.
    Wait,
    /// Start the cluster with this first membership.
    Bootstrap(Membership),
    /// Give up the bootstrap, because the cluster exists. Join it as soon as it has added this
    /// node.
    Join,
}

/// Why a node cannot bootstrap. Each of these errors needs action by an operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The cluster knows this node's id with a different incarnation (the identity of a data
    /// directory), so the original directory was lost or replaced.
    #[error(
        "node {} belongs to cluster {cluster} with incarnation {:x}, but this data directory has incarnation {:x}: the original \
         directory was lost or replaced, and a new one cannot vote under the old identity. Use the original directory. If it is \
         lost, start this node without the list of initial members so that it joins, and add it again",
        .member.node, .member.incarnation.0, .here.0
    )]
    OtherIncarnation {
        /// The existing cluster.
        cluster: ClusterId,
        /// This node's id, with the incarnation that the cluster knows.
        member: MemberId,
        /// The incarnation of this node's data directory.
        here: Incarnation,
    },
    /// The data directory was restored for a new cluster, but a cluster already runs at one of the
    /// addresses in the list of initial members.
    #[error(
        "this data directory was restored for a new cluster, but cluster {cluster} already runs at the address of an initial member, or connects \
         to this node. If that is the old cluster, stop all its nodes and their copies first, or use other addresses. If it is the new cluster, start node {node} in an empty \
         directory so that it joins, and add it"
    )]
    AnotherRuns {
        /// The existing cluster.
        cluster: ClusterId,
        /// The id of this node.
        node: NodeId,
    },
}

/// Why a list of initial members is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InitialMembersError {
    /// The list does not contain this node.
    #[error("`cluster` does not list this node ({0}); add it, correct `id`, or set `join`")]
    WithoutSelf(NodeId),
    /// Two nodes have the same address.
    #[error("`cluster` lists nodes {0} and {1} at the same address {2}; correct one of them")]
    SameAddress(NodeId, NodeId, String),
    /// The nodes do not make a valid membership.
    #[error("`cluster` is not a valid list of members: {0}")]
    Membership(raft_core::MembershipError),
}

impl From<raft_core::MembershipError> for InitialMembersError {
    fn from(error: raft_core::MembershipError) -> Self {
        Self::Membership(error)
    }
}

/// Checks that a list of initial members contains `node` and makes a valid membership.
///
/// # Errors
/// The first problem, see [`InitialMembersError`].
pub fn check_initial_members(
    initial_members: &NodeAddresses,
    node: NodeId,
) -> Result<(), InitialMembersError> {
    if !initial_members.contains_key(&node) {
        return Err(InitialMembersError::WithoutSelf(node));
    }

    let mut node_by_address = BTreeMap::new();
    for (&node, address) in initial_members {
        // Only one node can listen at an address, so the other node would never be reached.
        if let Some(other) = node_by_address.insert(address, node) {
            return Err(InitialMembersError::SameAddress(
                other,
                node,
                address.clone(),
            ));
        }
    }

    // Validate the membership with dummy incarnations, because its validity does not depend on
    // them.
    first_membership(initial_members, |_| Some(Incarnation::ZERO))
        .map(drop)
        .map_err(InitialMembersError::Membership)
}

/// The membership of the initial members whose incarnation is known.
fn first_membership(
    initial_members: &NodeAddresses,
    incarnation: impl Fn(NodeId) -> Option<Incarnation>,
) -> Result<Membership, raft_core::MembershipError> {
    Membership::of_voters(initial_members.iter().filter_map(|(&node, address)| {
        let member = MemberId {
            node,
            incarnation: incarnation(node)?,
        };
        Some((member, Bytes::from(address.clone())))
    }))
}

/// The last bootstrap message ([`Hello`]) that another initial member has sent.
#[derive(Clone, Debug)]
struct LastHello {
    incarnation: Incarnation,
    known_incarnations: BTreeMap<NodeId, Incarnation>,
    clock_micros: Option<u64>,
    silent_ticks: u32,
}

/// Another initial member was started with a different list or restored state.
#[derive(Clone, Debug)]
struct ConfigMismatch {
    /// The difference, and how to resolve it.
    problem: Problem,
    silent_ticks: u32,
}

/// The state of a node that has not joined a cluster yet.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    me: MemberId,
    initial_members: NodeAddresses,
    restored: Option<RestoredState>,
    /// This node's wall clock in microseconds since 1970, or 0 if it is not set.
    clock_micros: u64,
    hellos: BTreeMap<NodeId, LastHello>,
    mismatches: BTreeMap<NodeId, ConfigMismatch>,
    hello_interval_ticks: u32,
    /// Ticks until the next hello; 0 if it is due.
    ticks_until_hello: u32,
    /// The remaining ticks before this node may start the cluster.
    start_delay_ticks: u32,
}

impl Bootstrap {
    /// Creates the state of node `me`, which is one of `initial_members`. The cluster starts with
    /// the state `restored`, or with an empty one.
    ///
    /// # Errors
    /// The errors of [`check_initial_members`].
    pub fn new(
        me: MemberId,
        initial_members: NodeAddresses,
        restored: Option<RestoredState>,
        hello_interval_ticks: u32,
    ) -> Result<Self, InitialMembersError> {
        check_initial_members(&initial_members, me.node)?;
        Ok(Self {
            me,
            initial_members,
            restored,
            clock_micros: 0,
            hellos: BTreeMap::new(),
            mismatches: BTreeMap::new(),
            // Use at least one tick, or a hello would always be due.
            hello_interval_ticks: hello_interval_ticks.max(1),
            ticks_until_hello: 0,
            start_delay_ticks: 0,
        })
    }

    /// The restored state that the cluster starts with. None for an empty state.
    #[must_use]
    pub fn restored(&self) -> Option<RestoredState> {
        self.restored
    }

    /// The initial members, including this node.
    #[must_use]
    pub fn initial_members(&self) -> &NodeAddresses {
        &self.initial_members
    }

    /// Delays the start of the cluster. Meanwhile, an existing cluster may report that this node is
    /// a member.
    pub fn delay_start(&mut self, ticks: u32) {
        self.start_delay_ticks = self.start_delay_ticks.max(ticks);
    }

    /// Sets this node's wall clock, in microseconds since 1970.
    pub fn set_clock(&mut self, micros: u64) {
        self.clock_micros = micros;
    }

    /// Advances the hello timer and the start delay, and expires the mismatches of silent nodes.
    pub fn tick(&mut self, elapsed_ticks: u32) {
        self.start_delay_ticks = self.start_delay_ticks.saturating_sub(elapsed_ticks);
        self.ticks_until_hello = self.ticks_until_hello.saturating_sub(elapsed_ticks);
        for last in self.hellos.values_mut() {
            last.silent_ticks = last.silent_ticks.saturating_add(elapsed_ticks);
        }

        // Forget the differences of a node that is silent: it may have been restarted with other
        // flags.
        let timeout = self.silence_timeout_ticks();
        self.mismatches.retain(|_, mismatch| {
            mismatch.silent_ticks = mismatch.silent_ticks.saturating_add(elapsed_ticks);
            mismatch.silent_ticks < timeout
        });
    }

    fn silence_timeout_ticks(&self) -> u32 {
        self.hello_interval_ticks.saturating_mul(HELLOS_MISSED_MAX)
    }

    /// Ticks until the next hello is due.
    #[must_use]
    pub fn ticks_until_deadline(&self) -> u32 {
        self.ticks_until_hello
    }

    /// Returns the hello for all other initial members if it is due.
    #[must_use]
    pub fn next_hello(&mut self) -> Option<Hello> {
        if self.ticks_until_hello > 0 {
            return None;
        }

        self.ticks_until_hello = self.hello_interval_ticks;
        Some(Hello {
            from: self.me,
            initial_members: self.initial_members.clone(),
            restored: self.restored,
            clock_micros: self.restored.map(|_| self.clock_micros),
            known_incarnations: self.known_incarnations(),
        })
    }

    /// Processes a hello. The caller has checked that it comes from the node that it names.
    pub fn on_hello(&mut self, hello: Hello) {
        let node = hello.from.node;
        if node == self.me.node {
            return;
        }

        // Only nodes that agree on the list and the restored state may start a cluster together.
        let Some(differences) = self.describe_mismatch(&hello) else {
            self.mismatches.remove(&node);
            let before = self.known_incarnations();
            let last = LastHello {
                incarnation: hello.from.incarnation,
                known_incarnations: hello.known_incarnations,
                clock_micros: hello.clock_micros,
                silent_ticks: 0,
            };
            let has_news = self
                .hellos
                .get(&node)
                .is_none_or(|old| old.known_incarnations != last.known_incarnations);

            self.hellos.insert(node, last);
            // Respond to new information at once, so that a bootstrap takes round trips and not
            // hello intervals. Other hellos get no response, or two nodes would keep each other
            // busy.
            if has_news || self.known_incarnations() != before {
                self.ticks_until_hello = 0;
            }
            return;
        };

        // Forget the node's last hello. While the configurations differ, this node must not confirm
        // the node's incarnation to others.
        self.hellos.remove(&node);
        let mismatch = ConfigMismatch {
            problem: differences,
            silent_ticks: 0,
        };
        // The difference is new. Send a hello at once, so that the other node reports it too.
        if self.mismatches.insert(node, mismatch).is_none() {
            self.ticks_until_hello = 0;
        }
    }

    /// Processes the response of a node whose cluster already exists.
    ///
    /// # Errors
    /// The node cannot start, see [`BootstrapError`].
    pub fn on_existing_cluster(&self, formed: &Formed) -> Result<Verdict, BootstrapError> {
        // Ignore a message whose cluster id is not the hash of its first membership.
        if cluster_id(&formed.initial_membership) != formed.cluster {
            return Ok(Verdict::Wait);
        }

        let MemberId {
            node,
            incarnation: here,
        } = self.me;
        let contains_me = |membership: &Membership| membership.contains(self.me);
        // The cluster was bootstrapped without this node, and a leader has added it since.
        if contains_me(&formed.current_membership) && !contains_me(&formed.initial_membership) {
            return Ok(Verdict::Join);
        }

        // The cluster does not know this restored node. It may be the old cluster, or the new one
        // that was bootstrapped without this directory. Only an operator can tell.
        let is_non_member =
            !contains_me(&formed.current_membership) || !contains_me(&formed.initial_membership);
        if is_non_member && self.restored.is_some() {
            let cluster = formed.cluster;
            return Err(BootstrapError::AnotherRuns { cluster, node });
        }

        match formed
            .current_membership
            .member(node)
            .map(|member| member.incarnation)
        {
            // Wait to join: an operator still has to add this node, or the leader is about to
            // record its incarnation.
            None | Some(UNSTARTED) => Ok(Verdict::Join),
            Some(incarnation) if incarnation != here => Err(BootstrapError::OtherIncarnation {
                cluster: formed.cluster,
                member: MemberId { node, incarnation },
                here,
            }),
            // This node is in the first and in the current membership, so start with the first one.
            // The cluster could not start until this node had agreed to that membership.
            Some(_) => Ok(Verdict::Bootstrap(formed.initial_membership.clone())),
        }
    }

    /// Returns whether the cluster can start now. It can when every initial member has promised
    /// exactly what this node knows.
    ///
    /// # Panics
    /// Never: whether a membership is valid does not depend on incarnations.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let known = self.known_incarnations();
        let knows_all_members = self
            .initial_members
            .keys()
            .all(|node| known.contains_key(node));
        // Wait until every hello lists the same incarnations as this node knows. A difference can
        // mean that a node was wiped in between.
        let is_delayed = self.start_delay_ticks > 0;
        if is_delayed
            || !knows_all_members
            || self
                .hellos
                .values()
                .any(|last| last.known_incarnations != known)
        {
            return Verdict::Wait;
        }

        let membership = first_membership(&self.initial_members, |node| known.get(&node).copied());
        let membership = membership.expect("`new` has checked these nodes and addresses");
        if self.restored.is_none() {
            return Verdict::Bootstrap(membership);
        }
        if self.initial_members.keys().next() != Some(&self.me.node) {
            return Verdict::Wait;
        }

        let others = self.hellos.values().filter_map(|last| last.clock_micros);
        let clocks = others.chain([self.clock_micros]);
        Verdict::Bootstrap(with_formation_time(membership, clocks))
    }

    /// Describes why the bootstrap has not finished yet, for the status and the log.
    #[must_use]
    pub fn wait_reason(&self) -> Problem {
        // Report a configuration mismatch first, because only an operator can resolve it.
        if let Some((node, ConfigMismatch { problem, .. })) = self.mismatches.first_key_value() {
            return problem.kind.clone().with_text(format!(
                "node {node} was started for a different cluster: {problem}"
            ));
        }

        let timeout = self.silence_timeout_ticks();
        let is_responsive = |node: &NodeId| {
            let last = self.hellos.get(node);
            last.is_some_and(|last| last.silent_ticks < timeout)
        };
        let missing: Vec<NodeId> = self
            .initial_members
            .keys()
            .copied()
            .filter(|node| *node != self.me.node && !is_responsive(node))
            .collect();
        if !missing.is_empty() {
            return Problem::other(format!(
                "waiting for {} to form the cluster",
                NodeList(&missing)
            ));
        }

        let known = self.known_incarnations();
        // Find the nodes that reach this node, but have not heard from all other initial members.
        let behind: Vec<NodeId> = self
            .hellos
            .iter()
            .filter(|(_, last)| last.known_incarnations != known)
            .map(|(node, _)| *node)
            .collect();
        if behind.is_empty() {
            return Problem::other("checking whether the cluster already exists");
        }
        Problem::other(format!(
            "waiting until {} can reach every initial member",
            NodeList(&behind)
        ))
    }

    /// The incarnations of this node and of all initial members that have sent it a hello.
    fn known_incarnations(&self) -> BTreeMap<NodeId, Incarnation> {
        let me = (self.me.node, self.me.incarnation);
        self.hellos
            .iter()
            .map(|(node, last)| (*node, last.incarnation))
            .chain([me])
            .collect()
    }

    /// Describes how the list or the restored state of another node differs from this node's, and
    /// what to do. None if both are equal.
    fn describe_mismatch(&self, hello: &Hello) -> Option<Problem> {
        let theirs = &hello.initial_members;
        if *theirs == self.initial_members {
            // A node that sends no clock would not use the time at which the cluster forms.
            if self.restored.is_some() && hello.restored.is_some() && hello.clock_micros.is_none() {
                return Some(Problem::other(
                    "it runs an older release; start all restored nodes with the same release",
                ));
            }

            // The lists are equal, so only the restored states can differ.
            let what = compare_restored_states(self.restored, hello.restored)?;
            return Some(ProblemKind::RestoredDifferently.with_text(format!(
                "{what}; restore every node from the same file, with the same options, into an empty directory"
            )));
        }

        let all: BTreeMap<NodeId, ()> = self
            .initial_members
            .keys()
            .chain(theirs.keys())
            .map(|node| (*node, ()))
            .collect();
        let mut out = Vec::new();
        for node in all.into_keys() {
            match (self.initial_members.get(&node), theirs.get(&node)) {
                (Some(ours), Some(their)) if ours != their => {
                    // The text comes from the network and goes into the log, so escape control
                    // characters.
                    let their = their.escape_debug();
                    out.push(format!(
                        "node {node} is at {ours} here and at {their} there"
                    ));
                }
                (Some(_), None) => out.push(format!("node {node} is listed only here")),
                (None, Some(_)) => out.push(format!("node {node} is listed only there")),
                _ => {}
            }
        }

        let lists = out.join(", ");
        Some(ProblemKind::InitialMembersDiffer.with_text(format!(
            "it was started with a different list of initial members: {lists}; use the same list on every node"
        )))
    }
}

/// Describes how two restored states differ.
fn compare_restored_states(
    ours: Option<RestoredState>,
    theirs: Option<RestoredState>,
) -> Option<String> {
    let (here, there) = match (ours, theirs) {
        (None, None) => return None,
        (Some(_), None) => {
            return Some("this node was restored from a backup, and that one was not".into());
        }
        (None, Some(_)) => {
            return Some("that node was restored from a backup, and this one was not".into());
        }
        (Some(here), Some(there)) if here == there => return None,
        (Some(here), Some(there)) => (here, there),
    };

    // Compare the source backups first: if they differ, everything else differs too.
    if here.source != there.source {
        return Some(format!(
            "it was restored from another backup: up to {} with checksum {:08x} here, up to {} with {:08x} there",
            here.source.last, here.source.checksum, there.source.last, there.source.checksum
        ));
    }
    if here.file.last != there.file.last {
        return Some(format!(
            "it was restored with another revision jump: its log starts after {} here and after {} there",
            here.file.last.index, there.file.last.index
        ));
    }
    Some("the same backup was restored with another revision jump or choice of access or leases, or by another release".into())
}

/// Displays node ids as "node 1" or "nodes 1, 2".
struct NodeList<'a>(&'a [NodeId]);

impl fmt::Display for NodeList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.len() == 1 { "node " } else { "nodes " })?;
        for (i, node) in self.0.iter().enumerate() {
            let separator = if i == 0 { "" } else { ", " };
            write!(f, "{separator}{node}")?;
        }
        Ok(())
    }
}
