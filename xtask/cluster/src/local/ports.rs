//! Free ports for nodes.

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::ops::Range;

use anyhow::{Result, bail};

/// The ports to try. The tests of the other crates use the ports before these.
///
/// The kernel uses higher ports for outgoing connections. With a port from that range, such a
/// connection could take the port of a killed node before its restart. So binding to port 0 does
/// not work here.
const PORTS: Range<u16> = 22_000..32_000;
const BLOCK_PORTS: u16 = 10;

/// Finds `count` ports of 127.0.0.1 that are free, and that no other caller in any process has.
///
/// Reserves blocks of ports until the end of this process. A block belongs to the process that has
/// bound its first port for UDP.
///
/// # Errors
/// If there are not enough.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    // Each run starts elsewhere, because an interrupted one may have left nodes behind.
    let mut blocks: Vec<u16> = PORTS.step_by(BLOCK_PORTS.into()).collect();
    let start = std::process::id() as usize % blocks.len();
    blocks.rotate_left(start);

    let mut found = Vec::new();
    for first in blocks {
        let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) else {
            continue;
        };
        std::mem::forget(reservation);

        // A trial with a listener could block the port: a process that another thread starts has a
        // copy of each socket for a moment.
        let is_free = |port: &u16| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_err();
        let free = (first..first + BLOCK_PORTS).filter(is_free);
        found.extend(free.take(count - found.len()));
        if found.len() == count {
            return Ok(found);
        }
    }

    bail!(
        "found only {} of {count} free ports on 127.0.0.1 in {PORTS:?}",
        found.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_returned_twice() {
        let first = free_ports(3).unwrap();
        let second = free_ports(3).unwrap();
        assert!(
            first.iter().all(|port| !second.contains(port)),
            "{first:?} {second:?}"
        );
    }
}
