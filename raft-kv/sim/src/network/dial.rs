//! Opens connections, and gives up if there is no response.

use std::sync::Arc;
use std::time::Duration;

use raft_core::NodeId;
use raft_kv_api::wire;
use raft_net_tcp::advanced::Connection;
use raft_net_tcp::{Local, ProcessIdentity, Role};
use raft_node_replica::wire::{NodeInfo, encode_node_info};

use crate::app::App;
use crate::network::{Endpoint, Link, LinkEnd, LinkId, Packet, Path, Pipe, Side};
use crate::node::host::host_at;
use crate::world::{Checked, Event, World};

impl<A: App> World<A> {
    pub(crate) fn dial(
        &mut self,
        id: LinkId,
        from: Endpoint,
        to: usize,
        expected: Option<NodeId>,
        role: Role,
    ) {
        self.dial_on(Path::Direct, id, from, to, expected, role);
    }

    fn dial_on(
        &mut self,
        path: Path,
        id: LinkId,
        from: Endpoint,
        to: usize,
        expected: Option<NodeId>,
        role: Role,
    ) {
        let to = Endpoint::Host(to);
        let end = |endpoint| LinkEnd {
            endpoint,
            machine: None,
            peer: None,
            remote: None,
            unverified: None,
            timer: None,
        };
        let link = Link {
            path,
            dialer: end(from),
            acceptor: end(to),
            to_acceptor: Pipe::default(),
            to_dialer: Pipe::default(),
            dialing: true,
            expected,
            role,
        };
        let is_blocked = |channel| self.net.blocked_channels.contains(&channel);
        let is_cut =
            self.net.is_link_cut(&link, Side::Dialer) || link.channel().is_some_and(is_blocked);
        self.net.links.insert(id, link);

        // Across a partition, the request is lost, and only the deadline below ends the attempt.
        if !is_cut {
            let delay = self.draw_latency();
            self.events
                .schedule_in(delay, Event::DialArrived { link: id });
        }

        // A real node starts a new attempt after this time, beside the one that gets no response.
        let timeout = self
            .net_config()
            .backoff
            .max
            .max(Duration::from_millis(200));
        let at = self.virtual_time(from, self.local_time(from) + timeout);
        self.events.schedule(at, Event::DialDeadline { link: id });
    }

    pub(crate) fn dial_client(
        &mut self,
        client: usize,
        link: LinkId,
        address: &str,
        cluster: [u8; 16],
        path: Path,
    ) {
        let Some(host) = host_at(address).filter(|host| *host < self.hosts.len()) else {
            return;
        };

        let path = match path {
            Path::Through(via) if self.hosts[via].process.is_none() => Path::Blocked,
            path => path,
        };
        self.dial_on(
            path,
            link,
            Endpoint::Client(client),
            host,
            None,
            Role::Client,
        );
        if let Some(made) = self.net.links.get_mut(&link) {
            // The hello of the client needs this when the connection is open.
            made.dialer.remote = Some(ProcessIdentity {
                cluster,
                ..ProcessIdentity::default()
            });
        }
    }

    /// A connection request arrives. The operating system accepts it if a process listens.
    pub(crate) fn dial_arrived(&mut self, id: LinkId) {
        let now_config = Arc::new(self.net_config());
        let Some(link) = self.net.links.get(&id) else {
            return;
        };

        let (_, to) = link.route(Side::Dialer);
        let Endpoint::Host(host) = to else { return };
        // Nobody responds, so the dialer waits until its time limit.
        if !self.hosts[host].has_power || self.net.is_link_cut(link, Side::Acceptor) {
            return;
        }

        let up = self.hosts[host].process.is_some();
        if up {
            let local = self.local_time(to);
            if let Some(link) = self.net.links.get_mut(&id) {
                link.acceptor.machine = Some(Connection::accept(now_config, local));
            }
            self.schedule_timer(id, Side::Acceptor);
        }

        let delay = self.draw_latency();
        self.events
            .schedule_in(delay, Event::DialResponse { link: id, up });
    }

    /// The dialer learns whether it was accepted, and then sends its hello.
    pub(crate) fn on_dial_response(&mut self, id: LinkId, up: bool) -> Checked {
        let config = Arc::new(self.net_config());
        let Some(link) = self.net.links.get(&id) else {
            return Ok(());
        };

        let endpoint = link.dialer.endpoint;
        let expected = link.expected;
        let role = link.role;

        // The attempt has already timed out.
        if !link.dialing {
            return Ok(());
        }
        if !up {
            return self.fail_dial(id, Side::Dialer, "connection refused");
        }

        let local = match endpoint {
            Endpoint::Host(host) => {
                let Some(process) = &self.hosts[host].process else {
                    return Ok(());
                };
                process.handshake.0.local_hello()
            }
            Endpoint::Client(_) => {
                let identity = link.dialer.remote.unwrap_or_default();
                Local::new(wire::PROTOCOL_VERSIONS, identity)
            }
            Endpoint::ForeignProcess => match link.dialer.remote {
                Some(identity) => Local {
                    application: encode_node_info(&NodeInfo::default()),
                    ..Local::new(wire::PROTOCOL_VERSIONS, identity)
                },
                None => {
                    self.send_noise(id);
                    return Ok(());
                }
            },
        };

        let now = self.local_time(endpoint);
        let connection = Connection::dial(config, role, &local, expected.map(|node| node.0), now);
        if let Some(link) = self.net.links.get_mut(&id) {
            link.dialing = false;
            link.dialer.remote = None;
            link.dialer.machine = Some(connection);
        }

        self.transmit(id, Side::Dialer);
        Ok(())
    }

    /// Sends random bytes instead of a hello.
    fn send_noise(&mut self, id: LinkId) {
        let mut noise = vec![0; self.rngs.net.usize(1..300)];
        self.rngs.net.fill(&mut noise);

        if let Some(link) = self.net.links.get_mut(&id) {
            link.dialing = false;
        }
        self.send_packet(id, Side::Dialer, Packet::Bytes(vec![noise.into()]));
        self.remove_if_gone(id);
    }

    /// Connects to a node from outside of the cluster, with a false `identity` or with random
    /// bytes.
    pub(crate) fn dial_as_foreign_process(&mut self, to: usize, identity: Option<ProcessIdentity>) {
        let id = self.net.fresh_id();
        self.dial(id, Endpoint::ForeignProcess, to, None, Role::Peer);
        if let Some(link) = self.net.links.get_mut(&id) {
            link.dialer.remote = identity;
        }
    }

    pub(crate) fn dial_deadline(&mut self, id: LinkId) -> Checked {
        let waits = self.net.links.get(&id).is_some_and(|link| {
            link.dialing || (link.dialer.machine.is_some() && link.dialer.remote.is_none())
        });
        if waits {
            return self.fail_dial(id, Side::Dialer, "no connection in time");
        }
        Ok(())
    }
}
