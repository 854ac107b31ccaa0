//! Configures ZooKeeper nodes, and queries their version and role.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::programs::run_for_stdout;

/// The version of a jar, such as "ZooKeeper 3.8.0". Fails if it cannot run.
pub(crate) fn version(jar: &Path) -> Result<String> {
    ensure!(
        jar.is_file(),
        "there is no {}\nhint: install the Debian package zookeeper, or name its jar with --zookeeper",
        jar.display()
    );

    let mut java = Command::new("java");
    java.arg("-cp").arg(jar);
    // Such as "Apache ZooKeeper, version 3.8.0-11 2024-01-01 00:00 UTC".
    let text = run_for_stdout(java.arg("org.apache.zookeeper.version.VersionInfoMain"))?;
    let (_, rest) = text.split_once("version ").context("it has no version")?;
    let version = rest.split([' ', '-']).next().unwrap_or_default();
    Ok(format!("ZooKeeper {version}"))
}

/// Writes the files of a node, and returns the arguments of `java`. `servers` has the address of
/// each node as `HOST:PORT:ELECTION_PORT`.
pub(crate) fn prepare_node(
    jar: &Path,
    dir: &Path,
    id: u8,
    endpoint: &str,
    servers: &[String],
) -> Result<Vec<String>> {
    let (host, port) = endpoint.rsplit_once(':').context("it has no port")?;
    // ZooKeeper 3.8.0 can stall until its next request, and waiting contenders send only pings. The
    // short session timeout makes them ping every two seconds.
    let mut config = format!(
        "tickTime=2000\n\
         initLimit=10\n\
         syncLimit=5\n\
         maxSessionTimeout=6000\n\
         dataDir={}\n\
         clientPortAddress={host}\n\
         clientPort={port}\n\
         maxClientCnxns=0\n\
         admin.enableServer=false\n",
        dir.display()
    );
    for (id, address) in (1..).zip(servers) {
        config += &format!("server.{id}={address}\n");
    }

    let file = dir.join("zoo.cfg");
    fs::create_dir_all(dir)?;
    fs::write(dir.join("myid"), id.to_string())?;
    fs::write(&file, config)?;
    Ok(vec![
        "-cp".to_owned(),
        jar.display().to_string(),
        "org.apache.zookeeper.server.quorum.QuorumPeerMain".to_owned(),
        file.display().to_string(),
    ])
}

/// Whether the node at this endpoint is the leader.
pub(crate) async fn is_leader(endpoint: &str) -> Result<bool> {
    let mut connection = TcpStream::connect(endpoint).await?;
    connection.write_all(b"srvr").await?;

    let mut status = String::new();
    connection.read_to_string(&mut status).await?;
    Ok(status.contains("Mode: leader"))
}
