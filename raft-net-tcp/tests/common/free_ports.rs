//! Free ports for nodes, also for the tests of other crates.
//!
//! They are lower than those that the kernel uses for outgoing connections. Otherwise, such a
//! connection could take the port of a node before it starts, or while it is stopped.
//!
//! Test programs may run at the same time, so each reserves blocks of ports. A block belongs to the
//! process that has bound its first port for UDP.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use tokio::net::TcpSocket;

/// The clusters of xtask use the ports after these.
const PORTS: Range<u16> = 12_000..22_000;
const BLOCK_PORTS: u16 = 50;

/// A free port of 127.0.0.1, which no other test has.
pub(crate) fn port() -> u16 {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock().unwrap();
    loop {
        match reserved.find(|port| is_free(*port)) {
            Some(port) => return port,
            None => *reserved = reserve_block(),
        }
    }
}

/// Free addresses for the nodes 1 to `count`.
pub(crate) fn addresses(count: u64) -> BTreeMap<u64, String> {
    (1..=count)
        .map(|id| (id, format!("127.0.0.1:{}", port())))
        .collect()
}

/// Reserves ports until the end of this process.
fn reserve_block() -> Range<u16> {
    // Each run starts elsewhere, because an interrupted one may have left nodes behind.
    let mut blocks: Vec<u16> = PORTS.step_by(BLOCK_PORTS.into()).collect();
    let start = std::process::id() as usize % blocks.len();
    blocks.rotate_left(start);

    for first in blocks {
        if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
            std::mem::forget(reservation);
            return first..first + BLOCK_PORTS;
        }
    }
    panic!("no port of 127.0.0.1 is free")
}

/// Binds without listening. A process that another test starts has a copy of the socket for a
/// moment, and a copy that listens would block the port.
fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(cfg!(unix)).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
}
