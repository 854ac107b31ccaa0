//! Sends one request to a node of the counter, and prints the reply.

use raft_net_tcp::{Client, Dial, Local, Role, Versions};

const USAGE: &str =
    "usage: counter-client ADDRESS (NUMBER | get | members | add MEMBER=ADDRESS | remove MEMBER)";

/// The kind of the frames of clients.
const TEXT: u8 = 1;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let address = args.next().ok_or(USAGE)?;
    let request = args.collect::<Vec<_>>().join(" ");

    let local = || Local::new(Versions::only(1), Default::default());
    let dial = Dial::new(Default::default(), Role::Client, local);
    let client = Client::connect(&address, &dial).await?;

    let reply = client.request(TEXT, request).await?;
    println!("{}", String::from_utf8_lossy(&reply.body));
    Ok(())
}
