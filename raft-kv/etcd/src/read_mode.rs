//! Chooses the node that serves a read, by the consistency that its client has asked for.

use std::time::Duration;

use raft_kv_api::Header;
use raft_kv_client::raw::{Readable, read, read_from_first_endpoint};
use raft_kv_client::{Client, ReadError};
use raft_node_protocol::Availability;
use tokio::time::Instant;

use crate::Call;
use crate::proto::etcdserverpb::RangeRequest;

/// How long a stale read waits until this node has applied what its clients have seen.
const STALE_READ_APPLY_TIMEOUT: Duration = Duration::from_millis(100);

/// The consistency of a read, which decides which node serves it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// This node serves the read once it has applied the leader's commit index. If it lags, the
    /// leader does.
    Linearizable,
    /// This node serves the read if it can, because it may be partitioned from the other nodes.
    Stale,
    /// Only this node serves the read, from its local state.
    LocalOnly,
}

impl ReadMode {
    pub(crate) fn for_request(request: &RangeRequest) -> Self {
        if request.serializable {
            Self::Stale
        } else {
            Self::Linearizable
        }
    }

    pub(crate) async fn read<R: Readable>(
        self,
        call: &Call,
        query: R,
    ) -> Result<(Header, R::Reply), ReadError> {
        match self {
            Self::Linearizable => read(&call.client, query, false).await,
            // Box these futures, so that they do not enlarge the future of every read.
            Self::LocalOnly => Box::pin(read_from_first_endpoint(&call.client, query, true)).await,
            Self::Stale => Box::pin(Self::read_stale(call, &call.client, query)).await,
        }
    }

    /// Executes a [`ReadMode::Stale`] read. `local` has the timeout for this node, after which any
    /// node is asked.
    pub(crate) async fn read_stale<R: Readable>(
        call: &Call,
        local: &Client,
        query: R,
    ) -> Result<(Header, R::Reply), ReadError> {
        // Until this node has caught up, read linearizably: another follower may be behind what
        // this node had served before its restart.
        if call.availability() != Availability::Serving {
            tokio::select! {
                result = read(&call.client, query.clone(), false) => return result,
                Ok(()) = call.wait_until_readable() => {}
            }
        }

        // The leader may have acknowledged a write that this node applies a moment later. The
        // client expects to read that write.
        let short_deadline_client = call.client.until(
            call.effective_deadline
                .min(Instant::now() + STALE_READ_APPLY_TIMEOUT),
        );
        for (client, has_seen) in [(&short_deadline_client, true), (local, false)] {
            match read_from_first_endpoint(client, query.clone(), has_seen).await {
                // Fall back to any node, because this one may not know the sender's permissions
                // yet.
                Err(ReadError::Unavailable(_)) => {}
                result => return result,
            }
        }
        read(&call.client, query, true).await
    }
}
