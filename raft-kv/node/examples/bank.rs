//! The program of the README: accounts that are replicated on three nodes.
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
    type Output = i64;
    fn apply(&mut self, Command::Deposit { account, amount }: Command) -> i64 {
        let balance = self.0.entry(account).or_default();
        *balance += amount;
        *balance
    }
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = std::env::args().nth(1).ok_or("usage: bank ID")?.parse()?;
    let nodes = [
        (1, "127.0.0.1:7101"),
        (2, "127.0.0.1:7102"),
        (3, "127.0.0.1:7103"),
    ];
    let bank = Replicated::<Bank>::start(NodeConfig::new(id, format!("data/{id}"), nodes)).await?;
    let balance = bank
        .apply(Command::Deposit {
            account: "ann".into(),
            amount: 5,
        })
        .await?;
    let total = bank.read(|bank| bank.0.values().sum::<i64>()).await?;
    println!("ann has {balance}, and all accounts have {total}");
    Err(bank.ended().await.into())
}
