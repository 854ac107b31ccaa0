//! `raft-cli lock` and `etcdctl lock` compete for one lock.
//!
//! Each holder leaves its key and its token in a register, and works for a while. A holder that
//! still has its key must not find another one there that has its key too, nor a higher token. That
//! needs no clock.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use serde_json::Value;

use super::client_process::ClientProcess;
use super::clients::{Clients, Workload};
use super::etcd::{self, Etcd};
use super::leases::LeaseDeadline;
use super::protocol::{Condition, NoReply, Protocol, list, number, text};
use crate::abort;
use crate::local::Client;

const NAME: &str = "app/lock";
pub(super) const QUEUE: &str = "app/lock/";
const REGISTER: &str = "app/holder";

const TTL: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Long enough for the other client to enter the queue.
const HOLD_TIME: Duration = Duration::from_millis(600);

/// The command that acquires the lock, and holds it until a signal.
pub(super) enum Locker {
    RaftCli(Client),
    Etcdctl(Etcd),
}

struct Holder {
    key: String,
    token: u64,
}

impl Locker {
    fn start(&self) -> Result<ClientProcess> {
        let ttl = TTL.as_secs();
        match self {
            Locker::RaftCli(client) => ClientProcess::start(client.command().args([
                "-o",
                "json",
                "lock",
                NAME,
                &format!("--ttl={ttl}s"),
            ])),
            Locker::Etcdctl(etcd) => {
                ClientProcess::start(etcd.etcdctl().args(["lock", NAME, &format!("--ttl={ttl}")]))
            }
        }
    }

    fn wait(&self, process: &mut ClientProcess) -> Result<Holder> {
        let line: Value = process.read(WAIT_MAX)?.context("the lock stays taken")?;
        match self {
            Locker::RaftCli(_) => Ok(Holder {
                key: text(&line, "/key")?.to_owned(),
                token: number(&line, "/token")?,
            }),
            Locker::Etcdctl(_) => {
                let item = etcd::item(list(&line, "/kvs").first().context("no key")?)?;
                Ok(Holder {
                    key: item.key,
                    token: item.create_revision,
                })
            }
        }
    }
}

impl Holder {
    /// Writes to the register, and checks what was there. Returns whether the lock is still held.
    fn write_register(&self, store: &mut dyn Protocol) -> Result<bool> {
        let Holder { key, token } = self;
        let signature = format!("{key} {token}");

        let mut rival = None;
        if let Some(register) = store.get(REGISTER)?
            && register.value != signature
        {
            let (other_key, other_token) = register.value.split_once(' ').context("no token")?;
            if other_token.parse::<u64>()? >= *token || store.get(other_key)?.is_some() {
                rival = Some(register.value);
            }
        }

        // If the key exists now, it has existed during the reads.
        let holds = store.put_if(
            Condition::CreateRevision(key, *token),
            &[(REGISTER, &signature)],
        )?;
        if let Some(rival) = rival {
            ensure!(
                !holds,
                "two clients have held the lock: {signature} and {rival}"
            );
        }
        Ok(holds)
    }
}

pub(super) struct Contender {
    locker: Locker,
    store: Box<dyn Protocol>,
    random: Rng,
}

impl Contender {
    pub(super) fn new(locker: Locker, store: Box<dyn Protocol>, random: Rng) -> Contender {
        Contender {
            locker,
            store,
            random,
        }
    }

    /// Returns whether the lock was held to the end.
    fn work(&mut self, holder: &Holder) -> Result<bool> {
        holder.write_register(&mut *self.store)?;
        abort::sleep(HOLD_TIME)?;
        holder.write_register(&mut *self.store)
    }
}

impl Workload for Contender {
    fn step(&mut self, clients: &Clients) -> Result<Duration> {
        // A holder that cannot renew its lease gives the lock up before the lease ends.
        let deadline = LeaseDeadline::new(TTL / 2);
        let mut process = self.locker.start()?;
        let holder = self.locker.wait(&mut process).map_err(NoReply::because)?;

        if !self.work(&holder)? {
            deadline.ensure_passed(&holder.key)?;
            return Err(NoReply::because("the lock was lost"));
        }
        clients.cases.add("locks held", 1);

        if self.random.u8(..40) == 0 {
            drop(process);
            clients.cases.add("locks abandoned", 1);
        } else {
            process.stop().map_err(NoReply::because)?;
        }
        Ok(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::super::faulty_store::{FaultyStore, assert_violation};
    use super::*;

    fn queue(store: &FaultyStore) -> [Holder; 2] {
        ["a", "b"].map(|key| Holder {
            key: key.to_owned(),
            token: store.state().put(key, ""),
        })
    }

    #[test]
    fn write_of_a_former_lock_holder_is_fenced_and_is_no_violation() {
        let mut store = FaultyStore::default();
        let [first, second] = queue(&store);
        assert!(first.write_register(&mut store).unwrap());

        store.state().items.remove(&first.key);
        assert!(second.write_register(&mut store).unwrap());
        assert!(!first.write_register(&mut store).unwrap());
    }

    #[test]
    fn two_simultaneous_lock_holders_are_found() {
        let mut store = FaultyStore::default();
        let [first, second] = queue(&store);
        first.write_register(&mut store).unwrap();

        assert_violation(second.write_register(&mut store), "two clients");
    }

    #[test]
    fn overlap_with_a_holder_that_has_already_left_is_found() {
        let mut store = FaultyStore::default();
        let [first, second] = queue(&store);
        second.write_register(&mut store).unwrap();
        store.state().items.remove(&second.key);

        assert_violation(first.write_register(&mut store), "two clients");
    }
}
