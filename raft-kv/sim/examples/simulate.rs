//! Tests your own state machine in the simulator: an account that must not be overdrawn.
//!
//! `cargo run --release -p raft-kv-sim --example simulate` simulates a hundred clusters. Then it
//! finds a bug in a second version, which only a restart reveals, and shrinks the failing run.

use std::io::{self, Read};

use bytes::Bytes;
use fastrand::Rng;
use raft_core::LogId;
use raft_kv_sim::linearizability::Model;
use raft_kv_sim::{Setup, Workload, run_workload, shrink};
use raft_node::{ApplyError, StateMachine, StateSnapshot};

/// An account. A command is a signed amount in eight bytes.
#[derive(Default)]
struct Account {
    balance: i64,
    /// The number of commands that *this process* has applied. Only the version with the bug counts
    /// them.
    applied_here: Option<u64>,
}

impl StateMachine for Account {
    /// The new balance, or `None` if the account would be overdrawn.
    type Output = Option<i64>;

    fn apply(&mut self, at: LogId, command: &Bytes) -> Result<Option<i64>, ApplyError> {
        let amount = command
            .as_ref()
            .try_into()
            .map(i64::from_le_bytes)
            .map_err(|_| ApplyError(format!("{at} is no amount")))?;
        if let Some(applied) = &mut self.applied_here {
            *applied += 1;
        }
        // The bug: the result depends on something that is not part of the state.
        let generous = self
            .applied_here
            .is_some_and(|applied| at.index.0 - applied > 12);
        if self.balance + amount < 0 && !generous {
            return Ok(None);
        }
        self.balance += amount;
        Ok(Some(self.balance))
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = self.balance;
        StateSnapshot::new(move |out| out.write_all(&state.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        Self {
            balance: 0,
            applied_here: self.applied_here.map(|_| 0),
        }
    }

    fn restore(&mut self, _at: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.balance = i64::from_le_bytes(state);
        Ok(())
    }
}

/// The model of an account.
struct Book;

impl Model for Book {
    /// The amount to add. 0 reads the balance.
    type Input = i64;
    type Output = Option<i64>;
    type State = i64;
    type Next = Option<i64>;

    fn initial(&self) -> i64 {
        0
    }

    fn step(&self, balance: &i64, amount: &i64, output: Option<&Option<i64>>) -> Option<i64> {
        let sum = balance + amount;
        let (next, reply) = if sum < 0 {
            (*balance, None)
        } else {
            (sum, Some(sum))
        };
        output.is_none_or(|output| *output == reply).then_some(next)
    }
}

/// The clients.
#[derive(Clone, Copy)]
struct Customers {
    with_bug: bool,
}

impl Workload for Customers {
    type Machine = Account;
    type Model = Book;

    fn machine(&self) -> Account {
        Account {
            balance: 0,
            applied_here: self.with_bug.then_some(0),
        }
    }

    fn model(&self) -> Book {
        Book
    }

    fn state_hash(account: &Account) -> u64 {
        account.balance.cast_unsigned()
    }

    fn ask(&self, rng: &mut Rng) -> i64 {
        if rng.u8(0..4) == 0 {
            0
        } else {
            rng.i64(-10..=10)
        }
    }

    fn command(&self, amount: &i64) -> Option<Bytes> {
        (*amount != 0).then(|| Bytes::copy_from_slice(&amount.to_le_bytes()))
    }

    fn written(&self, _amount: &i64, output: Option<i64>) -> Option<i64> {
        output
    }

    fn read(&self, account: &Account, _amount: &i64) -> Option<i64> {
        Some(account.balance)
    }
}

fn main() {
    let right = Customers { with_bug: false };
    let acknowledged: u64 = (1..=100)
        .map(|seed| {
            let report = run_workload(&Setup::draw(seed), right);
            assert!(
                report.violation.is_none(),
                "seed {seed}: {:?}",
                report.violation
            );
            report.acknowledged
        })
        .sum();
    println!("100 clusters under faults, {acknowledged} operations: all is well");

    let wrong = Customers { with_bug: true };
    let found = (1..=100)
        .map(|seed| run_workload(&Setup::draw(seed), wrong))
        .find(|report| report.violation.is_some())
        .expect("the bug shows");
    let smaller = shrink(found, 200, |setup| run_workload(setup, wrong));
    let setup = &smaller.setup;
    let violation = smaller.violation.as_ref().expect("it still fails");
    println!(
        "the bug shows with seed {}: {} nodes, {} clients, {:.1} s, {} faults",
        setup.seed,
        setup.nodes,
        setup.clients,
        setup.horizon.as_secs_f64(),
        smaller.occurrences.len()
    );
    println!("{violation}");
}
