//! [`OnlyTls`]: a transport that refuses plaintext connections while TLS is required.

use std::fmt;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::watch;

use crate::error::{CloseReason, ConnectError};
use crate::handshake::PREAMBLE;
use crate::refusal::Refusal;
use crate::socket::Socket;
use crate::tls_mismatch::refuse_with_close_frame;
use crate::transport::{Secured, Security, Transport};

/// Wraps a transport, and requires TLS while a condition holds. During that time, it neither opens
/// nor accepts plaintext connections, and closes those that are open.
///
/// HTTP is still accepted, so that the HTTP server can serve health checks. That server must reject
/// all other requests.
pub struct OnlyTls {
    transport: Arc<dyn Transport>,
    needs_tls: watch::Receiver<bool>,
}

impl fmt::Debug for OnlyTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnlyTls")
            .field("needs_tls", &*self.needs_tls.borrow())
            .finish_non_exhaustive()
    }
}

impl OnlyTls {
    /// Wraps a transport, so that it requires TLS while `needs_tls` is true.
    pub fn new(transport: Arc<dyn Transport>, needs_tls: watch::Receiver<bool>) -> OnlyTls {
        OnlyTls {
            transport,
            needs_tls,
        }
    }

    fn needs_tls(&self) -> bool {
        *self.needs_tls.borrow()
    }
}

#[async_trait]
impl Transport for OnlyTls {
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        self.transport.open(address).await
    }

    fn uses_tcp(&self) -> bool {
        self.transport.uses_tcp()
    }

    async fn accept(&self, mut socket: Socket) -> io::Result<Secured> {
        const PREAMBLE_FIRST_BYTE: u8 = PREAMBLE[0];
        let first = socket.first_byte().await?;
        if first == Some(PREAMBLE_FIRST_BYTE) && self.needs_tls() {
            return Err(refuse_with_close_frame(socket, Refusal::TlsOnly).await);
        }
        self.transport.accept(socket).await
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        // A plaintext transport has sent nothing after this call, so it is safe to check
        // afterwards.
        let secured = self.transport.connect(socket, node).await?;
        if secured.security.tls || !self.needs_tls() {
            return Ok(secured);
        }
        Err(io::Error::other(CloseReason::Refused(Refusal::TlsOnly)))
    }

    async fn outdated(&self, security: &Security) {
        if security.tls {
            return self.transport.outdated(security).await;
        }

        let mut needs_tls = self.needs_tls.clone();
        let is_sender_dropped = needs_tls.wait_for(|needs_tls| *needs_tls).await.is_err();
        // The sender was dropped, so TLS can never become required.
        if is_sender_dropped {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::transport::Plain;

    #[tokio::test]
    async fn plaintext_connections_end_when_tls_becomes_required() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connect = || async { Socket::from(TcpStream::connect(address).await.unwrap()) };
        let needs_tls = watch::Sender::new(false);
        let transport = OnlyTls::new(Arc::new(Plain), needs_tls.subscribe());
        let open = transport.connect(connect().await, None).await.unwrap();
        needs_tls.send_replace(true);
        transport.outdated(&open.security).await;
        let refused = transport.connect(connect().await, None).await;
        assert!(refused.is_err());
    }
}
