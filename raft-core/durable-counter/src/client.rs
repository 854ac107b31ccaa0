//! Sends one request to a node of the counter, and prints the reply.
//!
//! The exit status is 1 if the request had no effect, and 2 if its outcome is unknown.

use std::process::ExitCode;

use raft_net_tcp::{Client, Dial, Local, Role, Versions};

const USAGE: &str =
    "usage: counter-client ADDRESS (NUMBER | get | members | add MEMBER=ADDRESS | remove MEMBER)";

/// The kind of the frames of clients.
const TEXT: u8 = 1;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (address, request) = match &arguments[..] {
        [address, request @ ..] if !request.is_empty() => (address, request.join(" ")),
        _ => return fail(1, USAGE),
    };

    let local = || Local::new(Versions::only(1), Default::default());
    let dial = Dial::new(Default::default(), Role::Client, local);
    let client = match Client::connect(address, &dial).await {
        Ok(client) => client,
        Err(error) => return fail(1, error),
    };

    let reply = match client.request(TEXT, request).await {
        Ok(reply) => String::from_utf8_lossy(&reply.body).into_owned(),
        Err(error) => return fail(2, format!("unknown: {error}")),
    };
    if reply.starts_with("rejected") {
        return fail(1, reply);
    }
    if reply == "unknown" {
        return fail(2, reply);
    }
    println!("{reply}");
    ExitCode::SUCCESS
}

fn fail(status: u8, message: impl std::fmt::Display) -> ExitCode {
    eprintln!("{message}");
    ExitCode::from(status)
}
