//! Connects the [fetch protocol](crate::fetch) to the replica: responds to other members, and
//! drives this node's downloads.

use bytes::Bytes;
use raft_core::MemberId;

use super::Replica;
use crate::components::Outbox;
use crate::components::membership_announcer::respond_to_log_repair;
use crate::fetch::{Download, Requester};
use crate::wire::{FetchMessage, FetchRequest, FetchRequestId, FetchResponse};
use crate::{Backend, DownloadPriority, PeerMessage};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Handles a fetch request or response. `from` is the sender according to the connection's
    /// handshake.
    pub(super) fn receive_fetch(&mut self, from: MemberId, message: FetchMessage) {
        if self.local.is_stopped {
            return;
        }

        match message {
            FetchMessage::Request(request)
                if self.local.other_members().any(|member| member == from) =>
            {
                respond_to_log_repair(from, &request, &self.local, &mut self.actions);
                self.serve_fetch_request(from, request);
            }
            // Accept a response even from a node that was removed after the request. A download
            // ignores the nodes that it has not asked.
            FetchMessage::Response(response) if self.accepts_messages_from(from.node) => {
                self.on_fetch_response(from, &response);
            }
            FetchMessage::Request(_) | FetchMessage::Response(_) => {}
        }
    }

    fn serve_fetch_request(&mut self, to: MemberId, request: FetchRequest) {
        self.fetch_server.respond(
            to,
            request,
            &mut self.backend,
            &self.local,
            &mut self.actions,
        );
    }

    /// Sends the blocks that a [`WorkerJob::ReadBlocks`](crate::WorkerJob::ReadBlocks) has read.
    pub(super) fn on_blocks_read(&mut self, to: MemberId, id: FetchRequestId, blocks: Bytes) {
        let Some(response) = self
            .fetch_server
            .on_blocks_read(to, id, blocks, &self.local)
        else {
            return;
        };

        if to == self.local.me() {
            self.on_fetch_response(to, &response);
        } else {
            let message = FetchMessage::Response(response);
            self.actions.send(to.node, PeerMessage::Fetch(message));
        }
    }

    /// Visits all downloads of this node, the most urgent first.
    fn for_each_download(&mut self, mut visit: impl FnMut(&mut Requester, &mut Download)) {
        let mut visit = |download: &mut Download| visit(&mut self.fetch_requester, download);
        self.backend
            .downloads(DownloadPriority::High)
            .for_each(&mut visit);
        self.log_repair.downloads().for_each(&mut visit);
        self.snapshot_receiver
            .current_download()
            .into_iter()
            .for_each(&mut visit);
        self.backend
            .downloads(DownloadPriority::Low)
            .for_each(&mut visit);
    }

    fn on_fetch_response(&mut self, from: MemberId, response: &FetchResponse) {
        self.for_each_download(|requester, download| requester.receive(download, from, response));
    }

    /// Uses the blocks that have arrived, and requests more. Returns whether there are downloads.
    pub(super) fn poll_downloads(&mut self) -> bool {
        // Fast path: usually there are no downloads.
        let mut has_downloads = false;
        self.for_each_download(|_, _| has_downloads = true);
        if self.local.is_stopped || !has_downloads {
            return false;
        }

        self.use_arrived_blocks();
        self.request_blocks();
        true
    }

    fn use_arrived_blocks(&mut self) {
        let is_log_busy = self.backlog.is_log_busy(&self.local);
        self.log_repair.poll(
            is_log_busy,
            &mut self.local,
            &mut self.snapshot_receiver,
            &mut self.actions,
        );

        self.poll_incoming_snapshot();
    }

    fn request_blocks(&mut self) {
        let mut requests = Vec::new();
        self.for_each_download(|requester, download| {
            requests.extend(std::iter::from_fn(|| requester.next_request(download)));
        });

        for (to, request) in requests {
            if to == self.local.me() {
                self.serve_fetch_request(to, request);
            } else {
                let message = FetchMessage::Request(request);
                self.actions.send(to.node, PeerMessage::Fetch(message));
            }
        }
    }
}
