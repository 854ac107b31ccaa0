//! Executes the replica's actions: sends messages, submits disk jobs, and replies to clients.

use raft_core::{Event, PersistJob};
use raft_log::OsFiles;
use raft_log::writer::SubmitError;
use raft_node_disk::restored_state;
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::{Action, CommittedMembers, Exit, Notice, PeerMessage};

use super::{ActionOf, NodeComponents, NodeLoop, log_messages};
use crate::clients::node_loop_requests::ReadWaiter;
use crate::service::Service;

impl<S: Service> NodeLoop<S> {
    pub(super) fn execute_action(&mut self, action: ActionOf<S>) -> Result<(), Exit> {
        match action {
            Action::Send { to, message } => {
                if let PeerMessage::Raft(envelope) = &message {
                    self.loop_metrics
                        .on_message_sent(envelope, self.node.replica.ticks());
                }
                self.node.peers.send(to, &message);
            }
            Action::Persist(job) => self.persist(job)?,
            Action::FetchLog(job) => self.node.threads.log_fetcher.submit(job),
            Action::RunJob(job) => self.node.threads.workers.submit(job),
            // Ignore a stopped log writer, because the next start then compacts the log.
            Action::CompactLog { up_to } => {
                let _ = self.node.threads.writer.compact(up_to.0);
            }
            Action::RetireSegments => self.node.threads.writer.retire_segments(),
            Action::UpdatePeerAddresses(nodes) => self.set_peers(&nodes),
            Action::Reconnect(node) => {
                // Only log an error here: it needs invalid settings, which the start has ruled out.
                if let Err(error) = self.node.peers.reconnect(node) {
                    tracing::error!(%error, "cannot connect to peers");
                }
            }
            Action::CheckProcess(node) => self.node.peers.check_process(node),
            Action::AnnounceMembers(members) => self.on_members_committed(members),
            Action::WriteApplied { waiter, at, output } => {
                waiter.complete(self.response_header(), Ok((at, output)));
            }
            Action::WriteFailed { waiter, reason } => {
                self.loop_metrics.count_failed_write(&reason);
                waiter.complete(self.response_header(), Err(reason));
            }
            Action::ReadReady(waiter) => self.serve_read(waiter),
            Action::ReadFailed { waiter, reason } => waiter.fail(self.response_header(), reason),
            Action::MembershipChangeEnded { id, outcome } => {
                self.on_membership_change_outcome(id, outcome);
            }
            Action::Notice(notice) => self.on_notice(&notice),
            Action::Fatal(reason) => return Err(Exit::Fatal(reason)),
        }
        Ok(())
    }

    fn set_peers(&mut self, nodes: &NodeAddresses) {
        let NodeComponents {
            replica,
            handshake,
            peers,
            ..
        } = &mut self.node;
        // Update the handshake policy first, because the new connections need the member list.
        handshake.update_identity_and_members(replica.identity(), Some(replica.member_addresses()));

        // Only log an error here: it needs invalid settings, which the start has ruled out.
        if let Err(error) = peers.set_nodes(nodes) {
            tracing::error!(%error, "cannot connect to peers");
        }
    }

    fn on_members_committed(&mut self, members: CommittedMembers) {
        self.scrub_schedule
            .on_members_file_write_started(self.node.replica.ticks());

        // Announce the members to clients, who need them to find another node if theirs is removed.
        self.node.clients.announce_members(members.for_clients());
        let view = &self.node.publisher.view;
        view.send_modify(|view| view.members = members.addresses);
    }

    fn persist(&mut self, job: PersistJob) -> Result<(), Exit> {
        let batch = self.node.replica.log_batch(job);
        match self.node.threads.writer.try_submit(batch) {
            // The writer stops by itself only when it fails, and reports why through the inbox.
            // That ends the loop. Until then, nothing becomes durable, so nothing is acknowledged.
            Ok(()) | Err(SubmitError::Closed(_)) => Ok(()),
            // The writer's queue is never full, because it is unbounded. The replica's own
            // backpressure limits the pending writes. A job out of order would be a bug.
            Err(error) => Err(Exit::Log(error.to_string())),
        }
    }

    fn serve_read(&mut self, waiter: ReadWaiter<S>) {
        let (service, mut context) = self.service_with_context();
        if let Some(waiting) = waiter.serve(service, &mut context) {
            self.node.replica.read(vec![waiting]);
        }
    }

    fn on_notice(&mut self, notice: &Notice) {
        // Refresh the identity for handshakes, because the node may have just joined a cluster.
        self.node
            .handshake
            .update_identity_and_members(self.node.replica.identity(), None);

        log_messages::log_notice(notice, self.node.advisor);
        self.rejected_votes.observe(notice);
        self.loop_metrics.observe_notice(notice);
        self.corrupt_files.observe_notice(notice);
        self.record_protocol_violation(notice);
        self.task_failures
            .observe_notice(notice, self.node.replica.ticks());

        if let Notice::ClusterFormed { .. } = notice
            && self.node.has_restored_state
        {
            self.node.has_restored_state = false;
            let dir = self.node.data_dir.clone();
            // Remove the file on another thread, because removing a large file may take long.
            std::thread::spawn(move || restored_state::remove(&OsFiles, &dir));
        }
    }

    fn record_protocol_violation(&mut self, notice: &Notice) {
        // Record a protocol violation as a problem, so that operators also see it in the status.
        let Notice::Core(Event::ProtocolViolation { member, why }) = notice else {
            return;
        };
        let description = format!(
            "the data of node {} contradicts that of this node: {why}; one of them may run on an old copy of its data directory, so copy both directories before you restart or replace either node",
            member.node
        );

        let now = self.node.replica.ticks();
        self.problems
            .record_data_contradiction(*member, description, now);
    }
}
