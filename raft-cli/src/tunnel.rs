//! `--tunnel`: reaches nodes that use the port of their program, through a command of that program.

use std::io;
use std::process::Command;

use raft_net_tcp::{Remote, Tunnel, Tunnels};

use crate::system;

/// Opens each connection with a command, which gets the address as its last argument.
pub(crate) fn tunnels(command: String) -> Tunnels {
    Tunnels::new(move |address| std::future::ready(open(&command, &address)))
}

/// Starts the command. Its standard input and output are the connection, and it ends with them.
fn open(command: &str, address: &str) -> io::Result<Tunnel> {
    let words = shell_words::split(command).map_err(io::Error::other)?;
    let Some((program, arguments)) = words.split_first() else {
        return Err(io::Error::other("--tunnel is empty"));
    };

    let mut command = Command::new(program);
    command.args(arguments).arg(address);
    let stream = system::spawn_connected(command)
        .map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;

    // The command vouches for the node.
    Ok(Tunnel::new(stream, Remote::AnyNode))
}
