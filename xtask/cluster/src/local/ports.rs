//! Free ports for nodes.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Result, bail};

/// The first port to try, and the number of ports.
///
/// The kernel uses higher ports for outgoing connections. With a port from that range, such a
/// connection could take the port of a killed node before its restart. So binding to port 0 does
/// not work here.
const FIRST: u16 = 12_000;
const COUNT: u16 = 20_000;

/// Finds `count` ports of 127.0.0.1 that are free, and that no other caller in this process has.
///
/// # Errors
/// If there are not enough.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Start at different ports in different processes, because they may run at the same time.
    let start = std::process::id().wrapping_mul(977) % u32::from(COUNT);
    let start = u16::try_from(start).unwrap_or(0);

    let mut found = Vec::new();
    for _ in 0..COUNT {
        if found.len() == count {
            return Ok(found);
        }

        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = FIRST + start.wrapping_add(step) % COUNT;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            found.push(port);
        }
    }

    bail!(
        "found only {} of {count} free ports on 127.0.0.1 in {FIRST}..{}",
        found.len(),
        FIRST + COUNT
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_returned_twice() {
        let first = free_ports(3).unwrap();
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, first[0])).unwrap();
        let second = free_ports(3).unwrap();
        assert!(
            first.iter().all(|port| !second.contains(port)),
            "{first:?} {second:?}"
        );
        drop(taken);
    }
}
