//! `--tunnel`: connects through a user-supplied command, to reach nodes that share the port of
//! their application.

use std::io;
use std::process::Command;

use raft_net_tcp::{Remote, Tunnel, Tunnels};

use crate::system;

/// Returns a connector that runs `command` for each connection, with the address as the last
/// argument.
pub(crate) fn tunnels(command: String) -> Tunnels {
    Tunnels::new(move |address| std::future::ready(open_tunnel(&command, &address)))
}

/// Starts the tunnel command. Its standard input and output carry the connection, and the command
/// ends when they close.
fn open_tunnel(command: &str, address: &str) -> io::Result<Tunnel> {
    let words = shell_words::split(command).map_err(io::Error::other)?;
    let Some((executable, arguments)) = words.split_first() else {
        return Err(io::Error::other("--tunnel is empty"));
    };

    let mut command = Command::new(executable);
    command.args(arguments).arg(address);
    let stream = system::spawn_connected(command)
        .map_err(|error| io::Error::other(format!("cannot run {executable}: {error}")))?;

    // The tunnel command is trusted to have authenticated the node.
    Ok(Tunnel::new(stream, Remote::AnyNode))
}
