//! The server side of the client connections: requests, watches and the addresses of the members.
//!
//! Decoding, validation, limits and answers are the production code. So is [`Watchers`], which
//! selects the changes to send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raft_kv_api::access::Caller;
use raft_kv_api::wire::{self, NOT_ASKED, kind};
use raft_kv_api::{
    Header, KvReply, MemberAddresses, Reply, RequestError, Response, Watch, WatchReply,
};
use raft_kv_service::watchers::{Bounds, Notification, WatchId, Watchers};
use raft_kv_service::{KvRules, WatchRequest, status};
use raft_kv_store::Store;
use raft_net_tcp::Frame;
use raft_node_replica::ReadRequest;
use raft_node_runtime::{Admission, Admitted, Observed, decode};

use super::client::Client;
use super::{Kv, Waiter};
use crate::app::{ClientRequest, Context, OutgoingFrame, Sim};
use crate::network::LinkId;
use crate::random::{Purpose, stream};

pub(super) fn header(context: &Context<'_, Kv>) -> Header {
    status::header(&context.view, context.backend.store())
}

/// The client connections of a node, and the members that it announces to them.
#[derive(Clone, Default)]
pub(super) struct Clients {
    pub(super) links: BTreeSet<LinkId>,
    members: Option<MemberAddresses>,
}

/// The watches of all nodes.
pub(super) struct Watching {
    bounds: Bounds,
    nodes: Vec<Watchers<LinkId>>,
    /// For each watch, its node and the sizes of the messages in flight.
    in_flight: BTreeMap<WatchId<LinkId>, (usize, VecDeque<u64>)>,
}

impl Watching {
    /// In half of the runs, the limits are small enough to be reached.
    pub(super) fn new(seed: u64, hosts: usize) -> Self {
        let mut rng = stream(seed, Purpose::Coordination, 1 << 16);
        let bounds = if rng.bool() {
            Bounds {
                window_bytes: rng.u64(600..6000),
                in_flight_bytes_max: rng.u64(3000..200_000),
                chunk_bytes: rng.u64(200..3000),
                message_bytes_max: rng.u64(200..1200),
                work_max: rng.usize(20..400),
                progress_every_ms: rng.u64(500..3000),
            }
        } else {
            Bounds {
                progress_every_ms: 3000,
                ..Bounds::default()
            }
        };

        Self {
            bounds,
            nodes: (0..hosts).map(|_| Watchers::new(bounds)).collect(),
            in_flight: BTreeMap::new(),
        }
    }

    /// Starts a watch.
    pub(super) fn begin(
        &mut self,
        host: usize,
        waiter: Waiter,
        caller: &Caller,
        watch: Watch,
        store: &Store,
    ) -> Result<(), RequestError> {
        let id = (waiter.link, waiter.request_id);
        self.nodes[host].begin(id, caller, watch, store)
    }

    /// Ends a watch.
    pub(super) fn end(&mut self, host: usize, waiter: Waiter) {
        let id = (waiter.link, waiter.request_id);
        self.nodes[host].end(id);
        self.sent(host, id, 0);
    }

    fn sent(&mut self, host: usize, id: WatchId<LinkId>, bytes: u64) {
        let in_flight = self.in_flight.entry(id).or_insert((host, VecDeque::new()));
        in_flight.1.push_back(bytes);
    }

    /// A client has received a message.
    pub(super) fn taken(&mut self, link: LinkId, request_id: u64) {
        if let Some((host, messages)) = self.in_flight.get_mut(&(link, request_id))
            && let Some(bytes) = messages.pop_front()
        {
            self.nodes[*host].taken(link, bytes);
        }
    }

    pub(super) fn client_closed(&mut self, host: usize, link: LinkId) {
        self.nodes[host].end_connection(link);

        let lost = self
            .in_flight
            .extract_if((link, 0)..=(link, u64::MAX), |_, _| true);
        for (_, (_, messages)) in lost {
            self.nodes[host].taken(link, messages.iter().sum());
        }
    }

    pub(super) fn stopped(&mut self, host: usize) {
        self.nodes[host] = Watchers::new(self.bounds);
        self.in_flight.retain(|_, (other, _)| *other != host);
    }
}

impl Kv {
    /// Returns who uses a connection.
    fn caller(&self, link: LinkId) -> Caller {
        let client = self
            .owners
            .get(&link)
            .and_then(|&owner| self.clients.get(owner));
        Caller {
            user: client.map_or_else(Bytes::new, Client::name),
            ..Caller::default()
        }
    }

    /// Decodes and validates a request.
    pub(super) fn admit(
        &mut self,
        context: &Context<'_, Kv>,
        link: LinkId,
        frame: Frame,
    ) -> ClientRequest<Self> {
        if frame.kind != kind::REQUEST {
            return ClientRequest::HangUp;
        }

        let waiter = Waiter {
            link,
            request_id: frame.request_id,
        };

        let host = host(context);
        let caller = self.caller(link);
        let admission = Admission {
            caller: &caller,
            rules: &KvRules(context.backend.store().rules().clone()),
            observed: Observed {
                header: header(context),
                cluster_version: context.backend.store().cluster_version(),
                leads: context.backend.store().leads(),
                hears_leader: context.view.hears_leader,
                // Nodes without certificates have no users.
                has_caught_up: caller.user.is_empty() || context.view.hears_leader,
            },
        };

        let body = frame.body;
        let request = decode(&body);
        match request.and_then(|request| admission.admit(wire::command_in(&body), request)) {
            Ok(Admitted::Write(payload)) => ClientRequest::Write(payload, waiter),
            Ok(Admitted::Read {
                request,
                freshness,
                min_applied,
                ..
            }) => ClientRequest::Read(ReadRequest {
                freshness,
                min_applied,
                waiter: (waiter, caller.user, request),
            }),
            Ok(Admitted::Status) => ClientRequest::Status(waiter),
            // No simulated client sends these.
            Ok(Admitted::Confirm { .. } | Admitted::Admin(_) | Admitted::Backup(_)) => {
                ClientRequest::HangUp
            }
            Ok(
                Admitted::OpenStream(WatchRequest::Begin(watch))
                | Admitted::Stream(WatchRequest::Begin(watch)),
            ) => {
                let store = context.backend.store();
                match self.watching.begin(host, waiter, &caller, watch, store) {
                    Ok(()) => ClientRequest::Watch,
                    Err(error) => answer_at_once(waiter, &refused(context, error)),
                }
            }
            Ok(
                Admitted::OpenStream(WatchRequest::End { request })
                | Admitted::Stream(WatchRequest::End { request }),
            ) => {
                let watch = Waiter {
                    link,
                    request_id: request,
                };
                self.watching.end(host, watch);
                answer_at_once(watch, &Self::ended(context))
            }
            Ok(
                Admitted::OpenStream(WatchRequest::Progress { request, revision })
                | Admitted::Stream(WatchRequest::Progress { request, revision }),
            ) => {
                self.watching.nodes[host].request_progress((link, request), revision);
                ClientRequest::Watch
            }
            Err(error) => answer_at_once(waiter, &refused(context, error)),
        }
    }

    pub(super) fn accept_client(
        &mut self,
        context: &Context<'_, Kv>,
        link: LinkId,
        sim: &mut Sim<'_, Self>,
    ) {
        let clients = &mut self.connected[host(context)];
        clients.links.insert(link);
        if let Some(members) = clients.members.clone() {
            send_members(context, link, members, sim);
        }
    }

    pub(super) fn tell_members(
        &mut self,
        context: &Context<'_, Kv>,
        members: MemberAddresses,
        sim: &mut Sim<'_, Self>,
    ) {
        let clients = &mut self.connected[host(context)];
        for &link in &clients.links {
            send_members(context, link, members.clone(), sim);
        }
        clients.members = Some(members);
    }

    /// Sends new changes to the clients of a node. Returns whether there is more than one round can
    /// handle.
    pub(super) fn tell(&mut self, context: &Context<'_, Kv>, sim: &mut Sim<'_, Self>) -> bool {
        let host = host(context);
        let now_ms = u64::try_from(sim.now.as_millis()).unwrap_or(u64::MAX);
        let watchers = &mut self.watching.nodes[host];
        let (notifications, mut more) =
            watchers.poll(context.backend.store(), context.backend.archive(), now_ms);

        // The result counts in the next round. Until then, the watch may end or lose its rights.
        if let Some(read) = watchers.take_read() {
            watchers.finish_read(read.run());
            more = true;
        }

        let header = header(context);
        for (id, Notification { body, bytes }) in notifications {
            self.watching.sent(host, id, bytes);
            let body = body.map(KvReply::Watch).map(Reply::App);
            let waiter = Waiter {
                link: id.0,
                request_id: id.1,
            };

            let response = Response { header, body };
            let user = self.caller(waiter.link).user;
            self.note_shown(context, &user, &response);
            Self::reply(sim, waiter, &response);
        }

        more
    }

    /// Returns the answer that a watch has ended.
    pub(super) fn ended(context: &Context<'_, Kv>) -> Response {
        Response {
            header: header(context),
            body: Ok(Reply::App(KvReply::Watch(WatchReply::Ended))),
        }
    }
}

fn refused(context: &Context<'_, Kv>, error: RequestError) -> Response {
    Response {
        header: header(context),
        body: Err(error),
    }
}

fn answer_at_once(waiter: Waiter, response: &Response) -> ClientRequest<Kv> {
    ClientRequest::Answer(OutgoingFrame {
        kind: kind::RESPONSE,
        request_id: waiter.request_id,
        body: wire::encode_response(response),
    })
}

fn host(context: &Context<'_, Kv>) -> usize {
    (context.view.node.0 - 1) as usize
}

fn send_members(
    context: &Context<'_, Kv>,
    link: LinkId,
    members: MemberAddresses,
    sim: &mut Sim<'_, Kv>,
) {
    let response = Response {
        header: header(context),
        body: Ok(Reply::Addresses(members)),
    };
    let request_id = NOT_ASKED;
    Kv::reply(sim, Waiter { link, request_id }, &response);
}
