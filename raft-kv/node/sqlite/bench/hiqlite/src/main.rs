//! A node of hiqlite. It takes the same arguments as `../src/node.rs`, and serves the
//! requests that the comparison needs.

#[path = "../../src/clients.rs"]
mod clients;

use anyhow::{Result, bail};
use hiqlite::{Client, LogSync, Node, NodeConfig};

const SECRET: &str = "the secret of the benchmark";

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [_, id, dir, ports, _] = arguments.as_slice() else {
        bail!("only raft-sqlite-bench starts this program");
    };
    let ports: Vec<&str> = ports.split(',').collect();
    let nodes = (1..).zip(ports.chunks(2)).map(|(id, ports)| Node {
        id,
        addr_raft: format!("127.0.0.1:{}", ports[0]),
        addr_api: format!("127.0.0.1:{}", ports[1]),
    });

    let runtime = tokio::runtime::Runtime::new()?;
    let client = runtime.block_on(hiqlite::start_node(NodeConfig {
        node_id: id.parse()?,
        nodes: nodes.collect(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: dir.clone().into(),
        // By default, it acknowledges a write before it is on a disk.
        wal_sync: LogSync::Immediate,
        secret_raft: SECRET.into(),
        secret_api: SECRET.into(),
        ..NodeConfig::default()
    }))?;

    for request in std::io::stdin().lines() {
        println!("{}", runtime.block_on(handle_request(&client, &request?))?);
    }
    Ok(())
}

async fn handle_request(client: &Client, request: &str) -> Result<String> {
    let (name, arguments) = request.split_once(' ').unwrap_or((request, ""));
    match name {
        "ready" => client.wait_until_healthy_db().await,
        "leads" => return Ok(client.is_leader_db().await.to_string()),
        "execute" => {
            client.execute(arguments.to_owned(), Vec::new()).await?;
        }
        "insert" => {
            let client = client.clone();
            return clients::run(arguments, move |id| insert(client.clone(), id)).await;
        }
        _ => bail!("unknown request: {request}"),
    }
    Ok(String::new())
}

async fn insert(client: Client, id: i64) -> Result<()> {
    let parameters = vec![id.into(), clients::PAYLOAD.into()];
    client.execute(clients::INSERT, parameters).await?;
    Ok(())
}
