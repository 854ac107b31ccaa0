//! The stream of the commands that a node applies.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use raft_node_machine::{AppliedCommand, ChangesEnd, Subscriber};
use raft_node_protocol::Availability;
use tokio::sync::watch;
use tokio::task::coop::consume_budget;

/// The stream that `follow` returns: the commands that the node applies after `follow` has read the
/// state.
///
/// The stream never skips a command. It ends instead, and [`end_reason`](Self::end_reason) says why.
#[must_use = "it reports nothing unless it is kept and awaited"]
pub struct Changes {
    /// Polls for the next command, until the stream has ended.
    poll: Result<Box<PollNext>, ChangesEnd>,
}

/// The closure that polls for the next command. Unlike a struct, a closure can own a future of an
/// unnameable type, and so reuse its allocation for each command.
type PollNext =
    dyn FnMut(&mut Context<'_>) -> Poll<Result<AppliedCommand, ChangesEnd>> + Send + Sync;

struct CommandSource {
    commands: Subscriber,
    availability: watch::Receiver<Availability>,
}

impl CommandSource {
    /// Waits for the next command, and returns it together with `self` for the following call.
    async fn receive(mut self) -> Result<(AppliedCommand, Self), ChangesEnd> {
        // A long backlog must not starve the other tasks of the caller's thread.
        consume_budget().await;

        let command = tokio::select! {
            biased;
            command = self.commands.next() => command?,
            Ok(_) = self.availability.wait_for(|now| now.exclusion().is_some()) => {
                return Err(ChangesEnd::Excluded);
            }
        };
        Ok((command, self))
    }
}

impl Changes {
    pub(super) fn new(commands: Subscriber, availability: watch::Receiver<Availability>) -> Self {
        let source = CommandSource {
            commands,
            availability,
        };
        let mut next = Box::pin(source.receive());
        let poll = move |context: &mut Context<'_>| {
            let (command, source) = ready!(next.as_mut().poll(context))?;
            next.set(source.receive());
            Poll::Ready(Ok(command))
        };

        Self {
            poll: Ok(Box::new(poll)),
        }
    }

    /// Waits for the next command, or returns `None` at the end of the stream. This method is
    /// cancel safe: dropping the future loses no command.
    pub async fn next(&mut self) -> Option<AppliedCommand> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Why the stream has ended. `None` until it has returned its end.
    #[must_use]
    pub fn end_reason(&self) -> Option<ChangesEnd> {
        self.poll.as_ref().err().copied()
    }
}

impl Stream for Changes {
    type Item = AppliedCommand;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Ok(poll) = &mut self.poll else {
            return Poll::Ready(None);
        };

        let command = ready!(poll(context));
        if let Err(reason) = command {
            self.poll = Err(reason);
        }
        Poll::Ready(command.ok())
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
