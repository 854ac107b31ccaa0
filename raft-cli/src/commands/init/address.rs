//! The address of a node, as people type it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use raft_kv_command_line::address::host_and_port;

use crate::commands::certs::parse_host;

const PORT_DEFAULT: u16 = 7101;
const EXPECTED: &str =
    "expected a host name or an IP address, with an optional port, such as 10.0.0.1 or kv1:7101";

/// The address at which the other members and the clients reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    /// A host name in lower case, or an IP address in its shortest form and without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Address {
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// The host as it is written before a colon.
    pub(super) fn bracketed_host(&self) -> String {
        match self.ip() {
            Some(IpAddr::V6(ip)) => format!("[{ip}]"),
            _ => self.host.clone(),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.bracketed_host(), self.port)
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Address, Self::Err> {
        let text = host_and_port(&text.to_ascii_lowercase());
        let text = text.as_str();

        let (host, port) = match text.rsplit_once(':') {
            // The colons of an IPv6 address do not start a port.
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                match port.parse() {
                    Ok(port @ 1..) => (host, port),
                    _ => return Err("expected a port from 1 to 65535"),
                }
            }
            _ => (text, PORT_DEFAULT),
        };
        let host = normalize_host(host)?;
        Ok(Address { host, port })
    }
}

fn normalize_host(host: &str) -> Result<String, &'static str> {
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    if let Ok(ip) = bare.unwrap_or(host).parse::<IpAddr>() {
        if ip.is_unspecified() || ip.is_multicast() {
            return Err("expected the address at which other machines reach the node");
        }
        return Ok(ip.to_canonical().to_string());
    }

    let name = host.strip_suffix('.').unwrap_or(host);
    if name == "localhost" {
        return Ok(Ipv4Addr::LOCALHOST.to_string());
    }
    // A name that ends in a number is a mistyped IP address, or a port.
    let last_label = name.rsplit('.').next().unwrap_or(name);
    if name.starts_with(['*', '-']) || last_label.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(EXPECTED);
    }
    parse_host(name).map_err(|_| EXPECTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_an_address_are_normalized() {
        for (typed, expected) in [
            ("10.0.0.1", "10.0.0.1:7101"),
            (" 10.0.0.1:80 ", "10.0.0.1:80"),
            ("KV1.Example.", "kv1.example:7101"),
            ("https://kv1:2379/", "kv1:2379"),
            ("localhost:7102", "127.0.0.1:7102"),
            ("FD00:0::1", "[fd00::1]:7101"),
            ("[fd00::1]", "[fd00::1]:7101"),
            ("[fd00::1]:80", "[fd00::1]:80"),
            ("::ffff:10.0.0.1", "10.0.0.1:7101"),
        ] {
            assert_eq!(typed.parse::<Address>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn address_that_no_member_could_dial_is_rejected() {
        for typed in [
            "",
            "3",
            ":7101",
            "10.0.0",
            "10.0.0.256",
            "10.0.0.0/24",
            "0.0.0.0",
            "[::]:7101",
            "kv1:0",
            "kv1:65536",
            "kv1:",
            "root@kv1",
            "1=kv1:7101",
            "*.example",
            "-oProxyCommand",
            "kv1;reboot",
            "fe80::1%eth0",
            "admin.user.raft-kv.internal",
        ] {
            assert!(typed.parse::<Address>().is_err(), "{typed}");
        }
    }
}
