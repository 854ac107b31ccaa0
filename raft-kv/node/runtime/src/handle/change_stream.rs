//! The stream of the commands that a node applies.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use raft_node_machine::AppliedCommand;
use raft_node_protocol::Availability;
use tokio::sync::{broadcast, watch};

/// The stream that `follow` returns: the commands that the node applies after `follow` has read the
/// state.
///
/// The stream ends whenever it might miss a command: the caller has fallen more than 256 commands
/// behind, a snapshot has replaced the state, or the node has stopped, was removed or was
/// outvoted. Then call `follow` again.
#[must_use = "it reports nothing unless it is kept and awaited"]
pub struct Changes {
    /// Polls for the next command. `None` once the stream has ended.
    poll: Option<Box<PollNext>>,
}

/// The closure that polls for the next command. Unlike a struct, a closure can own a future of an
/// unnameable type, and so reuse its allocation for each command.
type PollNext = dyn FnMut(&mut Context<'_>) -> Poll<Option<AppliedCommand>> + Send + Sync;

struct CommandSource {
    commands: broadcast::Receiver<AppliedCommand>,
    availability: watch::Receiver<Availability>,
}

impl CommandSource {
    /// Waits for the next command, and returns it together with `self` for the following call.
    async fn receive(mut self) -> Option<(AppliedCommand, Self)> {
        let command = tokio::select! {
            biased;
            command = self.commands.recv() => command.ok()?,
            Ok(_) = self.availability.wait_for(|now| now.exclusion().is_some()) => {
                return None;
            }
        };
        Some((command, self))
    }
}

impl Changes {
    pub(super) fn new(
        commands: broadcast::Receiver<AppliedCommand>,
        availability: watch::Receiver<Availability>,
    ) -> Self {
        let source = CommandSource {
            commands,
            availability,
        };
        let mut next = Box::pin(source.receive());
        let poll = move |context: &mut Context<'_>| {
            let Some((command, source)) = ready!(next.as_mut().poll(context)) else {
                return Poll::Ready(None);
            };
            next.set(source.receive());
            Poll::Ready(Some(command))
        };

        Self {
            poll: Some(Box::new(poll)),
        }
    }

    /// Waits for the next command, or returns `None` at the end of the stream. This method is
    /// cancel safe: dropping the future loses no command.
    pub async fn next(&mut self) -> Option<AppliedCommand> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for Changes {
    type Item = AppliedCommand;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(poll) = &mut self.poll else {
            return Poll::Ready(None);
        };

        let command = ready!(poll(context));
        if command.is_none() {
            self.poll = None;
        }
        Poll::Ready(command)
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
