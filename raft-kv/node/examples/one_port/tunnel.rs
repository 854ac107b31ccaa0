//! Tunnels between the nodes, as HTTP requests that are upgraded.
//!
//! A secret proves that the caller is one of our nodes. Plain HTTP reveals it to any process that
//! listens on the port. So use HTTPS between machines, and on a machine with other users.

use std::error::Error;
use std::io;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, CONNECTION, HOST, UPGRADE};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use raft_node::{CustomTransport, Remote, Tunnel};
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;

/// The transport for one node, and the route through which others reach it.
pub(crate) fn transport(secret: &str) -> (CustomTransport, MethodRouter) {
    let expected = format!("Bearer {secret}");
    let secret = secret.to_owned();
    let transport = CustomTransport::new(move |address| {
        let secret = secret.clone();
        async move {
            let stream = open(&address, &secret).await.map_err(io::Error::other)?;
            Ok(Tunnel::new(stream, Remote::AnyNode))
        }
    });

    let node = transport.clone();
    let route = get(move |request| async move { accept(request, &expected, node) });
    (transport, route)
}

/// Passes the connection of a request to the node, if the caller knows the secret.
fn accept(request: Request, expected: &str, node: CustomTransport) -> Response {
    // Hashes are compared, so that the time of the comparison says nothing about the secret.
    let given = request.headers().get(AUTHORIZATION);
    if given.map(Sha256::digest) != Some(Sha256::digest(expected)) {
        return StatusCode::UNAUTHORIZED.into_response();
    }

    tokio::spawn(async move {
        if let Ok(stream) = hyper::upgrade::on(request).await {
            node.accept(Tunnel::new(TokioIo::new(stream), Remote::AnyNode));
        }
    });
    let headers = [(CONNECTION, "upgrade"), (UPGRADE, "raft")];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Opens a stream to the node at `HOST:PORT/PATH`.
pub(crate) async fn open(
    address: &str,
    secret: &str,
) -> Result<TokioIo<Upgraded>, Box<dyn Error + Send + Sync>> {
    let (host, path) = address.split_once('/').ok_or("use HOST:PORT/PATH")?;
    let socket = TcpStream::connect(host).await?;
    socket.set_nodelay(true)?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    tokio::spawn(connection.with_upgrades());

    let request = Request::get(format!("/{path}"))
        .header(HOST, host)
        .header(AUTHORIZATION, format!("Bearer {secret}"))
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "raft");
    let response = sender.send_request(request.body(String::new())?).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(format!("the answer is {}", response.status()).into());
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
}
