//! The application from the guide: accounts that are replicated on three nodes.
//!
//! Run `cargo run -p raft-node --example bank -- 1` in one terminal, and the same with 2 and 3 in
//! two others.

use raft_node::{NodeConfig, Replicated, State};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Default, Serialize, Deserialize)]
struct Bank(BTreeMap<String, i64>);

#[derive(Serialize, Deserialize)]
enum Command {
    Deposit { account: String, amount: i64 },
}

impl State for Bank {
    type Command = Command;
    type Output = Option<i64>;
    fn apply(&mut self, Command::Deposit { account, amount }: Command) -> Option<i64> {
        let balance = self.0.entry(account).or_default();
        *balance = balance.checked_add(amount)?;
        Some(*balance)
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = std::env::args().nth(1).ok_or("usage: bank ID")?.parse()?;
    let nodes = [
        (1, "127.0.0.1:7201"),
        (2, "127.0.0.1:7202"),
        (3, "127.0.0.1:7203"),
    ];
    let bank = Replicated::<Bank>::start(NodeConfig::new(id, format!("data/{id}"), nodes)).await?;
    let balance = bank
        .apply(Command::Deposit {
            account: "ann".into(),
            amount: 5,
        })
        .await?;
    let count = bank.read(|bank| bank.0.len()).await?;
    println!("ann has {balance:?}; accounts: {count}");
    Err(bank.ended().await.into())
}

#[tokio::test]
async fn a_partition_loses_no_deposit() -> Result<(), Box<dyn std::error::Error>> {
    let mut cluster = raft_node::testing::Cluster::new(3);
    let banks = cluster.start_all(Replicated::<Bank>::start).await?;

    cluster.isolate(3);
    banks[0]
        .apply(Command::Deposit {
            account: "ann".into(),
            amount: 5,
        })
        .await?;
    cluster.heal();

    let third = cluster.restart(3, Replicated::<Bank>::start).await?;
    assert_eq!(third.read(|bank| bank.0["ann"]).await?, 5);
    Ok(cluster.check().await?)
}
