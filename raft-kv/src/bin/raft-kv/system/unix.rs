//! The platform-specific code for Linux, macOS and other Unix systems.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A limit on open files that every version of macOS accepts: `OPEN_MAX`.
const MACOS_OPEN_FILES: u64 = 10_240;

/// Calls `run` with a stack of 8 MiB, which the main thread has already on Unix.
pub(crate) fn with_large_stack<T>(run: fn() -> T) -> T {
    run()
}

/// Tunes this process for a node: disables transparent huge pages, and raises the open file limit.
pub(crate) fn tune_process_for_node() {
    // With huge pages, the store needs more memory and is not faster. If an old kernel rejects the
    // call, that only costs memory.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);

    raise_open_files_limit();
}

/// Allows as many open files as possible. The default is 1,024 on Linux and 256 on macOS, which is
/// too low for thousands of clients.
fn raise_open_files_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = match limit.maximum {
        // macOS reports no maximum, but may reject an unlimited value.
        None if cfg!(target_os = "macos") => limit.current.map(|now| now.max(MACOS_OPEN_FILES)),
        maximum => maximum,
    };

    // If the limit cannot be raised, the node accepts fewer connections.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Options that create a file which only its owner can read.
pub(crate) fn private_file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// The signals that ask the process to stop.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub(crate) fn install_handler() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for a signal. Returns its name and its number.
    pub(crate) async fn wait_for_signal(&mut self) -> (&'static str, i32) {
        tokio::select! {
            _ = self.terminate.recv() => ("SIGTERM", 15),
            _ = self.interrupt.recv() => ("SIGINT", 2),
        }
    }
}

/// The signal that asks a node to read its certificates again.
pub(crate) struct ReloadSignal(Signal);

impl ReloadSignal {
    pub(crate) fn install_handler() -> io::Result<Self> {
        signal(SignalKind::hangup()).map(Self)
    }

    pub(crate) async fn wait_for_signal(&mut self) {
        self.0.recv().await;
    }
}

/// The socket on which a supervisor receives messages.
pub(crate) struct NotifySocket(UnixDatagram);

impl NotifySocket {
    pub(crate) fn connect(name: &str) -> io::Result<Self> {
        let address = match name.strip_prefix('@') {
            #[cfg(target_os = "linux")]
            Some(name) => {
                <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)?
            }
            _ => SocketAddr::from_pathname(name)?,
        };

        let socket = UnixDatagram::unbound()?;
        // A supervisor that does not read its messages must not block the node.
        socket.set_nonblocking(true)?;
        socket.connect_addr(&address)?;
        Ok(Self(socket))
    }

    pub(crate) fn send(&self, message: &str) -> io::Result<usize> {
        self.0.send(message.as_bytes())
    }
}
