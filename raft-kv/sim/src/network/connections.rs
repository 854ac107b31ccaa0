//! Transports data between the real connection state machines of both ends.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_kv_api::wire::DecodeError;
use raft_net_tcp::advanced::{Connection, Event as NetEvent};
use raft_net_tcp::{CloseReason, Frame, Hello, Policy, Refusal, Role};
use raft_node_protocol::wire::kind;
use raft_node_replica::wire::decode_envelope;
use raft_node_replica::{PeerEvent, type_conversions};
use raft_node_runtime::{UnverifiedConnection, decode_frame, disconnected_event};

use crate::app::{App, ClientRequest, OutgoingFrame};
use crate::coverage::Mark;
use crate::event_queue::Time;
use crate::invariants::Violation;
use crate::network::{Endpoint, LinkId, Packet, Path, Side};
use crate::random::random_duration;
use crate::world::{Checked, Event, World};

/// The largest packet that passes a link which loses large packets.
const SMALL_PACKET_BYTES_MAX: usize = 1400;

impl<A: App> World<A> {
    /// Draws the latency of a packet.
    pub(crate) fn draw_latency(&mut self) -> Duration {
        let (least, most) = self.setup.tuning.latency;
        random_duration(&mut self.rngs.net, least, most)
    }

    /// Returns the time that the clock of an endpoint shows.
    pub(crate) fn local_time(&self, endpoint: Endpoint) -> Duration {
        match endpoint {
            Endpoint::Host(host) => self.hosts[host].clock.local_time(self.now()),
            Endpoint::Client(_) | Endpoint::ForeignProcess => self.now(),
        }
    }

    pub(crate) fn virtual_time(&self, endpoint: Endpoint, local: Duration) -> Time {
        match endpoint {
            Endpoint::Host(host) => self.hosts[host].clock.virtual_time(local),
            Endpoint::Client(_) | Endpoint::ForeignProcess => local,
        }
    }

    /// Sends the pending data of one end, schedules its timer, and drops it if it is closed.
    pub(crate) fn transmit(&mut self, id: LinkId, side: Side) {
        let Some(link) = self.net.links.get_mut(&id) else {
            return;
        };

        let endpoint = link.end(side).endpoint;
        let local = self.local_time(endpoint);
        let Some(connection) = self.connection(id, side) else {
            return;
        };

        let bytes = connection.take_transmit(local);
        let over = connection.close_reason().is_some();
        if !bytes.is_empty() {
            self.send_packet(id, side, Packet::Bytes(bytes));
        }

        // The other side learns of the end after the last bytes.
        if over {
            self.send_packet(id, side, Packet::Closed);
            if let Some(link) = self.net.links.get_mut(&id) {
                link.end(side).machine = None;
            }
            self.remove_if_gone(id);
        } else {
            self.schedule_timer(id, side);
        }
    }

    /// Sends a packet. It is delivered after all earlier ones in the same direction.
    pub(crate) fn send_packet(&mut self, id: LinkId, from_side: Side, packet: Packet) {
        let link = self.net.links.get(&id);
        let is_cut = link.is_some_and(|link| self.net.is_link_cut(link, from_side));
        let Some(link) = self.net.links.get_mut(&id) else {
            return;
        };

        let is_stalled = link.role == Role::PeerBulk
            && from_side == Side::Dialer
            && link.dialer.remote.is_some()
            && (self.net.stalled_entries.contains(&link.dialer.endpoint)
                || self.net.starved_nodes.contains(&link.acceptor.endpoint));
        let route = link.route(from_side);
        let is_too_large = self.net.lossy_pairs.contains(&route)
            && matches!(&packet, Packet::Bytes(chunks)
                if chunks.iter().map(Bytes::len).sum::<usize>() > SMALL_PACKET_BYTES_MAX);
        let pipe = link.pipe(from_side);
        // The connection does not recover, because TCP never skips lost bytes.
        pipe.black_hole |= is_stalled || is_too_large;
        // The sender notices nothing.
        if pipe.black_hole {
            return;
        }

        let packet = match packet {
            Packet::Bytes(chunks) if std::mem::take(&mut pipe.garbles) => {
                Packet::Bytes(garble(&chunks, &mut self.rngs.net))
            }
            packet => packet,
        };

        // A packet must not overtake those that wait for the end of a partition.
        if !pipe.held_back.is_empty() || is_cut {
            if let Some(link) = self.net.links.get_mut(&id) {
                link.pipe(from_side).held_back.push_back(packet);
            }
            return;
        }

        let delay = self.draw_latency() + self.net.delays.get(&route).copied().unwrap_or_default();
        let now = self.now();
        let Some(link) = self.net.links.get_mut(&id) else {
            return;
        };
        let pipe = link.pipe(from_side);

        // TCP delivers in order.
        let at = (now + delay).max(pipe.last_arrival);
        pipe.last_arrival = at;

        let to = from_side.other();
        self.events.schedule(
            at,
            Event::Deliver {
                link: id,
                to,
                packet,
            },
        );
    }

    /// Sends the packets that were held back by a partition that has healed.
    pub(crate) fn release_packets(&mut self) {
        let ids: Vec<LinkId> = self.net.links.keys().copied().collect();
        for id in ids {
            for side in [Side::Dialer, Side::Acceptor] {
                let link = self.net.links.get(&id);
                if link.is_none_or(|link| self.net.is_link_cut(link, side)) {
                    continue;
                }

                let Some(link) = self.net.links.get_mut(&id) else {
                    continue;
                };
                let held_back = std::mem::take(&mut link.pipe(side).held_back);
                for packet in held_back {
                    self.send_packet(id, side, packet);
                }
            }
        }
    }

    /// A packet arrives.
    pub(crate) fn deliver(&mut self, id: LinkId, side: Side, packet: Packet) -> Checked {
        let Some(link) = self.net.links.get_mut(&id) else {
            return Ok(());
        };

        let endpoint = link.end(side).endpoint;
        if let Endpoint::Host(host) = endpoint
            && !self.hosts[host].has_power
        {
            return Ok(());
        }

        let local = self.local_time(endpoint);
        let Some(connection) = self.connection(id, side) else {
            // No process has this connection any more, so the operating system resets it.
            if matches!(packet, Packet::Bytes(_)) {
                self.send_packet(id, side, Packet::Reset);
            }
            return Ok(());
        };

        match packet {
            Packet::Bytes(chunks) => {
                for chunk in chunks {
                    connection.receive(&chunk, local);
                }
            }
            Packet::Closed => connection.handle_end(),
            Packet::Reset => connection.handle_error(std::io::ErrorKind::ConnectionReset),
        }
        self.handle_events(id, side)
    }

    pub(crate) fn schedule_timer(&mut self, id: LinkId, side: Side) {
        let Some(link) = self.net.links.get(&id) else {
            return;
        };
        let end = link.end_ref(side);
        let Some(deadline) = end.machine.as_ref().and_then(Connection::deadline) else {
            return;
        };

        let at = self.virtual_time(end.endpoint, deadline).max(self.now());
        // The earlier timer schedules the next one.
        if end.timer.is_some_and(|planned| planned <= at) {
            return;
        }

        if let Some(link) = self.net.links.get_mut(&id) {
            link.end(side).timer = Some(at);
        }
        self.events.schedule(at, Event::Timer { link: id, side });
    }

    pub(crate) fn on_connection_timer(&mut self, id: LinkId, side: Side) -> Checked {
        let now = self.now();
        let Some(link) = self.net.links.get_mut(&id) else {
            return Ok(());
        };

        let end = link.end(side);
        if end.timer.is_some_and(|planned| planned <= now) {
            end.timer = None;
        }

        let endpoint = end.endpoint;
        let local = self.local_time(endpoint);
        // The deadline may have moved since the timer was set.
        if let Some(connection) = self.connection(id, side)
            && connection
                .deadline()
                .is_some_and(|deadline| deadline <= local)
        {
            connection.handle_timeout(local);
            return self.handle_events(id, side);
        }

        self.schedule_timer(id, side);
        Ok(())
    }

    /// Handles all events of one end of a connection.
    fn handle_events(&mut self, id: LinkId, side: Side) -> Checked {
        while let Some(event) = self.connection(id, side).and_then(Connection::next_event) {
            match event {
                NetEvent::Hello(hello) => self.on_hello(id, side, &hello)?,
                NetEvent::Frame(frame) => self.on_frame(id, side, frame)?,
                NetEvent::Closed(reason) => self.on_closed(id, side, &reason)?,
            }
        }

        self.transmit(id, side);
        Ok(())
    }

    /// Asks the policy about each open connection of the same node, as the real listener does. That
    /// one also closes earlier connections. Here they stay, and deliver late messages.
    fn check_duplicates(
        &self,
        host: usize,
        policy: &impl Policy,
        hello: &Hello,
    ) -> Result<(), Refusal> {
        self.net
            .links
            .values()
            .map(|link| &link.acceptor)
            .filter(|end| end.endpoint == Endpoint::Host(host) && end.machine.is_some())
            .filter_map(|end| end.peer.as_ref())
            .filter(|connected| connected.identity.node == hello.identity.node)
            .try_for_each(|connected| policy.admit_duplicate(hello, connected))
    }

    /// Another node has connected. Its messages are held back until it is verified.
    fn on_peer_accepted(&mut self, host: usize, id: LinkId, hello: &Hello) {
        if let Some(link) = self.net.links.get_mut(&id) {
            link.acceptor.peer = Some(hello.clone());
            link.acceptor.unverified = Some(UnverifiedConnection::new(hello.clone()));
        }

        let connected = PeerEvent::Connected {
            from: type_conversions::member_from_handshake(&hello.identity),
            address: None,
        };
        self.queue_peer_event(host, connected);
        self.release_verified(host);
    }

    /// Delivers the held messages of the peers that a node has verified.
    fn release_verified(&mut self, host: usize) {
        let Some(process) = &self.hosts[host].process else {
            return;
        };

        let verified = process.handshake.0.verified_peers();
        let mut events = Vec::new();
        for link in self.net.links.values_mut() {
            let end = &mut link.acceptor;
            if end.endpoint == Endpoint::Host(host)
                && end.machine.is_some()
                && end
                    .peer
                    .as_ref()
                    .is_some_and(|peer| verified.is_verified(peer))
                && let Some(unverified) = end.unverified.take()
            {
                events.extend(unverified.into_events());
            }
        }

        for event in events {
            self.queue_peer_event(host, event);
        }
    }

    pub(super) fn queue_peer_event(&mut self, host: usize, event: PeerEvent) {
        if let Some(process) = &mut self.hosts[host].process {
            process.inbox.peer_events.push(event);
            self.schedule_round(host);
        }
    }

    /// Lets a node accept or refuse a connection. Clients accept every node.
    fn admit(&mut self, id: LinkId, side: Side, host: usize, hello: &Hello) {
        let Some(process) = &self.hosts[host].process else {
            return;
        };
        let local = process.handshake.0.local_hello();
        let mut admitted = process.handshake.admit(hello);
        if side == Side::Acceptor && hello.role != Role::Client && admitted.is_ok() {
            admitted = self.check_duplicates(host, &process.handshake, hello);
            if admitted.is_err() {
                self.hit_mark(Mark::SecondProcessRefused);
            }
        }

        let now = self.local_time(Endpoint::Host(host));
        let Some(connection) = self.connection(id, side) else {
            return;
        };
        match (side, admitted) {
            (Side::Acceptor, admitted) => {
                connection.admit(&local, |_| admitted, now);
            }
            (Side::Dialer, Err(refusal)) => connection.refuse(refusal),
            (Side::Dialer, Ok(())) => {}
        }
    }

    fn on_hello(&mut self, id: LinkId, side: Side, hello: &Hello) -> Checked {
        let Some(endpoint) = self
            .net
            .links
            .get(&id)
            .map(|link| link.end_ref(side).endpoint)
        else {
            return Ok(());
        };

        if let Endpoint::Host(host) = endpoint {
            self.admit(id, side, host, hello);
        }
        let Some(connection) = self.connection(id, side) else {
            return Ok(());
        };
        if connection.close_reason().is_some() {
            self.hit_mark(Mark::HandshakeRefused);
            return Ok(());
        }

        if let Some(link) = self.net.links.get_mut(&id) {
            link.end(side).remote = Some(hello.identity);
        }

        match (side, endpoint) {
            (Side::Dialer, Endpoint::Host(host)) => {
                self.peer_open(host, id, hello);
                self.report_connection(host, hello);
                if let Some(process) = &self.hosts[host].process
                    && hello.role == Role::Peer
                {
                    process.handshake.0.verified_peers().record(hello);
                    self.release_verified(host);
                }
            }
            (Side::Dialer, Endpoint::Client(client)) => {
                self.with_app(|app, sim| app.on_connected(client, id, hello, sim))?;
            }
            (Side::Dialer, Endpoint::ForeignProcess) => {
                return Err(Violation {
                    invariant: "no foreign process is accepted",
                    what: format!(
                        "node {} accepted the handshake of a foreign process",
                        hello.identity.node
                    ),
                });
            }
            (Side::Acceptor, Endpoint::Host(host)) if hello.role != Role::Client => {
                self.on_peer_accepted(host, id, hello);
            }
            (Side::Acceptor, Endpoint::Host(host)) => {
                self.with_app_and_replica(host, |app, replica, sim| {
                    app.on_client_accepted(replica, id, sim);
                })?;
            }
            (Side::Acceptor, _) => {}
        }

        Ok(())
    }

    fn on_frame(&mut self, id: LinkId, side: Side, frame: Frame) -> Checked {
        let Some(link) = self.net.links.get_mut(&id) else {
            return Ok(());
        };

        let role = link.role;
        let end = link.end(side);
        let remote = end.remote.unwrap_or_default();

        match (end.endpoint, role) {
            (Endpoint::ForeignProcess, _) => Ok(()),
            (Endpoint::Client(client), _) => {
                self.with_app(|app, sim| app.on_response(client, id, frame, sim))
            }
            (Endpoint::Host(host), Role::Client) => self.on_client_request(host, id, frame),
            // Nodes send messages only on the connections that they opened.
            (Endpoint::Host(_), _) if side == Side::Dialer => Ok(()),
            (Endpoint::Host(host), _) => {
                let from = type_conversions::member_from_handshake(&remote);
                let event = match &mut end.unverified {
                    Some(unverified) => unverified.buffer_frame(frame.clone()),
                    None => decode_frame(&remote, frame.clone())
                        .map(|message| PeerEvent::Message { from, message }),
                };
                match event {
                    Ok(event) => self.queue_peer_event(host, event),
                    // A replayed message of an earlier process does not match the handshake.
                    Err(_) if is_valid_envelope(frame) => self.close_end(id, side),
                    Err(error) => return Err(undecodable(error)),
                }
                Ok(())
            }
        }
    }

    fn on_client_request(&mut self, host: usize, id: LinkId, frame: Frame) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        match self.app.on_request(&mut process.replica, id, frame) {
            ClientRequest::Write(command, waiter) => process.inbox.writes.push((command, waiter)),
            ClientRequest::Read(request) => process.inbox.reads.push(request),
            ClientRequest::Status(waiter) => process.inbox.statuses.push(waiter),
            ClientRequest::Handled => {}
            ClientRequest::HangUp => {
                self.app.client_closed(host, id);
                self.close_end(id, Side::Acceptor);
                return Ok(());
            }
        }

        self.schedule_round(host);
        Ok(())
    }

    /// Sends a frame. A closed connection drops it.
    pub(crate) fn send_on(&mut self, id: LinkId, side: Side, frame: OutgoingFrame) -> Checked {
        if let Some(connection) = self.connection(id, side) {
            let _ = connection.send(frame.kind, frame.request_id, &frame.body.into());
            self.transmit(id, side);
        }
        Ok(())
    }

    fn on_closed(&mut self, id: LinkId, side: Side, reason: &CloseReason) -> Checked {
        match reason {
            CloseReason::Silence { .. } => self.hit_mark(Mark::Silence),
            CloseReason::HeaderChecksum | CloseReason::BodyChecksum { .. } => {
                self.hit_mark(Mark::FrameDamaged);
            }
            CloseReason::WrongProtocol(_) | CloseReason::NoHello { .. } => {
                self.hit_mark(Mark::NotUnderstood);
            }
            _ => {}
        }

        self.report_peer_disconnect(id, side, reason);
        let why = reason.to_string();
        self.notify_closed(id, side, &why)
    }

    /// Tells a node that another node closed its connection.
    fn report_peer_disconnect(&mut self, id: LinkId, side: Side, reason: &CloseReason) {
        if let Some(end) = self.net.links.get(&id).map(|link| link.end_ref(side))
            && let Endpoint::Host(host) = end.endpoint
            && let Some(peer) = &end.peer
            && end.unverified.is_none()
            && let Some(event) = disconnected_event(&peer.identity, reason)
        {
            self.queue_peer_event(host, event);
        }
    }

    /// Notifies one end that the connection is closed.
    pub(crate) fn notify_closed(&mut self, id: LinkId, side: Side, why: &str) -> Checked {
        let Some(endpoint) = self
            .net
            .links
            .get(&id)
            .map(|link| link.end_ref(side).endpoint)
        else {
            return Ok(());
        };

        match (side, endpoint) {
            (Side::Dialer, Endpoint::Host(host)) => {
                self.peer_lost(host, id);
                self.report_connections(host);
                Ok(())
            }
            (Side::Dialer, Endpoint::Client(client)) => {
                self.with_app(|app, sim| app.on_disconnected(client, id, why, sim))
            }
            (Side::Acceptor, Endpoint::Host(host)) if self.role_of(id) == Role::Client => {
                self.app.client_closed(host, id);
                Ok(())
            }
            (Side::Acceptor, _) | (_, Endpoint::ForeignProcess) => Ok(()),
        }
    }

    /// Closes a connection that could not be opened.
    pub(crate) fn fail_dial(&mut self, id: LinkId, side: Side, why: &str) -> Checked {
        self.notify_closed(id, side, why)?;

        if let Some(link) = self.net.links.get_mut(&id) {
            link.dialing = false;
        }

        if let Some(connection) = self.connection(id, side) {
            connection.close();
            // The owner of this end knows already.
            while connection.next_event().is_some() {}
            self.transmit(id, side);
        } else {
            // The other end times out.
            self.remove_if_gone(id);
        }

        Ok(())
    }

    /// Closes one end of a connection, without telling its owner.
    pub(crate) fn close_end(&mut self, id: LinkId, side: Side) {
        if let Some(connection) = self.connection(id, side) {
            connection.close();
            while connection.next_event().is_some() {}
            self.transmit(id, side);
        } else {
            if let Some(link) = self.net.links.get_mut(&id) {
                link.dialing &= side != Side::Dialer;
            }
            self.remove_if_gone(id);
        }
    }

    /// Removes a connection if both ends are gone.
    pub(crate) fn remove_if_gone(&mut self, id: LinkId) {
        let gone = self.net.links.get(&id).is_some_and(|link| {
            !link.dialing && link.dialer.machine.is_none() && link.acceptor.machine.is_none()
        });
        if gone {
            self.net.links.remove(&id);
        }
    }

    /// Drops all connections of an endpoint whose process has ended. If the machine has power, the
    /// other ends get a reset.
    pub(crate) fn drop_connections(&mut self, endpoint: Endpoint) {
        let told = !matches!(endpoint, Endpoint::Host(host) if !self.hosts[host].has_power);
        for (id, side) in self.net.connections_of(endpoint) {
            let Some(link) = self.net.links.get_mut(&id) else {
                continue;
            };

            link.dialing &= side != Side::Dialer;
            let had = link.end(side).machine.take().is_some();
            if had && told {
                self.send_packet(id, side, Packet::Reset);
            }

            self.remove_if_gone(id);
        }

        if let Endpoint::Host(host) = endpoint {
            self.drop_forwarded(host, told);
        }
    }

    /// Ends the connections that a node has forwarded. Unless they are `told`, their ends only
    /// notice the silence.
    fn drop_forwarded(&mut self, host: usize, told: bool) {
        let links = self.net.links.iter();
        let forwarded = links.filter(|(_, link)| link.path == Path::Through(host));
        let forwarded: Vec<LinkId> = forwarded.map(|(id, _)| *id).collect();

        for id in forwarded {
            for side in [Side::Dialer, Side::Acceptor] {
                if told {
                    self.send_packet(id, side, Packet::Reset);
                }
                if let Some(link) = self.net.links.get_mut(&id) {
                    link.pipe(side).black_hole = true;
                }
            }
        }
    }
}

impl<A: App> World<A> {
    /// Resets a connection at both ends.
    pub(crate) fn reset_connection(&mut self, id: LinkId) -> Checked {
        for side in [Side::Dialer, Side::Acceptor] {
            let Some(link) = self.net.links.get(&id) else {
                return Ok(());
            };

            let paused = matches!(link.end_ref(side).endpoint, Endpoint::Host(host) if self.hosts[host].paused);
            // A suspended process notices this only when it continues.
            if paused {
                let packet = Packet::Reset;
                self.events.schedule_in(
                    Duration::ZERO,
                    Event::Deliver {
                        link: id,
                        to: side,
                        packet,
                    },
                );
            } else if let Some(connection) = self.connection(id, side) {
                connection.handle_error(std::io::ErrorKind::ConnectionReset);
                self.handle_events(id, side)?;
            }
        }

        Ok(())
    }

    /// Schedules all timers of a machine again, because its clock has changed.
    pub(crate) fn reschedule_timers(&mut self, host: usize) {
        for (id, side) in self.net.connections_of(Endpoint::Host(host)) {
            if let Some(link) = self.net.links.get_mut(&id) {
                link.end(side).timer = None;
            }
            self.schedule_timer(id, side);
        }

        self.reschedule_wake(host);
    }
}

/// Returns the data with one byte changed.
fn garble(chunks: &[Bytes], rng: &mut Rng) -> Vec<Bytes> {
    let mut bytes = chunks.concat();
    if !bytes.is_empty() {
        let at = rng.usize(0..bytes.len());
        bytes[at] ^= rng.u8(1..);
    }
    vec![bytes.into()]
}

fn is_valid_envelope(frame: Frame) -> bool {
    frame.kind == kind::ENVELOPE && decode_envelope(frame.body).is_ok()
}

/// The simulated network delivers frames unchanged or not at all, so the sender is at fault.
fn undecodable(error: DecodeError) -> Violation {
    Violation {
        invariant: "I27 every message can be decoded",
        what: format!("a node has sent a frame that its own release cannot decode: {error}"),
    }
}
