//! Platform-specific code: connecting to a Unix socket, on which etcd may listen.

use std::io;

#[cfg(unix)]
pub(crate) async fn connect_unix(path: &str) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::connect(path).await
}

#[cfg(windows)]
pub(crate) async fn connect_unix(_path: &str) -> io::Result<tokio::net::TcpStream> {
    let message = "Unix sockets do not work on Windows; give an http:// or https:// URL";
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}
