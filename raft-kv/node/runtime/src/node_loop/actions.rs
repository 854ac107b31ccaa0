//! Executes the replica's actions: sends messages, submits disk jobs, and replies to clients.

use raft_core::{Event, PersistJob};
use raft_log::OsFiles;
use raft_log::writer::SubmitError;
use raft_node_disk::restored_state;
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::{Action, CommittedMembers, Exit, Notice, PeerMessage};

use super::{ActionOf, NodeLoop, Parts, log};
use crate::clients::requests::ClientRead;
use crate::service::Service;

impl<S: Service> NodeLoop<S> {
    pub(super) fn carry_out(&mut self, action: ActionOf<S>) -> Result<(), Exit> {
        match action {
            Action::Send { to, message } => {
                if let PeerMessage::Raft(envelope) = &message {
                    self.counts.sent(envelope, self.parts.replica.ticks());
                }
                self.parts.peers.send(to, &message);
            }
            Action::Persist(job) => self.persist(job)?,
            Action::Fetch(job) => self.parts.threads.fetches.submit(job),
            Action::Work(job) => self.parts.threads.workers.submit(job),
            // If the writer has stopped, the next start compacts the log.
            Action::CompactLog { up_to } => {
                let _ = self.parts.threads.writer.compact(up_to.0);
            }
            Action::RetireSegments => self.parts.threads.writer.retire_segments(),
            Action::Peers(nodes) => self.set_peers(&nodes),
            Action::Members(members) => self.on_members_committed(members),
            Action::Written { waiter, at, output } => {
                waiter.done(self.header(), Ok((at, output)));
            }
            Action::WriteFailed { waiter, why } => {
                self.counts.write_failed(&why);
                waiter.done(self.header(), Err(why));
            }
            Action::ReadReady(waiter) => self.answer_read(waiter),
            Action::ReadFailed { waiter, why } => waiter.fail(self.header(), why),
            Action::Changed { id, outcome } => self.on_changed(id, outcome),
            Action::Notice(notice) => self.on_notice(&notice),
            Action::Fatal(why) => return Err(Exit::Fatal(why)),
        }
        Ok(())
    }

    fn set_peers(&mut self, nodes: &NodeAddresses) {
        let Parts {
            replica,
            handshake,
            peers,
            ..
        } = &mut self.parts;
        // Update the handshake policy first, because the new connections need the member list.
        handshake.update(replica.identity(), Some(replica.member_addresses()));

        // Only invalid settings can cause this error, and they were validated at the start.
        if let Err(error) = peers.update(nodes) {
            tracing::error!(%error, "cannot connect to peers");
        }
        replica.set_moved(peers.moved_nodes().clone());
    }

    fn on_members_committed(&mut self, mut members: CommittedMembers) {
        let Parts { replica, peers, .. } = &self.parts;
        self.checks.note_members(replica.ticks());
        peers
            .address_book
            .on_committed(&members.addresses, &replica.member_addresses());

        for (node, address) in &mut members.addresses {
            if let Some(moved) = peers.moved_nodes().get(node) {
                address.clone_from(moved);
            }
        }

        // Clients need the members to find another node if theirs is removed.
        self.parts.clients.announce_members(members.for_clients());
        let view = &self.parts.publisher.view;
        view.send_modify(|view| view.members = members.addresses);
    }

    fn persist(&mut self, job: PersistJob) -> Result<(), Exit> {
        let batch = self.parts.replica.log_batch(job);
        match self.parts.threads.writer.try_submit(batch) {
            // The writer stops by itself only when it fails, and reports why through the inbox.
            // That ends the loop. Until then, nothing becomes durable, so nothing is acknowledged.
            Ok(()) | Err(SubmitError::Closed(_)) => Ok(()),
            // The writer's queue is never full, because it is unbounded. The replica's own
            // backpressure limits the pending writes.
            Err(error) => Err(Exit::Log(error.to_string())),
        }
    }

    fn answer_read(&mut self, waiter: ClientRead<S>) {
        let (service, mut context) = self.service();
        if let Some(waiting) = waiter.answer(service, &mut context) {
            self.parts.replica.read(vec![waiting]);
        }
    }

    fn on_notice(&mut self, notice: &Notice) {
        // The node may have just joined a cluster, which changes its identity in handshakes.
        self.parts
            .handshake
            .update(self.parts.replica.identity(), None);

        log::notice(notice, self.parts.advisor);
        self.rejected_votes.observe(notice);
        self.counts.notice(notice);
        self.damage.notice(notice);
        self.note_contradiction(notice);
        self.failures
            .observe_notice(notice, self.parts.replica.ticks());

        if let Notice::Formed { .. } = notice
            && self.parts.has_restored_state
        {
            self.parts.has_restored_state = false;
            let dir = self.parts.data_dir.clone();
            // Removing a large file may take long.
            std::thread::spawn(move || restored_state::remove(&OsFiles, &dir));
        }
    }

    fn note_contradiction(&mut self, notice: &Notice) {
        // A log line is not enough: operators must also see a protocol violation in the status.
        let Notice::Core(Event::ProtocolViolation { member, why }) = notice else {
            return;
        };
        let what = format!(
            "the data of node {} contradicts that of this node: {why}; one of them may run on an old copy of its data directory, so copy both directories before you restart or replace either node",
            member.node
        );

        let now = self.parts.replica.ticks();
        self.problems.contradiction(*member, what, now);
    }
}
