//! The stream of the commands that a node applies.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use raft_node_machine::AppliedCommand;
use raft_node_protocol::Readability;
use tokio::sync::{broadcast, watch};

/// The commands that a node applies after the read of `follow`.
///
/// The stream ends if there may be a gap: the caller took too long for the last 256 commands, a
/// snapshot has replaced the state, or the node has stopped or was removed. Then call `follow`
/// again.
pub struct Changes {
    /// None after the end.
    next: Option<Pin<Box<Next>>>,
}

/// Waits for a command, and returns it with the rest of the stream.
type Next = dyn Future<Output = Option<(AppliedCommand, Changes)>> + Send + Sync;

impl Changes {
    pub(super) fn new(
        mut commands: broadcast::Receiver<AppliedCommand>,
        mut readability: watch::Receiver<Readability>,
    ) -> Self {
        let next = async move {
            let command = tokio::select! {
                biased;
                command = commands.recv() => command.ok()?,
                Ok(_) = readability.wait_for(|now| *now == Readability::Removed) => return None,
            };
            Some((command, Self::new(commands, readability)))
        };

        Self {
            next: Some(Box::pin(next)),
        }
    }

    /// Waits for the next command. None at the end of the stream. If the future is dropped, no
    /// command is lost.
    pub async fn next(&mut self) -> Option<AppliedCommand> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for Changes {
    type Item = AppliedCommand;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(next) = &mut self.next else {
            return Poll::Ready(None);
        };

        let (command, rest) = ready!(next.as_mut().poll(context)).unzip();
        self.next = rest.and_then(|rest| rest.next);
        Poll::Ready(command)
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
