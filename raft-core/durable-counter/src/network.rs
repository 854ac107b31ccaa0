//! The connections to the other nodes, and where their addresses come from.
//!
//! A member's address is its context in the membership. That is not enough: a new node has no
//! membership, and a node that was down may not know the present leader. So each node also tells
//! its address in the handshake.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use raft_core::{Envelope, MemberId, Membership, Raft};
use raft_net_tcp::{
    AdmitAll, Dial, Hello, Inbox, Listener, Local, NetworkConfig, Overflow, Peer, ProcessIdentity,
    Role, Versions,
};

use crate::Result;

/// The kind of the frames between nodes.
pub(crate) const ENVELOPE: u8 = 2;

pub(crate) struct Network {
    dial: Dial,
    /// The address that each sender has told. Its replacement has another `MemberId`.
    told_addresses: HashMap<MemberId, String>,
    /// One connection for each address.
    peers: HashMap<String, Peer>,
}

impl Network {
    /// Listens to nodes and clients. The other nodes must be able to connect to `address`.
    pub(crate) async fn listen(me: MemberId, address: &str) -> Result<(Network, Inbox)> {
        // The node id is enough here, because the core checks the sender of each envelope.
        let mut local = Local::new(Versions::only(1), ProcessIdentity::default());
        local.identity.node = me.node.0;
        local.application = address.to_owned().into();
        let local = move || local.clone();

        let dial = Dial::new(NetworkConfig::default(), Role::Peer, local.clone());
        let listener = Listener::bind(address, NetworkConfig::default(), local, AdmitAll).await?;
        if listener.local_addr().ip().is_unspecified() {
            return Err(format!(
                "other nodes cannot connect to {address}; give this machine's address"
            )
            .into());
        }

        let network = Network {
            dial,
            told_addresses: HashMap::new(),
            peers: HashMap::new(),
        };
        Ok((network, Inbox::new(listener)))
    }

    /// Remembers where to respond to the sender of an envelope.
    pub(crate) fn learn_address(&mut self, sender: MemberId, hello: &Hello) {
        let address = String::from_utf8_lossy(&hello.application);
        self.told_addresses.insert(sender, address.into_owned());
    }

    /// Returns whether the envelope was queued. The core repeats what is lost.
    pub(crate) fn send(
        &mut self,
        envelope: &Envelope,
        total: Option<u64>,
        membership: &Membership,
    ) -> Result<bool> {
        let Some(address) = self.address_of(envelope.to, membership) else {
            return Ok(false);
        };
        let peer = match self.peers.entry(address) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let dial = self.dial.clone();
                let peer = Peer::spawn(entry.key(), dial, Overflow::DropOldest, crate::random())?;
                entry.insert(peer)
            }
        };

        let body = postcard::to_vec(&(envelope, total))?;
        if envelope.message.is_bulk() {
            Ok(peer.try_send_bulk(ENVELOPE, 0, body).is_ok())
        } else {
            Ok(peer.try_send(ENVELOPE, 0, body).is_ok())
        }
    }

    /// Stops reconnecting to removed nodes. If one of them asks again, it still gets a response.
    pub(crate) fn forget_removed(&mut self, raft: &Raft) {
        // While this node catches up, its membership may lack the leader.
        self.told_addresses
            .retain(|id, _| Some(id.node) == raft.leader());

        let members = raft.membership().members().map(|(id, _)| id);
        let in_use: Vec<String> = members
            .chain(self.told_addresses.keys().copied())
            .filter_map(|id| self.address_of(id, raft.membership()))
            .collect();
        self.peers.retain(|address, _| in_use.contains(address));
    }

    fn address_of(&self, member: MemberId, membership: &Membership) -> Option<String> {
        // The told address is newer than this node's membership.
        if let Some(address) = self.told_addresses.get(&member) {
            return Some(address.clone());
        }
        let (_, context) = membership.members().find(|(id, _)| *id == member)?;
        Some(String::from_utf8_lossy(context).into_owned())
    }
}
