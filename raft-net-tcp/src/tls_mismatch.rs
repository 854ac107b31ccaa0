//! Refuses a connection if only one of its two sides uses TLS.
//!
//! This happens before the handshake, so the reason is sent in plaintext: as a frame, or as HTTP.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::codec::Encoder;
use crate::error::CloseReason;
use crate::frame::KIND_CLOSE;
use crate::refusal::Refusal;
use crate::socket::Socket;

/// How long the other side may take to read the refusal and close the connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Refuses a connection with a CLOSE frame. Returns the refusal as an error for the caller.
pub(crate) async fn refuse_with_close_frame(socket: Socket, refusal: Refusal) -> io::Error {
    let mut encoder = Encoder::default();
    encoder.push_preamble();
    encoder.push_frame(KIND_CLOSE, 0, &refusal.encode().into());
    let message = encoder.take_unsent().concat();
    send_refusal_and_close(socket, &message, refusal).await
}

/// Refuses a plaintext HTTP connection with status 400. Returns the refusal as an error.
#[cfg(feature = "tls")]
pub(crate) async fn refuse_with_http_error(socket: Socket, refusal: Refusal) -> io::Error {
    let text = "this node takes TLS only: use https\n";
    let message = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    );
    send_refusal_and_close(socket, message.as_bytes(), refusal).await
}

async fn send_refusal_and_close(mut socket: Socket, message: &[u8], refusal: Refusal) -> io::Error {
    // The connection ends in any case, so errors do not matter.
    let _ = timeout(REFUSAL_TIMEOUT, async {
        socket.write_all(message).await?;
        socket.shutdown().await?;

        // Closing a socket with unread bytes would reset the connection, and the reason could be
        // lost.
        let mut scratch = [0; 1024];
        while socket.read(&mut scratch).await? > 0 {}
        io::Result::Ok(())
    })
    .await;

    io::Error::other(CloseReason::Refused(refusal))
}
