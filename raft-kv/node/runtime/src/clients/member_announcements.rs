//! Sends the addresses of the members to all clients. A client needs them to find another node if
//! its own is removed.
//!
//! The node repeats the addresses when it learns of a leader. Clients that wait for a leader then
//! request the status at once. All other clients ignore the repetition.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};

use raft_node_protocol::access::Caller;
use raft_node_protocol::{MemberAddresses, Reply, Request, Response, wire};

use super::Clients;
use super::admission::Admission;
use super::responder::{HeldResources, OutgoingResponse, ResponseSender};
use super::response::PreparedResponse;
use crate::service::{ProtocolOf, Service};

/// The connections that subscribe to the members' addresses, and the last announced addresses.
#[derive(Debug)]
pub(super) struct Announcements<S: Service> {
    subscribers: BTreeMap<u64, Subscriber<S>>,
    last_subscription_id: u64,
    /// The addresses in the newest membership that this node has applied. None before the first.
    members: Option<MemberAddresses>,
}

#[derive(Debug)]
struct Subscriber<S: Service> {
    response_sender: ResponseSender<ProtocolOf<S>>,
    /// The client's identity. `None` if the client is unauthenticated.
    caller: Option<Caller>,
}

impl<S: Service> Default for Announcements<S> {
    fn default() -> Self {
        Self {
            subscribers: BTreeMap::new(),
            last_subscription_id: 0,
            members: None,
        }
    }
}

impl<S: Service> Clients<S> {
    /// Sends the members' addresses to every client that has permission to see them. Called after a
    /// membership change is committed.
    pub(crate) fn announce_members(&self, members: MemberAddresses) {
        let mut announcements = self.announcements();
        for subscriber in announcements.subscribers.values() {
            self.send_addresses(subscriber, &members);
        }

        // Keep the addresses for clients that connect later.
        announcements.members = Some(members);
    }

    /// Sends the addresses again, which also wakes the clients that wait for a leader.
    pub(super) fn repeat_announcement(&self) {
        let announcements = self.announcements();
        if let Some(members) = &announcements.members {
            for subscriber in announcements.subscribers.values() {
                self.send_addresses(subscriber, members);
            }
        }
    }

    /// Sends the members' addresses to a subscriber, if it has permission to read the status.
    fn send_addresses(&self, subscriber: &Subscriber<S>, members: &MemberAddresses) {
        if !self.may_announce.load(Ordering::Relaxed) {
            return;
        }
        let (Some(caller), Some(rules)) = (&subscriber.caller, self.rules()) else {
            return;
        };

        let observed = *self.observed();
        let admission = Admission {
            caller,
            rules: &rules,
            observed,
        };
        if admission.authorize(&Request::Status).is_err() {
            return;
        }

        let response = Response {
            header: observed.header,
            body: Ok(Reply::Addresses(members.clone())),
        };
        // Sending fails only if the connection has ended.
        let _ = subscriber.response_sender.send(Box::new(OutgoingResponse {
            request_id: wire::UNSOLICITED_REQUEST_ID,
            response: PreparedResponse::Response(response),
            held: HeldResources::Nothing,
        }));
    }

    /// Locks the subscribers. The lock is never poisoned, because no holder panics.
    fn announcements(&self) -> MutexGuard<'_, Announcements<S>> {
        self.announcements
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection's subscription to the members' addresses. Dropping it unsubscribes.
pub(super) struct Subscription<S: Service> {
    clients: Arc<Clients<S>>,
    id: u64,
}

impl<S: Service> Subscription<S> {
    pub(super) fn new(
        clients: &Arc<Clients<S>>,
        response_sender: ResponseSender<ProtocolOf<S>>,
        caller: Option<Caller>,
    ) -> Self {
        let subscriber = Subscriber {
            response_sender,
            caller,
        };
        let mut announcements = clients.announcements();
        // Send the current addresses at once, because the new client may only know old ones.
        if let Some(members) = &announcements.members {
            clients.send_addresses(&subscriber, members);
        }

        announcements.last_subscription_id += 1;
        let id = announcements.last_subscription_id;
        announcements.subscribers.insert(id, subscriber);
        Self {
            clients: clients.clone(),
            id,
        }
    }
}

impl<S: Service> Drop for Subscription<S> {
    fn drop(&mut self) {
        let subscriber = self.clients.announcements().subscribers.remove(&self.id);
        // Drop the subscriber after the lock is released, because the messages in its channel may
        // be dropped with it.
        drop(subscriber);
    }
}
