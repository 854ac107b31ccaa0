//! Platform-specific code: socket options, and the identity and permissions of files.

#[cfg(feature = "tls")]
use std::fs::Metadata;
use std::io;
use std::time::Duration;

use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::net::{TcpListener, TcpStream};

/// Enables TCP keepalive, so that the kernel ends a connection after about `silence_max` of
/// silence.
pub(crate) fn enable_keepalive(tcp: &TcpStream, silence_max: Duration) -> io::Result<()> {
    // The first probe comes after half of the time, and up to three more in the rest.
    sockopt::set_tcp_keepidle(tcp, silence_max / 2)?;
    sockopt::set_tcp_keepintvl(tcp, silence_max / 6)?;

    // The user timeout also covers unacknowledged data, which keepalive does not check. Other
    // systems give up after their own number of attempts.
    #[cfg(target_os = "linux")]
    {
        let ms = u32::try_from(silence_max.as_millis()).unwrap_or(u32::MAX);
        sockopt::set_tcp_user_timeout(tcp, ms)?;
    }

    Ok(sockopt::set_socket_keepalive(tcp, true)?)
}

/// Frees the address of a socket that is about to be closed.
///
/// Closing the socket is not enough while another thread starts a process, because the child has
/// duplicates of all sockets until it calls `exec`.
pub(crate) fn stop_listening(socket: &TcpListener) {
    // Only Linux supports this for a listening socket.
    let _ = shutdown(socket, Shutdown::Read);
}

/// The inode number of a file, which distinguishes it from a file that it has replaced.
#[cfg(all(feature = "tls", unix))]
pub(crate) fn file_id(file: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::ino(file)
}

/// The creation time of a file, which on Windows distinguishes it from a file that it has replaced.
#[cfg(all(feature = "tls", windows))]
pub(crate) fn file_id(file: &Metadata) -> u64 {
    std::os::windows::fs::MetadataExt::creation_time(file)
}

/// Whether all users of the machine have access to a file.
#[cfg(all(feature = "tls", unix))]
pub(crate) fn is_world_accessible(file: &Metadata) -> bool {
    std::os::unix::fs::MetadataExt::mode(file) & 0o007 != 0
}

/// Always false, because the access control lists of Windows are not checked.
#[cfg(all(feature = "tls", windows))]
pub(crate) fn is_world_accessible(_: &Metadata) -> bool {
    false
}
