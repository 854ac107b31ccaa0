//! Replays a run on three real nodes, which stop one at a time and catch up from the log or an
//! image.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use raft_node::database::DatabaseHandle;
use raft_node::testing::Cluster;
use raft_node::{NodeConfig, StartError};

use super::replica::NO_LIMITS;
use super::run::{compare_lines, compare_outputs};
use super::{History, extensions, plain_sqlite};
use crate::command::{decode, encode};
use crate::engine::Engine;

/// The number of commands that a stopped node misses.
const ROUND_COMMANDS: usize = 60;

pub(super) async fn replay_on_cluster(history: &History) -> Result<()> {
    let mut cluster = Cluster::new(3);
    // So the log is compacted in about every second round.
    cluster.configure(|config| config.snapshot_every = 2 * ROUND_COMMANDS as u64);
    let mut nodes = cluster.start_all(start).await?;

    let commands = Vec::from_iter(history.steps.iter().zip(&history.outputs));
    for (round, commands) in commands.chunks(ROUND_COMMANDS).enumerate() {
        let stopped = round % 3;
        let id = stopped as u64 + 1;
        cluster.stop(id).await;

        for (step, expected) in commands {
            let proposer = &nodes[(stopped + 1) % 3];
            let output = proposer.propose(encode(&step.command)).await?;
            compare_outputs(&decode(&output).unwrap(), expected)
                .with_context(|| format!("the output of {:?}", step.command))?;
        }

        nodes[stopped] = cluster.start(id, start).await?;
        cluster.compare().await?;
    }

    for node in nodes {
        let content = node.read(|reader| reader.read(NO_LIMITS, plain_sqlite::dump));
        compare_lines(&content.await??, &history.content)?;
    }
    Ok(())
}

/// Unlike `Sqlite`, this handle lets the test choose the clock of each command.
async fn start(config: NodeConfig) -> Result<DatabaseHandle<Engine>, StartError> {
    let open = |dir: &Path| Engine::open_with(dir, &extensions());
    let node = DatabaseHandle::start(config, open).await?;
    Ok(node.timeout(Duration::from_secs(60)))
}
