//! Connections to a node that runs in the same process. They need no socket, and requests and
//! responses are not encoded.

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::mpsc;

use super::machine::Ask;
use super::write::{command_reply, unexpected_reply};
use super::{Client, WriteError};
use crate::api::{CommandReply, Custom, Operation, Request, Response};

/// Takes responses, each with the id of its request.
pub type Respond = dyn Fn(Vec<(u64, Response)>) + Send + Sync;

/// A node that runs in this process. It knows for whom the client acts.
#[async_trait]
pub trait LocalNode: Send + Sync {
    /// The id of the node's cluster, if this is an address of the node. It is zeros if the node
    /// belongs to none yet.
    fn cluster_at(&self, address: &str) -> Option<[u8; 16]>;

    /// Serves a connection until either side ends it. Each request has an id. The client limits how
    /// many are open.
    async fn serve(&self, requests: mpsc::UnboundedReceiver<(u64, Request)>, respond: Box<Respond>);
}

impl Client {
    #[doc(hidden)]
    /// Sends a command of another state machine than the store, and returns its output.
    pub async fn custom(&self, command: Custom) -> Result<Bytes, WriteError> {
        let written = self.ask(Ask::Write(Operation::Custom(command)));
        match command_reply(written.await)? {
            (_, CommandReply::Custom(output)) => Ok(output),
            _ => Err(unexpected_reply()),
        }
    }
}
