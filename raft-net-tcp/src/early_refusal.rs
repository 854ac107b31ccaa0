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
const READ_MAX: Duration = Duration::from_secs(1);

/// Refuses a connection with a CLOSE frame. Returns the refusal as an error for the caller.
pub(crate) async fn refuse_frames(socket: Socket, why: Refusal) -> io::Error {
    let mut encoder = Encoder::default();
    encoder.push_preamble();
    encoder.push_frame(KIND_CLOSE, 0, &why.encode().into());
    let message = encoder.take().concat();
    refuse(socket, &message, why).await
}

/// Refuses a plaintext HTTP connection with status 400. Returns the refusal as an error.
#[cfg(feature = "tls")]
pub(crate) async fn refuse_http(socket: Socket, why: Refusal) -> io::Error {
    let text = "this node takes TLS only: use https\n";
    let message = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    );
    refuse(socket, message.as_bytes(), why).await
}

async fn refuse(mut socket: Socket, message: &[u8], why: Refusal) -> io::Error {
    // The connection ends in any case, so errors do not matter.
    let _ = timeout(READ_MAX, async {
        socket.write_all(message).await?;
        socket.shutdown().await?;

        // Closing a socket with unread bytes would reset the connection, and the reason could be
        // lost.
        let mut scratch = [0; 1024];
        while socket.read(&mut scratch).await? > 0 {}
        io::Result::Ok(())
    })
    .await;

    io::Error::other(CloseReason::Refused(why))
}
