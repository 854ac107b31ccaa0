//! Runs a host, or sends a request to the hosts.

use anyhow::{Context, Result, bail};
use multi_raft::client::Client;
use multi_raft::host;
use raft_core::NodeId;

const USAGE: &str = "usage: HOSTS=ADDRESS,ADDRESS,... multi-raft COMMAND
  serve HOST DIRECTORY   Run a host; the first address is that of host 1
  create COUNT           Create the groups 1 to COUNT on the hosts 1, 2 and 3
  increment GROUP        Increment the counter of a group
  get GROUP              Read the counter of a group
  move GROUP FROM TO     Move a replica to another host
  status HOST            Count the replicas of a host";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let hosts = std::env::var("HOSTS").context(USAGE)?;
    let hosts = (1..)
        .map(NodeId)
        .zip(hosts.split(',').map(String::from))
        .collect();
    let client = Client::new(&hosts);

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let number = |text: &str| text.parse::<u64>().context(USAGE);
    let id = |text| number(text).map(NodeId);

    match arguments[..] {
        ["serve", me, dir] => host::serve(id(me)?, dir.as_ref(), &hosts).await?,
        ["create", count] => client.create_groups(number(count)?).await?,
        ["increment", group] => println!("{}", client.increment(number(group)?).await?),
        ["get", group] => println!("{}", client.get(number(group)?).await?),
        ["move", group, from, to] => {
            client
                .move_replica(number(group)?, id(from)?, id(to)?)
                .await?
        }
        ["status", host] => println!("{:?}", client.status(id(host)?).await?),
        _ => bail!(USAGE),
    }
    Ok(())
}
