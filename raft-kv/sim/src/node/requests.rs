//! Passes client requests to a replica. Checks backpressure (I18), and that each request gets a
//! response (I19).

use raft_node_replica::ReadRequest;

use crate::app::App;
use crate::invariants::Violation;
use crate::world::{Checked, World};

/// The kind of a command in the log.
const COMMAND_RECORD_KIND: u8 = 0;

/// The numbers of requests that a process has taken, and has responded to.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    taken: u64,
    responded: u64,
}

impl RequestCounts {
    /// Checks that the replica has one open request for each request without a response (I19).
    pub(crate) fn check(&self, host: usize, open: usize) -> Checked {
        let expected = self.taken - self.responded;
        if expected == open as u64 {
            return Ok(());
        }

        Err(Violation {
            invariant: "I19 every operation ends",
            what: format!(
                "node {} took {} requests and answered {}, but {open} are open",
                host + 1,
                self.taken,
                self.responded
            ),
        })
    }
}

impl<A: App> World<A> {
    /// Passes the waiting requests to the replica. `led` is whether the node was the leader when it
    /// decided to take them. Returns those for the status of the node.
    pub(crate) fn on_requests(&mut self, host: usize, led: bool) -> Checked<Vec<A::Status>> {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(Vec::new());
        };

        let mut writes = std::mem::take(&mut process.inbox.writes);
        self.app.select_writes(&mut process.replica, &mut writes);
        let reads = std::mem::take(&mut process.inbox.reads);
        let waiting = process.jobs.iter().flat_map(|job| &job.records);
        let commands = waiting.filter(|record| record.kind == COMMAND_RECORD_KIND);
        let bytes: usize = commands.map(|record| record.payload.len()).sum();
        let limit = self.setup.tuning.backlog_bytes_max;

        process.request_counts.taken += (writes.len() + reads.len()) as u64;
        let open_before = process.replica.open_request_count();
        process.replica.write(writes);
        // A leader that stops, or whose disk hangs, takes writes only to reject them.
        let has_accepted = process.replica.open_request_count() > open_before;
        if has_accepted && led && bytes >= limit {
            return Err(Violation {
                invariant: "I18 a leader accepts no writes while its disk is behind",
                what: format!(
                    "node {} accepts writes while {bytes} bytes wait for its disk; the limit is {limit}",
                    host + 1
                ),
            });
        }

        process.replica.read(reads);
        Ok(std::mem::take(&mut process.inbox.statuses))
    }

    /// Proposes the earlier writes that fair queueing now admits, in a round that takes no new
    /// requests.
    pub(crate) fn propose_held_writes(&mut self, host: usize) {
        if let Some(process) = &mut self.hosts[host].process {
            let mut writes = Vec::new();
            self.app.select_writes(&mut process.replica, &mut writes);
            process.request_counts.taken += writes.len() as u64;
            process.replica.write(writes);
        }
    }

    pub(crate) fn read_again(&mut self, host: usize, read: ReadRequest<A::Read>) {
        if let Some(process) = &mut self.hosts[host].process {
            process.request_counts.taken += 1;
            process.replica.read(vec![read]);
        }
    }

    pub(crate) fn count_response(&mut self, host: usize) {
        if let Some(process) = &mut self.hosts[host].process {
            process.request_counts.responded += 1;
        }
    }
}
