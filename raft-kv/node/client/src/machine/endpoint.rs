//! The endpoints that the client knows, with their connections and last known states.
//!
//! The list contains the addresses that the caller gave, and those of the current members. Other
//! addresses are temporary: a request is for them, or a node named them as the leader's. They are
//! removed when their connection ends. But until a node has sent the members, every address that
//! was reached counts as a member's, because it may be the only way to the cluster.

use raft_node_protocol::wire::ProtocolVersion;
use raft_node_protocol::{AppError, MemberAddresses};

use super::{ConnectionId, RequestKey, Time};
use crate::failure::{EndpointReport, EndpointState};

/// The maximum length of a member's address, in bytes.
const ADDRESS_BYTES_MAX: usize = 1024;

/// The position of an endpoint in the list. A new endpoint may reuse the position of a removed one.
pub(super) type EndpointIndex = usize;

/// The state of the connection to an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Link {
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
    given: bool,
    /// Whether this is the address of a current member.
    member: bool,
    pub(super) link: Link,
    pub(super) route: Route,
    /// Since when the connected node has failed to show that it is in contact with the rest of the
    /// cluster. Only set for an address that is no member's, such as a load balancer's.
    pub(super) cut_off_since: Option<Time>,
    /// The protocol version of the endpoint's last connection.
    pub(super) protocol: ProtocolVersion,
    pub(super) state: EndpointState<E>,
    /// The request id of the open status request, if there is one.
    pub(super) probe: Option<u64>,
    /// The number of requests in flight, without status requests.
    pub(super) in_flight: usize,
    /// The time of the last request or response.
    pub(super) used_at: Time,
    /// The id of the newest request that the node has responded to. Ids rise, so it shows how far
    /// the node has worked through its queue.
    pub(super) served_id: u64,
    /// When `newest_served_id` last rose.
    pub(super) served_at: Time,
    /// The number of streams on this endpoint.
    pub(super) streams: usize,
    /// When the endpoint last showed that it is in contact with the rest of the cluster. Only valid
    /// while it has streams.
    pub(super) proved_at: Time,
    /// The index that the node must have applied to count as in contact with the cluster: the
    /// highest applied index that the client knew at the previous stream check.
    pub(super) wanted_applied: u64,
    /// The highest applied index that the client knew at the last stream check.
    pub(super) known_applied: u64,
    /// The time of the next stream check. Only valid while the endpoint has streams.
    pub(super) check_at: Time,
    /// The earliest time to send a linearizable read, unless the node leads.
    pub(super) reads_paused_until: Time,
    /// When the first follower read since the node's last response was sent.
    pub(super) silent_since: Option<Time>,
    /// The earliest time to open a connection for follower reads.
    pub(super) connect_for_reads_at: Time,
    /// Requests for this endpoint only, which wait for the connection.
    pub(super) waiting: Vec<RequestKey>,
}

impl<E: AppError> Endpoint<E> {
    fn new(address: String) -> Endpoint<E> {
        Endpoint {
            address,
            given: false,
            member: false,
            link: Link::Down,
            route: Route::Unknown,
            cut_off_since: None,
            protocol: ProtocolVersion::NEWEST,
            state: EndpointState::NotAsked,
            probe: None,
            in_flight: 0,
            used_at: Time::ZERO,
            served_id: 0,
            served_at: Time::ZERO,
            streams: 0,
            proved_at: Time::ZERO,
            wanted_applied: 0,
            known_applied: 0,
            check_at: Time::ZERO,
            reads_paused_until: Time::ZERO,
            silent_since: None,
            connect_for_reads_at: Time::ZERO,
            waiting: Vec::new(),
        }
    }

    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match self.link {
            Link::Up(connection) => Some(connection),
            Link::Down | Link::Connecting(_) => None,
        }
    }

    /// Whether the request to start a stream still waits in the node's queue.
    pub(super) fn is_stream_queued(&self, request_id: u64) -> bool {
        // A node of 0.1.0 does not say that it has accepted a stream.
        self.protocol >= ProtocolVersion::V3 && request_id > self.served_id
    }

    fn is_unused(&self) -> bool {
        !self.given && !self.member && self.link == Link::Down
    }
}

#[derive(Debug)]
pub(super) struct Endpoints<E: AppError> {
    /// The endpoints, by `EndpointIndex`. A `None` slot is free for reuse.
    list: Vec<Option<Endpoint<E>>>,
    /// The log index of the newest membership that a node has sent; 0 before the first.
    members_at: u64,
    /// The position that round-robin selection chose last.
    rotation: usize,
}

impl<E: AppError> Endpoints<E> {
    pub(super) fn new(addresses: impl IntoIterator<Item = String>) -> Endpoints<E> {
        let mut endpoints = Endpoints {
            list: Vec::new(),
            members_at: 0,
            rotation: 0,
        };

        for address in addresses {
            let index = endpoints.index_of(&address);
            if let Some(endpoint) = endpoints.get_mut(index) {
                endpoint.given = true;
            }
        }
        endpoints
    }

    /// Returns the position of an address, and adds the address if it is missing. The caller must
    /// then connect to it.
    pub(super) fn index_of(&mut self, address: &str) -> EndpointIndex {
        if let Some(index) = self.find(address) {
            return index;
        }

        let endpoint = Some(Endpoint::new(address.to_owned()));
        // Reuse a free slot, so that the list does not grow with every address that was ever named.
        let free = self.list.iter_mut().enumerate().find(|(_, e)| e.is_none());
        if let Some((index, free)) = free {
            *free = endpoint;
            return index;
        }

        self.list.push(endpoint);
        self.list.len() - 1
    }

    /// Replaces the addresses of the members. Ignores a list that is not newer than the current
    /// one, because a node may lag behind.
    pub(super) fn set_members(&mut self, members: &MemberAddresses) {
        if members.at <= self.members_at {
            return;
        }

        self.members_at = members.at;
        for endpoint in self.list.iter_mut().flatten() {
            endpoint.member = false;
        }

        // Validate the addresses, because a faulty node could send anything.
        for address in members.addresses.iter().filter(|address| fits(address)) {
            let index = self.index_of(address);
            if let Some(endpoint) = self.get_mut(index) {
                endpoint.member = true;
            }
        }

        // Former members are only needed as long as they are connected.
        for index in 0..self.list.len() {
            self.remove_unused(index);
        }
    }

    /// Treats an address that was reached as a member's, until a node sends the addresses of the
    /// members.
    pub(super) fn presume_member(&mut self, index: EndpointIndex) {
        if self.members_at == 0
            && let Some(endpoint) = self.get_mut(index)
            && !endpoint.given
        {
            endpoint.member = true;
        }
    }

    /// Whether `address` is valid, and not in the list yet.
    pub(super) fn is_new(&self, address: &str) -> bool {
        fits(address) && self.find(address).is_none()
    }

    /// Removes an endpoint that is not connected and was neither given nor belongs to a member.
    pub(super) fn remove_unused(&mut self, index: EndpointIndex) {
        if let Some(slot) = self.list.get_mut(index)
            && slot.as_ref().is_some_and(Endpoint::is_unused)
        {
            *slot = None;
        }
    }

    pub(super) fn find(&self, address: &str) -> Option<EndpointIndex> {
        self.list.iter().position(|endpoint| {
            endpoint
                .as_ref()
                .is_some_and(|endpoint| endpoint.address == address)
        })
    }

    pub(super) fn get(&self, index: EndpointIndex) -> Option<&Endpoint<E>> {
        self.list.get(index)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, index: EndpointIndex) -> Option<&mut Endpoint<E>> {
        self.list.get_mut(index)?.as_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Endpoint<E>> {
        self.list.iter().flatten()
    }

    /// The number of slots, including the free ones.
    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    /// The position of the endpoint with this connection, which may still be opening.
    pub(super) fn by_connection(&self, connection: ConnectionId) -> Option<EndpointIndex> {
        (0..self.len()).find(|&index| {
            self.get(index).is_some_and(|endpoint| match endpoint.link {
                Link::Up(id) | Link::Connecting(id) => id == connection,
                Link::Down => false,
            })
        })
    }

    pub(super) fn any_up(&self) -> bool {
        self.iter().any(|endpoint| endpoint.connection().is_some())
    }

    /// The next connected endpoint, in round-robin order.
    pub(super) fn rotate(&mut self) -> Option<EndpointIndex> {
        self.rotate_but(None)
    }

    /// The next connected endpoint other than `avoid`, in round-robin order.
    pub(super) fn rotate_but(&mut self, avoid: Option<EndpointIndex>) -> Option<EndpointIndex> {
        self.rotate_to(|index, endpoint| Some(index) != avoid && endpoint.connection().is_some())
    }

    /// The next endpoint that is not connected, in round-robin order.
    pub(super) fn rotate_down(&mut self) -> Option<EndpointIndex> {
        self.rotate_to(|_, endpoint| endpoint.link == Link::Down)
    }

    /// The next member or given endpoint, in round-robin order, whether it is connected or not.
    pub(super) fn rotate_all(&mut self) -> Option<EndpointIndex> {
        self.rotate_to(|_, endpoint| endpoint.member || endpoint.given)
    }

    fn rotate_to(
        &mut self,
        fits: impl Fn(EndpointIndex, &Endpoint<E>) -> bool,
    ) -> Option<EndpointIndex> {
        let count = self.list.len();
        // Start after the last choice, and return to it only if no other endpoint is eligible.
        let index = (1..=count)
            .map(|step| (self.rotation + step) % count)
            .find(|&index| {
                self.get(index)
                    .is_some_and(|endpoint| fits(index, endpoint))
            })?;

        self.rotation = index;
        Some(index)
    }

    pub(super) fn report(&self) -> Vec<EndpointReport<E>> {
        let report = |endpoint: &Endpoint<E>| EndpointReport {
            address: endpoint.address.clone(),
            state: endpoint.state.clone(),
        };
        self.iter().map(report).collect()
    }

    /// All addresses: first the connected ones, then the other members, then the other given ones.
    pub(super) fn addresses(&self) -> Vec<String> {
        let mut all: Vec<&Endpoint<E>> = self.iter().collect();
        all.sort_by_key(|endpoint| (endpoint.connection().is_none(), !endpoint.member));
        all.iter()
            .map(|endpoint| endpoint.address.clone())
            .collect()
    }
}

fn fits(address: &str) -> bool {
    !address.is_empty() && address.len() <= ADDRESS_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    type Endpoints = super::Endpoints<raft_node_protocol::Never>;

    fn known(endpoints: &Endpoints) -> Vec<&str> {
        endpoints.iter().map(|e| e.address.as_str()).collect()
    }

    fn members(at: u64, addresses: &[&str]) -> MemberAddresses {
        MemberAddresses {
            at,
            addresses: addresses.iter().map(|&address| address.into()).collect(),
        }
    }

    #[test]
    fn members_are_replaced_by_newer_ones_and_given_addresses_stay() {
        let mut endpoints = Endpoints::new(["a:1", "b:1", "a:1"].map(str::to_owned));
        assert_eq!(known(&endpoints), ["a:1", "b:1"]);
        endpoints.set_members(&members(5, &["b:1", "c:1", "", &"x".repeat(1025)]));
        assert_eq!(known(&endpoints), ["a:1", "b:1", "c:1"]);
        endpoints.set_members(&members(7, &["d:1"]));
        assert_eq!(known(&endpoints), ["a:1", "b:1", "d:1"]);
        endpoints.set_members(&members(5, &["c:1"]));
        assert_eq!(
            known(&endpoints),
            ["a:1", "b:1", "d:1"],
            "a node was behind"
        );
    }

    #[test]
    fn an_old_address_of_a_member_is_removed_when_its_connection_ends() {
        let mut endpoints = Endpoints::new(["a:1".to_owned()]);
        endpoints.set_members(&members(5, &["b:1"]));
        let index = endpoints.index_of("b:1");
        endpoints.get_mut(index).unwrap().link = Link::Up(ConnectionId(1));
        endpoints.set_members(&members(7, &["c:1"]));
        assert_eq!(known(&endpoints), ["a:1", "b:1", "c:1"]);
        assert_eq!(endpoints.addresses(), ["b:1", "c:1", "a:1"]);
        endpoints.get_mut(index).unwrap().link = Link::Down;
        endpoints.remove_unused(index);
        assert_eq!(known(&endpoints), ["a:1", "c:1"]);
    }

    #[test]
    fn the_rotation_visits_every_connected_endpoint() {
        let mut endpoints = Endpoints::new(["a", "b", "c"].map(str::to_owned));
        assert_eq!(endpoints.rotate(), None);
        endpoints.get_mut(0).unwrap().link = Link::Up(ConnectionId(1));
        endpoints.get_mut(2).unwrap().link = Link::Up(ConnectionId(2));
        let visited: Vec<_> = (0..4).map(|_| endpoints.rotate()).collect();
        assert_eq!(visited, [Some(2), Some(0), Some(2), Some(0)]);
    }
}
