//! Runs the methods whose requests have one message. Each waits in a queue for its turn.

use prost::Message;

use crate::body::{Messages, Requests, ResponseCapacity, encode};
use crate::error::Status;
use crate::{Answer, Call};

/// With which others a request waits until it is carried out.
#[derive(Clone, Copy)]
pub(crate) enum Queue {
    /// Those that may wait for a leader, or for space on a disk.
    Cluster,
    /// Those that this node answers alone. Programs send them just when the cluster does not work.
    Node,
    /// Reads of many keys, which may take long.
    Lists,
    /// None, because it may wait for days, or for something else.
    None,
}

/// Answers a request that has one message.
pub(crate) fn one<R, A, F>(
    call: Call,
    requests: Requests,
    method: impl FnOnce(Call, R) -> F + Send + 'static,
) -> Answer
where
    R: Message + Default + 'static,
    A: IntoMessages,
    F: Future<Output = Result<A, Status>> + Send,
{
    queued(|_| Queue::Cluster, call, requests, method)
}

/// Like [`one`], for a method whose requests may wait in another queue.
pub(crate) fn queued<R, A, F>(
    queue: fn(&R) -> Queue,
    call: Call,
    mut requests: Requests,
    method: impl FnOnce(Call, R) -> F + Send + 'static,
) -> Answer
where
    R: Message + Default + 'static,
    A: IntoMessages,
    F: Future<Output = Result<A, Status>> + Send,
{
    Box::pin(async move {
        let front_end = call.front_end.clone();
        let response_capacity = call.response_capacity.clone();
        let request = requests.only().await?;

        let (_permit, _share) = match queue(&request) {
            Queue::Cluster => (call.permit(&front_end.permits).await?, None),
            Queue::Node => (call.permit(&front_end.local_permits).await?, None),
            // A list waits until its client leaves.
            Queue::Lists => {
                let share = call.lists.clone().acquire_owned().await.ok();
                (front_end.list_permits.acquire().await.ok(), share)
            }
            Queue::None => (None, None),
        };

        let answer = method(call, request).await?;
        answer.into_messages(&response_capacity)
    })
}

/// What a method returns: a message, or messages that it has encoded itself.
pub(crate) trait IntoMessages {
    fn into_messages(self, capacity: &ResponseCapacity) -> Result<Messages, Status>;
}

impl<M: Message> IntoMessages for M {
    fn into_messages(self, capacity: &ResponseCapacity) -> Result<Messages, Status> {
        encode(&self, capacity).map(Messages::One)
    }
}

impl IntoMessages for Messages {
    fn into_messages(self, _: &ResponseCapacity) -> Result<Messages, Status> {
        Ok(self)
    }
}
