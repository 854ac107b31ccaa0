//! The choice of the cluster, before the first request that is not a status request.
//!
//! The node that happens to respond first must not decide where a client writes. So all other
//! requests wait until the client has compared its endpoints:
//!
//! - If two of them have different cluster ids, the client stops.
//! - A copy of a data directory has the cluster id of its original, and names the original's
//!   addresses. So if an endpoint is not its node's member address, the client connects to that
//!   address too, and stops if [another process](super::duplicate_processes) responds there.
//! - If that address does not respond, the node may be a copy whose original is down. The client
//!   does not use the other members that it names until the node and the leader know each other.
//!
//! A dead endpoint looks like a distant one, so the client waits for it, but only briefly. It does
//! not wait for a member that responds to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_node_protocol::{AppError, Header, NodeStatus, Protocol, Reply};

use super::duplicate_processes::{Duplicates, NodeProcess};
use super::endpoint::{Endpoint, EndpointIndex, LinkState};
use super::{ConnectionId, Extension, Machine, RequestKey, RequestOutcome, Time};
use crate::failure::Cause;

/// How long the client waits for a socket to open, once another endpoint has responded. That takes
/// one round trip, so the time covers an endpoint whose RTT is longer by 100 ms.
const SOCKET_WAIT: Duration = Duration::from_millis(150);

/// Like [`SOCKET_WAIT`], for a handshake or a status. Behind a local proxy, whose socket opens at
/// once, a handshake with TLS takes three round trips.
const RESPONSE_WAIT: Duration = Duration::from_millis(350);

/// How far the client is with the choice of its cluster.
pub(super) enum Choice<E: AppError> {
    /// There were only status requests so far, which may go to any node.
    NotBegun,
    /// The client compares its endpoints.
    Open(Box<Comparison>),
    /// The client keeps its cluster.
    Made {
        /// Whether the member addresses are known to lead to the processes that the client chose.
        are_addresses_verified: bool,
    },
    /// A member address that did not respond during the choice has led to a second process of that
    /// member. Requests wait until it is clear whether the first one still runs.
    Doubted,
    /// The client has stopped for good.
    Failed(Cause<E>),
}

/// What the client has learned since it began to choose.
#[derive(Default)]
pub(super) struct Comparison {
    /// The last step with each address, and its time.
    steps: BTreeMap<String, (Step, Time)>,
    /// When a node first responded to a status request, and later when a member first did.
    responded_at: Option<Time>,
    /// The address of the first node that sent its status as a part of a cluster.
    first_address: Option<String>,
    /// The addresses in all statuses, by the id and the incarnation of the member.
    member_addresses: BTreeMap<(u64, u64), BTreeSet<String>>,
    /// The addresses of the members that respond to the leader, and so belong to its cluster.
    responsive_addresses: BTreeSet<String>,
    origin: Origin,
    /// The limit on the wait for silent addresses, which leaves a request half of its timeout.
    wait_max: Duration,
}

/// A step in asking an address for its status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Dialed,
    SocketOpened,
    Connected,
    Responded,
    Failed,
    OtherCluster,
}

/// Whether the given endpoints are a safe source of the members' addresses.
#[derive(Default)]
enum Origin {
    /// No given endpoint has sent its status.
    #[default]
    Unknown,
    /// Each one that has withholds the members, as a node does while it may be a copy itself.
    Withheld,
    /// Each one that has is not its node's member address, so the node may be a copy. The fields
    /// describe the last one.
    PossibleCopy {
        node: u64,
        endpoint: String,
        member_address: String,
        knows_leader: bool,
    },
    /// At least one is its node's member address, or its node leads, or responds to the leader.
    Member,
}

impl Origin {
    fn of(endpoint: &str, status: &NodeStatus) -> Self {
        let mut members = status.members.iter();
        let own = members.find(|m| (m.id, m.incarnation) == (status.id, status.incarnation));
        match own {
            None if status.members.is_empty() && status.leader.is_none() && !status.is_leader() => {
                Self::Withheld
            }
            Some(own) if own.address != endpoint && !status.is_leader() => Self::PossibleCopy {
                node: status.id,
                endpoint: endpoint.to_owned(),
                member_address: own.address.clone(),
                knows_leader: status.leader.is_some(),
            },
            _ => Self::Member,
        }
    }
}

impl Comparison {
    /// The member addresses of the node that is connected at an endpoint.
    fn addresses_of<E: AppError>(&self, endpoint: &Endpoint<E>) -> impl Iterator<Item = &String> {
        let member = endpoint.process.map(NodeProcess::member);
        let addresses = member.and_then(|member| self.member_addresses.get(&member));
        addresses.into_iter().flatten()
    }

    /// Since when, and for how long, the client waits for the next step with an address. None once
    /// the address has reached `goal`, or has failed.
    fn wait_for(&self, address: &str, goal: Step) -> Option<(Time, Duration)> {
        let &(step, since) = self.steps.get(address)?;
        match step {
            Step::Dialed => Some((since, SOCKET_WAIT)),
            Step::SocketOpened | Step::Connected if step != goal => Some((since, RESPONSE_WAIT)),
            _ => None,
        }
    }
}

/// The inputs of the choice.
impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Skips the choice, for a client inside a node, which belongs to that node's cluster. If the
    /// node has none yet, `cluster` is zeros.
    #[must_use]
    pub fn in_cluster(mut self, cluster: [u8; 16]) -> Self {
        self.cluster_id = cluster;
        self.choice = Choice::Made {
            are_addresses_verified: true,
        };
        self
    }

    /// Reports that the socket of a connection is open, and that its handshake begins.
    pub fn socket_opened(&mut self, now: Time, connection: ConnectionId) {
        if let Some(index) = self.endpoints.by_connection(connection)
            && let Some(endpoint) = self.endpoints.get(index)
            && endpoint.link == LinkState::Connecting(connection)
        {
            self.record_step(now, index, Step::SocketOpened);
        }
    }

    /// Begins the choice if this is the first request that needs it. `timeout` is the request's.
    pub(super) fn begin_choice(&mut self, now: Time, timeout: Duration) {
        if matches!(self.choice, Choice::NotBegun) {
            self.choice = Choice::Open(Box::default());
            // Status requests may have opened connections already.
            for index in 0..self.endpoints.slot_count() {
                match self.endpoints.get(index).map(|endpoint| endpoint.link) {
                    Some(LinkState::Up(_)) => self.record_step(now, index, Step::Connected),
                    Some(LinkState::Connecting(_)) => {
                        self.record_step(now, index, Step::SocketOpened);
                    }
                    Some(LinkState::Down) | None => {}
                }
            }
            self.run_discovery_round(now);
        }

        if let Choice::Open(comparison) = &mut self.choice {
            comparison.wait_max = comparison.wait_max.max(timeout / 2);
        }
    }

    pub(super) fn record_step(&mut self, now: Time, index: EndpointIndex, step: Step) {
        let (Choice::Open(comparison), Some(endpoint)) =
            (&mut self.choice, self.endpoints.get(index))
        else {
            return;
        };

        // Each discovery round dials the addresses that have failed. Once a cluster has responded,
        // the client does not wait for them again.
        let is_repeated = step == Step::Dialed && comparison.steps.contains_key(&endpoint.address);
        if is_repeated && comparison.first_address.is_some() {
            return;
        }

        if step == Step::Responded {
            comparison.responded_at.get_or_insert(now);
        }
        comparison
            .steps
            .insert(endpoint.address.clone(), (step, now));
    }

    pub(super) fn record_status(&mut self, now: Time, index: EndpointIndex, status: &NodeStatus) {
        self.record_step(now, index, Step::Responded);
        let (Choice::Open(comparison), Some(endpoint)) =
            (&mut self.choice, self.endpoints.get(index))
        else {
            return;
        };
        if status.is_forming() {
            return;
        }

        for member in &status.members {
            let key = (member.id, member.incarnation);
            let addresses = comparison.member_addresses.entry(key).or_default();
            addresses.insert(member.address.clone());
            if status.is_leader() && status.is_responsive(member) {
                let address = member.address.clone();
                comparison.responsive_addresses.insert(address);
            }
        }

        if endpoint.is_configured && !matches!(comparison.origin, Origin::Member) {
            comparison.origin = Origin::of(&endpoint.address, status);
        }
        // The leader's word is not enough, because it may have heard from the original.
        if let Origin::PossibleCopy {
            member_address,
            knows_leader: true,
            ..
        } = &comparison.origin
            && comparison.responsive_addresses.contains(member_address)
        {
            comparison.origin = Origin::Member;
        }

        if comparison.first_address.is_none() {
            comparison.first_address = Some(endpoint.address.clone());
            comparison.responded_at = Some(now);
            // This node is probably the nearest, so it gets the first stale read or stream.
            self.endpoints.begin_round_robin_at(index);
        }
    }

    /// Handles two connected processes of one member, after the choice.
    pub(super) fn check_duplicates_after_choice(&mut self, now: Time) {
        if let Choice::Made {
            are_addresses_verified,
        } = self.choice
            && let Some(duplicates) = self.find_duplicates(Endpoint::is_wanted)
        {
            if are_addresses_verified {
                self.disconnect_duplicate(now, duplicates);
            } else {
                self.choice = Choice::Doubted;
            }
        }
    }
}

/// What the choice means for the rest of the machine.
impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Whether all requests but status requests must wait for the choice.
    pub(super) fn is_choosing(&self, now: Time) -> bool {
        match &self.choice {
            Choice::Made { .. } => false,
            Choice::NotBegun | Choice::Doubted | Choice::Failed(_) => true,
            // While there is no cluster to choose, requests proceed, so that they end with the
            // errors of the nodes. A possible copy may serve them too, if it leads nowhere else.
            Choice::Open(comparison) => {
                self.has_cluster_to_choose(comparison)
                    || self.is_waiting_for_addresses(comparison, now)
                    || self.compared_duplicates(comparison).is_some()
                    || self.is_connected_beyond_endpoints()
            }
        }
    }

    /// Whether a request waits for the choice, which needs new statuses to proceed.
    pub(super) fn needs_statuses_for_choice(&self) -> bool {
        let Choice::Open(comparison) = &self.choice else {
            return false;
        };

        let has_waiting = !self.held_requests.is_empty()
            || self.has_requests_queued_for_leader()
            || !self.stale_reads.is_empty()
            || self.streams.has_streams_to_start();
        has_waiting && !self.has_cluster_to_choose(comparison)
    }

    /// When the client stops waiting for silent addresses.
    pub(super) fn next_choice_deadline(&self, now: Time) -> Option<Time> {
        let Choice::Open(comparison) = &self.choice else {
            return None;
        };
        self.wait_end(comparison).filter(|&end| end > now)
    }

    /// The cause for requests that wait because a possible copy has led the client to other nodes.
    pub(super) fn possible_copy_failure(&self) -> Option<Cause<P::Error>> {
        let Choice::Open(comparison) = &self.choice else {
            return None;
        };
        let Origin::PossibleCopy {
            node,
            endpoint,
            member_address,
            ..
        } = &comparison.origin
        else {
            return None;
        };

        if !self.is_connected_beyond_endpoints() || self.are_addresses_verified(comparison) {
            return None;
        }
        Some(Cause::PossibleCopy {
            node: *node,
            endpoint: endpoint.as_str().into(),
            member_address: member_address.as_str().into(),
        })
    }

    /// Makes the choice if it is due, and then lets the waiting requests proceed or fail.
    pub(super) fn advance_choice(&mut self, now: Time) {
        match self.choice {
            Choice::Open(_) => self.compare_endpoints(now),
            Choice::Doubted => match self.find_duplicates(Endpoint::is_wanted) {
                Some(duplicates) => self.fail_if_both_run(now, duplicates),
                None => {
                    self.choice = Choice::Made {
                        are_addresses_verified: false,
                    };
                }
            },
            Choice::NotBegun | Choice::Made { .. } | Choice::Failed(_) => {}
        }

        if let Choice::Failed(cause) = &self.choice {
            self.fail_all_but_status_requests(&cause.clone());
        } else if !self.held_requests.is_empty() && !self.is_choosing(now) {
            for key in std::mem::take(&mut self.held_requests) {
                self.release_request(now, key);
            }
        }
    }

    fn release_request(&mut self, now: Time, key: RequestKey) {
        let open = self.requests.get(&key).expect("a held request is open");
        if let Some(address) = open.submission.address() {
            let index = self.endpoints.find_or_insert(address);
            return self.send_to_endpoint(now, index, key);
        }

        let header = Header::default();
        let reply = Reply::Confirmed;
        self.complete(key, RequestOutcome::Replied { header, reply });
    }

    fn fail_all_but_status_requests(&mut self, cause: &Cause<P::Error>) {
        let mut failing = Vec::new();
        for (&key, open) in &self.requests {
            if !open.submission.is_status() {
                failing.push((key, open.attempt.is_some()));
            }
        }

        for (key, was_sent) in failing {
            self.mark_maybe_applied(key, was_sent);
            self.fail(key, cause.clone());
        }
        self.end_streams(cause);
    }
}

/// The comparison of the endpoints.
impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    fn compare_endpoints(&mut self, now: Time) {
        self.ask_remaining_addresses(now);
        let Choice::Open(comparison) = &self.choice else {
            return;
        };

        if let Some(cause) = self.two_clusters_failure(comparison) {
            self.choice = Choice::Failed(cause);
        } else if let Some(duplicates) = self.compared_duplicates(comparison) {
            self.fail_if_both_run(now, duplicates);
        } else if self.has_cluster_to_choose(comparison)
            && !self.is_waiting_for_addresses(comparison, now)
        {
            self.choice = Choice::Made {
                are_addresses_verified: self.are_addresses_verified(comparison),
            };
        }
    }

    /// Asks each new connection for its status, and dials the member addresses of the nodes at the
    /// given endpoints.
    fn ask_remaining_addresses(&mut self, now: Time) {
        let Choice::Open(comparison) = &self.choice else {
            return;
        };

        let mut to_probe = Vec::new();
        for (address, (step, _)) in &comparison.steps {
            if *step == Step::Connected {
                to_probe.extend(self.endpoints.find(address));
            }
        }
        let to_dial: Vec<String> = self
            .other_addresses_of_given_nodes(comparison)
            .filter(|address| !comparison.steps.contains_key(*address))
            .cloned()
            .collect();

        for index in to_probe {
            self.probe_unless_backing_off(now, index);
        }
        for address in to_dial {
            self.connect_if_new(&address);
            if let Some(index) = self.endpoints.find(&address) {
                self.connect(index);
            }
        }
    }

    /// Finds duplicates, except at an address that only a status request has named.
    fn compared_duplicates(&self, comparison: &Comparison) -> Option<Duplicates> {
        self.find_duplicates(|endpoint| {
            let mut addresses = comparison.addresses_of(endpoint);
            endpoint.is_wanted() || addresses.any(|address| *address == endpoint.address)
        })
    }

    fn fail_if_both_run(&mut self, now: Time, duplicates: Duplicates) {
        if let Some(cause) = self.prove_duplicates(now, duplicates) {
            self.choice = Choice::Failed(cause);
        }
    }

    /// The failure if a given endpoint belongs to another cluster than the first that responded. A
    /// member address does not count, because any cluster may reuse the address of a dead member.
    fn two_clusters_failure(&self, comparison: &Comparison) -> Option<Cause<P::Error>> {
        let first = comparison.first_address.as_ref()?;
        let first = self
            .given_endpoints()
            .find(|given| given.connection().is_some() && !given.state.is_forming())
            .map_or(first, |given| &given.address);
        let other = self.given_endpoints().find(|endpoint| {
            let step = comparison.steps.get(&endpoint.address);
            matches!(step, Some((Step::OtherCluster, _)))
        })?;

        // Sort the addresses, so that the message does not depend on which one responded first.
        let mut addresses = [first.as_str().into(), other.address.as_str().into()];
        addresses.sort();
        Some(Cause::TwoClusters { addresses })
    }

    fn has_cluster_to_choose(&self, comparison: &Comparison) -> bool {
        match comparison.origin {
            Origin::PossibleCopy { .. } => self.are_addresses_verified(comparison),
            Origin::Withheld => false,
            Origin::Unknown | Origin::Member => comparison.first_address.is_some(),
        }
    }

    /// Whether the process at a given endpoint has responded at its member address too.
    fn are_addresses_verified(&self, comparison: &Comparison) -> bool {
        self.given_endpoints().any(|given| {
            comparison
                .addresses_of(given)
                .filter_map(|address| self.endpoints.get(self.endpoints.find(address)?))
                .any(|at_member_address| at_member_address.process == given.process)
        })
    }

    fn is_waiting_for_addresses(&self, comparison: &Comparison, now: Time) -> bool {
        let has_pending = self.pending_waits(comparison).next().is_some();
        has_pending && self.wait_end(comparison).is_none_or(|end| now < end)
    }

    /// When the last wait for an address ends. None without a wait, and before any node has
    /// responded: all of them may be far away.
    fn wait_end(&self, comparison: &Comparison) -> Option<Time> {
        let responded_at = comparison.responded_at?;
        let end = self
            .pending_waits(comparison)
            .map(|(since, wait)| since.max(responded_at) + wait)
            .max()?;
        Some(end.min(responded_at.saturating_add(comparison.wait_max)))
    }

    /// The [waits](Comparison::wait_for) for the statuses of the given endpoints, and for the
    /// handshakes at the member addresses of their nodes.
    fn pending_waits<'a>(
        &'a self,
        comparison: &'a Comparison,
    ) -> impl Iterator<Item = (Time, Duration)> {
        let statuses = self
            .given_endpoints()
            .filter(|endpoint| !comparison.responsive_addresses.contains(&endpoint.address))
            .filter_map(|endpoint| comparison.wait_for(&endpoint.address, Step::Responded));
        let handshakes = self
            .other_addresses_of_given_nodes(comparison)
            .filter_map(|address| comparison.wait_for(address, Step::Connected));
        statuses.chain(handshakes)
    }

    /// The member addresses of the nodes that are connected at a different, given address.
    fn other_addresses_of_given_nodes<'a>(
        &'a self,
        comparison: &'a Comparison,
    ) -> impl Iterator<Item = &'a String> {
        self.given_endpoints().flat_map(|endpoint| {
            let addresses = comparison.addresses_of(endpoint);
            addresses.filter(|address| **address != endpoint.address)
        })
    }

    fn is_connected_beyond_endpoints(&self) -> bool {
        let mut endpoints = self.endpoints.iter();
        endpoints.any(|endpoint| !endpoint.is_configured && endpoint.connection().is_some())
    }

    fn given_endpoints(&self) -> impl Iterator<Item = &Endpoint<P::Error>> {
        let endpoints = self.endpoints.iter();
        endpoints.filter(|endpoint| endpoint.is_configured)
    }
}
