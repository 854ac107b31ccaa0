//! The endpoints that the client knows, with their connections and last known states.
//!
//! The list contains the addresses that the caller gave, and those of the current members. Other
//! addresses are temporary: a request is for them, or a node named them as the leader's. They are
//! removed when their connection ends. But until a node has sent the members, every address that
//! was reached counts as a member's, because it may be the only way to the cluster.

use std::time::Duration;

use raft_node_protocol::{AppError, MemberAddresses, RequestError};

use super::{ConnectionId, NodeProcess, RequestKey, Time};
use crate::failure::{EndpointReport, EndpointState};

/// The maximum length of a member's address, in bytes.
const ADDRESS_BYTES_MAX: usize = 1024;

/// How long the client remembers that a node could not serve a request.
pub(super) const UNAVAILABILITY_MEMORY: Duration = Duration::from_secs(5);

/// The position of an endpoint in the list. A new endpoint may reuse the position of a removed one.
pub(super) type EndpointIndex = usize;

/// The state of the connection to an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LinkState {
    Down,
    Connecting(ConnectionId),
    Up(ConnectionId),
}

/// How the client reaches an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Route {
    /// There was no attempt to connect yet, or the last one has failed or is still open.
    Unknown,
    /// A direct and a forwarded attempt to connect are both in progress.
    Racing,
    /// The last connection was direct.
    Direct,
    /// Another node has forwarded the last connection.
    Forwarded,
}

#[derive(Debug)]
pub(super) struct Endpoint<E: AppError> {
    pub(super) address: String,
    /// Whether the caller gave the address when it created the machine.
    pub(super) is_configured: bool,
    /// Whether this is the address of a current member.
    pub(super) is_member: bool,
    pub(super) link: LinkState,
    pub(super) route: Route,
    /// The process that the open connection leads to, if its handshake has said so.
    pub(super) process: Option<NodeProcess>,
    /// The machine's last id when the connection opened. Requests with higher ids were sent later.
    pub(super) connected_at_id: u64,
    /// When the last direct connection ended.
    pub(super) direct_route_lost_at: Option<Time>,
    /// Since when the connected node has failed to show that it is in contact with the rest of the
    /// cluster. Only set for an address that is no member's, such as a load balancer's.
    pub(super) cut_off_since: Option<Time>,
    /// The id of the node that was last found to be cut off at this address.
    pub(super) cut_off_node: Option<u64>,
    /// How many times in a row the client has disconnected because that node was cut off.
    pub(super) cut_off_disconnects: u32,
    pub(super) state: EndpointState<E>,
    /// When and why the connected node last could not serve a request, unless it has served one
    /// since. `state` would lose the reason, because such a node still responds to status requests.
    pub(super) unavailability: Option<(Time, RequestError<E>)>,
    /// The earliest time to ask the node whether it rejects requests.
    pub(super) ask_for_reason_at: Time,
    /// The request id of the open status request, if there is one.
    pub(super) probe_id: Option<u64>,
    /// The number of requests in flight, without status requests.
    pub(super) in_flight: usize,
    /// When to connect, if no request needs the connection before. None if nothing is scheduled.
    pub(super) reconnect_at: Option<Time>,
    /// The number of scheduled attempts to connect since the node last sent a message. An open
    /// connection does not reset it, because the node may close each one at once.
    pub(super) reconnects: u8,
    /// The id of the newest request that the node has responded to. Ids rise, so it shows how far
    /// the node has worked through its queue.
    pub(super) newest_served_id: u64,
    /// When `newest_served_id` last rose.
    pub(super) last_served_at: Time,
    /// The number of streams on this endpoint.
    pub(super) stream_count: usize,
    /// When the endpoint last showed that it is in contact with the rest of the cluster. Only valid
    /// while it has streams.
    pub(super) cluster_contact_at: Time,
    /// The index that the node must have applied to count as in contact with the cluster: the
    /// highest applied index that the client knew at the previous stream check.
    pub(super) required_applied: u64,
    /// The highest applied index that the client knew at the last stream check.
    pub(super) applied_at_last_check: u64,
    /// The time of the next stream check. Only valid while the endpoint has streams.
    pub(super) next_stream_check_at: Time,
    /// The earliest time to send a linearizable read, unless the node leads.
    pub(super) reads_paused_until: Time,
    /// When the first follower read since the node's last response was sent.
    pub(super) silent_since: Option<Time>,
    /// Since when the node has sent nothing, although it was sent a request.
    pub(super) awaited_since: Option<Time>,
    /// When to open another connection, if that wait has become long and continues.
    pub(super) replace_at: Time,
    /// The connection that is being opened to replace the silent one.
    pub(super) replacement: Option<ConnectionId>,
    /// Whether the node has not given its status since it connected or last sent an announcement.
    pub(super) has_news: bool,
    /// When the node last sent anything.
    pub(super) heard_at: Time,
    /// The earliest time to open a connection for follower reads.
    pub(super) connect_for_reads_at: Time,
    /// Requests for this endpoint only, which wait for the connection.
    pub(super) requests_awaiting_connection: Vec<RequestKey>,
}

impl<E: AppError> Endpoint<E> {
    fn new(address: String) -> Endpoint<E> {
        Endpoint {
            address,
            is_configured: false,
            is_member: false,
            link: LinkState::Down,
            route: Route::Unknown,
            process: None,
            connected_at_id: 0,
            direct_route_lost_at: None,
            cut_off_since: None,
            cut_off_node: None,
            cut_off_disconnects: 0,
            state: EndpointState::NotAsked,
            unavailability: None,
            ask_for_reason_at: Time::ZERO,
            probe_id: None,
            in_flight: 0,
            reconnect_at: None,
            reconnects: 0,
            newest_served_id: 0,
            last_served_at: Time::ZERO,
            stream_count: 0,
            cluster_contact_at: Time::ZERO,
            required_applied: 0,
            applied_at_last_check: 0,
            next_stream_check_at: Time::ZERO,
            reads_paused_until: Time::ZERO,
            silent_since: None,
            awaited_since: None,
            replace_at: Time::ZERO,
            replacement: None,
            has_news: true,
            heard_at: Time::ZERO,
            connect_for_reads_at: Time::ZERO,
            requests_awaiting_connection: Vec::new(),
        }
    }

    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match self.link {
            LinkState::Up(connection) => Some(connection),
            LinkState::Down | LinkState::Connecting(_) => None,
        }
    }

    /// The error with which the node has recently said that it cannot serve requests.
    pub(super) fn recent_unavailability(&self, now: Time) -> Option<&RequestError<E>> {
        let (since, error) = self.unavailability.as_ref()?;
        (now < *since + UNAVAILABILITY_MEMORY).then_some(error)
    }

    /// Whether the node is connected, and is not known to reject requests.
    pub(super) fn may_serve(&self, now: Time) -> bool {
        self.connection().is_some() && self.recent_unavailability(now).is_none()
    }

    /// Whether the request to start a stream still waits in the node's queue.
    pub(super) fn is_stream_queued(&self, request_id: u64) -> bool {
        request_id > self.newest_served_id
    }

    /// Whether the client should stay connected to this endpoint.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_configured || self.is_member
    }

    pub(super) fn lacks_connection(&self) -> bool {
        self.is_wanted() && self.link == LinkState::Down
    }

    fn is_unused(&self) -> bool {
        !self.is_wanted() && self.link == LinkState::Down
    }
}

#[derive(Debug)]
pub(super) struct Endpoints<E: AppError> {
    /// The endpoints, by `EndpointIndex`. A `None` slot is free for reuse.
    slots: Vec<Option<Endpoint<E>>>,
    /// The log index of the newest membership that a node has sent; 0 before the first.
    membership_index: u64,
    /// The position that round-robin selection chose last.
    round_robin_index: usize,
}

impl<E: AppError> Endpoints<E> {
    pub(super) fn new(addresses: impl IntoIterator<Item = String>) -> Endpoints<E> {
        let mut endpoints = Endpoints {
            slots: Vec::new(),
            membership_index: 0,
            round_robin_index: 0,
        };

        for address in addresses {
            let index = endpoints.find_or_insert(&address);
            if let Some(endpoint) = endpoints.get_mut(index) {
                endpoint.is_configured = true;
            }
        }
        endpoints
    }

    /// Returns the position of an address, and adds the address if it is missing. The caller must
    /// then connect to it.
    pub(super) fn find_or_insert(&mut self, address: &str) -> EndpointIndex {
        if let Some(index) = self.find(address) {
            return index;
        }

        let endpoint = Some(Endpoint::new(address.to_owned()));
        // Reuse a free slot, so that the list does not grow with every address that was ever named.
        let free = self.slots.iter_mut().enumerate().find(|(_, e)| e.is_none());
        if let Some((index, free)) = free {
            *free = endpoint;
            return index;
        }

        self.slots.push(endpoint);
        self.slots.len() - 1
    }

    /// Replaces the addresses of the members. Ignores a list that is not newer than the current
    /// one, because a node may lag behind. Returns whether the list is newer.
    pub(super) fn set_members(&mut self, members: &MemberAddresses) -> bool {
        if members.at <= self.membership_index {
            return false;
        }

        self.membership_index = members.at;
        for endpoint in self.slots.iter_mut().flatten() {
            endpoint.is_member = false;
        }

        // Validate the addresses, because a faulty node could send anything.
        for address in members
            .addresses
            .iter()
            .filter(|address| is_valid_address(address))
        {
            let index = self.find_or_insert(address);
            if let Some(endpoint) = self.get_mut(index) {
                endpoint.is_member = true;
            }
        }

        // Remove the addresses of former members, unless they are still connected.
        for index in 0..self.slots.len() {
            self.remove_unused(index);
        }
        true
    }

    /// Treats an address that was reached as a member's, until a node sends the addresses of the
    /// members.
    pub(super) fn presume_member(&mut self, index: EndpointIndex) {
        if self.membership_index == 0
            && let Some(endpoint) = self.get_mut(index)
            && !endpoint.is_configured
        {
            endpoint.is_member = true;
        }
    }

    /// Whether `address` is valid, and not in the list yet.
    pub(super) fn is_new_address(&self, address: &str) -> bool {
        is_valid_address(address) && self.find(address).is_none()
    }

    /// Removes an endpoint that is not connected and was neither given nor belongs to a member.
    pub(super) fn remove_unused(&mut self, index: EndpointIndex) {
        if let Some(slot) = self.slots.get_mut(index)
            && slot.as_ref().is_some_and(Endpoint::is_unused)
        {
            *slot = None;
        }
    }

    pub(super) fn find(&self, address: &str) -> Option<EndpointIndex> {
        self.slots.iter().position(|endpoint| {
            endpoint
                .as_ref()
                .is_some_and(|endpoint| endpoint.address == address)
        })
    }

    pub(super) fn get(&self, index: EndpointIndex) -> Option<&Endpoint<E>> {
        self.slots.get(index)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, index: EndpointIndex) -> Option<&mut Endpoint<E>> {
        self.slots.get_mut(index)?.as_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Endpoint<E>> {
        self.slots.iter().flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Endpoint<E>> {
        self.slots.iter_mut().flatten()
    }

    /// The number of slots, including the free ones.
    pub(super) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// The position of the endpoint with this connection, which may still be opening.
    pub(super) fn by_connection(&self, connection: ConnectionId) -> Option<EndpointIndex> {
        (0..self.slot_count()).find(|&index| {
            self.get(index).is_some_and(|endpoint| match endpoint.link {
                LinkState::Up(id) | LinkState::Connecting(id) => id == connection,
                LinkState::Down => false,
            })
        })
    }

    /// The number of given endpoints that are not known to be the addresses of members.
    pub(super) fn possible_load_balancer_count(&self) -> usize {
        self.iter()
            .filter(|endpoint| endpoint.is_configured && !endpoint.is_member)
            .count()
    }

    pub(super) fn is_any_connected(&self) -> bool {
        self.iter().any(|endpoint| endpoint.connection().is_some())
    }

    /// Lets the next round-robin selection begin with this endpoint.
    pub(super) fn begin_round_robin_at(&mut self, index: EndpointIndex) {
        self.round_robin_index = index + self.slots.len() - 1;
        self.round_robin_index %= self.slots.len();
    }

    /// The next connected endpoint, in round-robin order.
    pub(super) fn next_connected(&mut self) -> Option<EndpointIndex> {
        self.next_connected_except(None)
    }

    /// Like [`next_connected`](Self::next_connected), but avoids nodes that know no leader or
    /// reject requests. It prefers the given endpoints, because the other members may be far away.
    pub(super) fn next_preferred(&mut self, now: Time) -> Option<EndpointIndex> {
        let works =
            |endpoint: &Endpoint<E>| endpoint.may_serve(now) && !endpoint.state.lacks_leader();
        self.next_matching(|_, endpoint| works(endpoint) && endpoint.is_configured)
            .or_else(|| self.next_matching(|_, endpoint| works(endpoint)))
            .or_else(|| self.next_matching(|_, endpoint| endpoint.may_serve(now)))
            .or_else(|| self.next_connected())
    }

    /// The next connected endpoint other than `avoid`, in round-robin order.
    pub(super) fn next_connected_except(
        &mut self,
        avoid: Option<EndpointIndex>,
    ) -> Option<EndpointIndex> {
        self.next_matching(|index, endpoint| {
            Some(index) != avoid && endpoint.connection().is_some()
        })
    }

    /// The next member or given endpoint, in round-robin order, whether it is connected or not.
    pub(super) fn next_member_or_configured(&mut self) -> Option<EndpointIndex> {
        self.next_matching(|_, endpoint| endpoint.is_wanted())
    }

    fn next_matching(
        &mut self,
        is_eligible: impl Fn(EndpointIndex, &Endpoint<E>) -> bool,
    ) -> Option<EndpointIndex> {
        let count = self.slots.len();
        // Start after the last choice, and return to it only if no other endpoint is eligible.
        let index = (1..=count)
            .map(|step| (self.round_robin_index + step) % count)
            .find(|&index| {
                self.get(index)
                    .is_some_and(|endpoint| is_eligible(index, endpoint))
            })?;

        self.round_robin_index = index;
        Some(index)
    }

    pub(super) fn report(&self, now: Time) -> Vec<EndpointReport<E>> {
        let report = |endpoint: &Endpoint<E>| EndpointReport {
            address: endpoint.address.clone(),
            state: match endpoint.recent_unavailability(now) {
                Some(error) => EndpointState::Error(error.clone()),
                None => endpoint.state.clone(),
            },
        };
        self.iter().map(report).collect()
    }

    /// The given addresses that are not known to lead elsewhere, and the other connected ones.
    pub(super) fn addresses_in_cluster(&self) -> Vec<String> {
        let is_in_cluster = |endpoint: &&Endpoint<E>| match endpoint.state {
            EndpointState::OtherCluster | EndpointState::DuplicateProcess => false,
            _ => endpoint.is_configured || endpoint.connection().is_some(),
        };
        let endpoints = self.iter().filter(is_in_cluster);
        endpoints.map(|endpoint| endpoint.address.clone()).collect()
    }

    /// All addresses: first the connected ones, then the other members, then the other given ones.
    pub(super) fn addresses(&self) -> Vec<String> {
        let mut all: Vec<&Endpoint<E>> = self.iter().collect();
        all.sort_by_key(|endpoint| (endpoint.connection().is_none(), !endpoint.is_member));
        all.iter()
            .map(|endpoint| endpoint.address.clone())
            .collect()
    }
}

fn is_valid_address(address: &str) -> bool {
    !address.is_empty() && address.len() <= ADDRESS_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    type Endpoints = super::Endpoints<raft_node_protocol::Never>;

    fn known_addresses(endpoints: &Endpoints) -> Vec<&str> {
        endpoints.iter().map(|e| e.address.as_str()).collect()
    }

    fn member_addresses(at: u64, addresses: &[&str]) -> MemberAddresses {
        MemberAddresses {
            at,
            addresses: addresses.iter().map(|&address| address.into()).collect(),
        }
    }

    #[test]
    fn newer_membership_replaces_member_addresses_but_keeps_configured_endpoints() {
        let mut endpoints = Endpoints::new(["a:1", "b:1", "a:1"].map(str::to_owned));
        assert_eq!(known_addresses(&endpoints), ["a:1", "b:1"]);
        endpoints.set_members(&member_addresses(5, &["b:1", "c:1", "", &"x".repeat(1025)]));
        assert_eq!(known_addresses(&endpoints), ["a:1", "b:1", "c:1"]);
        endpoints.set_members(&member_addresses(7, &["d:1"]));
        assert_eq!(known_addresses(&endpoints), ["a:1", "b:1", "d:1"]);
        endpoints.set_members(&member_addresses(5, &["c:1"]));
        assert_eq!(
            known_addresses(&endpoints),
            ["a:1", "b:1", "d:1"],
            "a node was behind"
        );
    }

    #[test]
    fn an_old_address_of_a_member_is_removed_when_its_connection_ends() {
        let mut endpoints = Endpoints::new(["a:1".to_owned()]);
        endpoints.set_members(&member_addresses(5, &["b:1"]));
        let index = endpoints.find_or_insert("b:1");
        endpoints.get_mut(index).unwrap().link = LinkState::Up(ConnectionId(1));
        endpoints.set_members(&member_addresses(7, &["c:1"]));
        assert_eq!(known_addresses(&endpoints), ["a:1", "b:1", "c:1"]);
        assert_eq!(endpoints.addresses(), ["b:1", "c:1", "a:1"]);
        endpoints.get_mut(index).unwrap().link = LinkState::Down;
        endpoints.remove_unused(index);
        assert_eq!(known_addresses(&endpoints), ["a:1", "c:1"]);
    }

    #[test]
    fn round_robin_visits_every_connected_endpoint() {
        let mut endpoints = Endpoints::new(["a", "b", "c"].map(str::to_owned));
        assert_eq!(endpoints.next_connected(), None);
        endpoints.get_mut(0).unwrap().link = LinkState::Up(ConnectionId(1));
        endpoints.get_mut(2).unwrap().link = LinkState::Up(ConnectionId(2));
        let visited: Vec<_> = (0..4).map(|_| endpoints.next_connected()).collect();
        assert_eq!(visited, [Some(2), Some(0), Some(2), Some(0)]);
    }
}
