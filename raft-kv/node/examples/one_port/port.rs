//! Serves an application with a limited number of connections.
//!
//! A node stops if its process can open no more files, and `axum::serve` accepts any number of
//! connections. Here, a connection beyond the limit closes the oldest one. If it had to wait
//! instead, idle unauthenticated clients could keep the other nodes out. Tunnels do not count, and
//! stay open.

use std::collections::VecDeque;

use axum::Router;
use axum::serve::Listener;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// The maximum number of open connections. Keep it well below `ulimit -n`, which is 256 on some
/// systems.
pub(crate) const CONNECTIONS_MAX: usize = 128;

/// Accepts and serves HTTP connections forever.
pub(crate) async fn serve(mut port: TcpListener, app: Router) {
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        // Unlike the method of `TcpListener`, this tries again after an error.
        let (socket, _) = Listener::accept(&mut port).await;

        connections.retain(|connection| !connection.is_finished());
        if connections.len() == CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            let _ = oldest.await;
        }

        connections.push_back(tokio::spawn(serve_connection(socket, app.clone())));
    }
}

/// Serves one connection until it ends or becomes a tunnel. Errors are ignored, because they affect
/// only the remote client.
async fn serve_connection(socket: TcpStream, app: Router) {
    let _ = socket.set_nodelay(true);
    let service = TowerToHyperService::new(app);
    let connection = http1::Builder::new().serve_connection(TokioIo::new(socket), service);
    let _ = connection.with_upgrades().await;
}
