//! `--tunnel`: reaches nodes that use the port of their program, through a command of that program.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use raft_net_tcp::{Remote, Tunnel, Tunnels};

/// Opens each connection with a command, which gets the address as its last argument.
pub(crate) fn tunnels(command: String) -> Tunnels {
    Tunnels::new(move |address| std::future::ready(open(&command, &address)))
}

/// Starts the command. Its standard input and output are one socket, and it ends when that closes.
fn open(command: &str, address: &str) -> io::Result<Tunnel> {
    let words = shell_words::split(command).map_err(io::Error::other)?;
    let Some((program, arguments)) = words.split_first() else {
        return Err(io::Error::other("--tunnel is empty"));
    };

    let (ours, theirs) = UnixStream::pair()?;
    let mut child = Command::new(program)
        .args(arguments)
        .arg(address)
        .stdin(OwnedFd::from(theirs.try_clone()?))
        .stdout(OwnedFd::from(theirs))
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    std::thread::Builder::new().spawn(move || child.wait())?;

    ours.set_nonblocking(true)?;
    // The command vouches for the node.
    Ok(Tunnel::new(
        tokio::net::UnixStream::from_std(ours)?,
        Remote::AnyNode,
    ))
}
