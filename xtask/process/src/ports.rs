//! Free ports for the servers of tests and tools.
//!
//! Several test binaries may run at the same time, so each process reserves blocks of ports. A
//! block belongs to the process that has bound its first port for UDP.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// Above the ports of the demo, and below the ephemeral ports.
///
/// Binding to port 0 would choose an ephemeral port. An outgoing connection could take such a port
/// before its server starts, or while the server is down.
const PORTS: Range<u16> = 12_000..32_000;
const BLOCK_PORTS: u16 = 50;

/// Returns a free TCP port of 127.0.0.1, which no other caller gets while this process runs.
///
/// # Errors
/// If no port is left.
pub fn free_port() -> io::Result<u16> {
    Ok(free_range(1)?.start)
}

/// Like [`free_port`], but returns `count` consecutive ports.
///
/// # Errors
/// If not enough ports are left.
///
/// # Panics
/// If `count` is above 50.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    assert!(count <= BLOCK_PORTS.into(), "the ports fit into a block");
    Ok(free_range(count as u16)?.collect())
}

fn free_range(count: u16) -> io::Result<Range<u16>> {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);

    loop {
        if unused.len() < count.into() {
            *unused = reserve_block()?;
        }

        let ports = unused.start..unused.start + count;
        unused.start = ports.end;
        if ports.clone().all(|port| try_bind(port).is_ok()) {
            return Ok(ports);
        }
    }
}

/// Reserves a block until the end of this process.
fn reserve_block() -> io::Result<Range<u16>> {
    // Each run starts elsewhere, because an interrupted run may have left clients or nodes behind.
    let mut blocks: Vec<u16> = PORTS.step_by(BLOCK_PORTS.into()).collect();
    let start = std::process::id() as usize % blocks.len();
    blocks.rotate_left(start);

    for first in blocks {
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
            std::mem::forget(reservation);
            return Ok(first..first + BLOCK_PORTS);
        }
    }
    Err(io::Error::other(format!(
        "127.0.0.1 has no free ports in {PORTS:?}"
    )))
}

/// Binds without listening. A process that another thread starts has a copy of the socket for a
/// moment, and a copy that listens would block the port.
fn try_bind(port: u16) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn ports_that_are_taken_reserved_or_in_use_are_skipped() {
        let taken = free_port().unwrap();
        // If this fails, the port is in use already.
        let _server = TcpListener::bind((Ipv4Addr::LOCALHOST, taken + 1));
        let of_another_process = reserve_block().unwrap();

        let mut seen: BTreeSet<u16> = of_another_process.chain([taken, taken + 1]).collect();
        for port in (0..BLOCK_PORTS).flat_map(|_| free_ports(3).unwrap()) {
            assert!(seen.insert(port), "{port}");
        }
    }
}
