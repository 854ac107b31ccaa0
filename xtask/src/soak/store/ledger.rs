//! Writers that prove that nothing acknowledged is lost, with a bounded number of keys.
//!
//! Each writer numbers its transactions. Transaction N requires version N − 1 of the writer's
//! *head* key, and puts the head and one *slot* key. So the next transaction notices a lost or
//! repeated one, and the version of the head determines the values and versions of all slots.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use super::clients::{Clients, Workload};
use super::protocol::{Condition, Item, Protocol};
use crate::soak::lock;

pub(super) const PREFIX: &str = "app/ledger/";
pub(super) const HEADS: &str = "app/ledger/heads/";
pub(super) const COLD: &str = "app/ledger/cold/";

/// These slots are written at the start, and must survive all rounds.
const COLD_SLOTS: u64 = 50;
/// These slots are overwritten in turn.
const HOT_SLOTS: u64 = 150;
const VALUE_BYTES_MAX: usize = 4096;
const PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Writer {
    name: String,
    store: Box<dyn Protocol>,
    random: Rng,
    acknowledged: u64,
    /// Whether an attempt at the next transaction had no reply.
    is_in_doubt: bool,
}

impl Writer {
    pub(super) fn new(name: &str, store: Box<dyn Protocol>, random: Rng) -> Writer {
        Writer {
            name: name.to_owned(),
            store,
            random,
            acknowledged: 0,
            is_in_doubt: false,
        }
    }

    fn write(&mut self) -> Result<()> {
        let number = self.acknowledged + 1;
        let head = format!("{HEADS}{}", self.name);
        let slot = slot_key(&self.name, number);
        let was_in_doubt = self.is_in_doubt;

        self.is_in_doubt = true;
        let condition = Condition::Version(&head, self.acknowledged);
        let is_applied = self.store.put_if(
            condition,
            &[(&head, &number.to_string()), (&slot, &value(&slot, number))],
        )?;

        // Only an earlier attempt at the same transaction can have changed the head.
        if !is_applied {
            ensure!(
                was_in_doubt,
                "transaction {number} finds another version of {head}: a write was lost or repeated"
            );
            let version = self.store.get(&head)?.map_or(0, |item| item.version);
            ensure!(
                version == number,
                "{head} has version {version} after transaction {number}"
            );
        }

        self.is_in_doubt = false;
        self.acknowledged = number;
        Ok(())
    }

    /// Reads the value of a transaction whose slot was not overwritten since.
    fn read_back(&mut self, number: u64) -> Result<()> {
        let key = slot_key(&self.name, number);
        let found = self.store.get(&key)?;
        ensure!(
            found.is_some_and(|item| item.value == value(&key, number)),
            "a read of {key} lacks the acknowledged transaction {number}"
        );
        Ok(())
    }
}

impl Workload for Writer {
    fn step(&mut self, clients: &Clients) -> Result<Duration> {
        self.write()?;
        let last = self.acknowledged;
        lock(&clients.written).insert(self.name.clone(), last);
        clients.cases.add("transactions", 1);

        // The newest value shows a stale read. Older ones have left the memory.
        let age = self.random.u64(..last.min(HOT_SLOTS));
        match self.random.u8(..8) {
            0 => self.read_back(last)?,
            1 => self.read_back(last - age)?,
            _ => {}
        }
        Ok(PAUSE)
    }
}

/// Writes those cold slots of a writer again that were deleted.
pub(super) fn recreate_cold_slots(store: &mut dyn Protocol, writer: &str) -> Result<()> {
    for number in 1..=COLD_SLOTS {
        let key = slot_key(writer, number);
        store.put_if(Condition::Version(&key, 0), &[(&key, &value(&key, number))])?;
    }
    Ok(())
}

fn slot_key(writer: &str, number: u64) -> String {
    if number <= COLD_SLOTS {
        format!("{COLD}{writer}/{number}")
    } else {
        format!("{PREFIX}hot/{writer}/{}", number % HOT_SLOTS)
    }
}

fn value(key: &str, number: u64) -> String {
    let mut random = Rng::with_seed(number << 32 | u64::from(crc32c::crc32c(key.as_bytes())));
    let length = random.usize(1..VALUE_BYTES_MAX);

    let mut value = String::new();
    while value.len() < length {
        value += &format!("{:032x}", random.u128(..));
    }
    value
}

/// Checks all items under [`PREFIX`], which are from one revision. `acknowledged` has the number of
/// transactions of each writer before they were read.
pub(super) fn audit(items: &[Item], acknowledged: &BTreeMap<String, u64>) -> Result<()> {
    let mut left: BTreeMap<&str, &Item> = items.iter().map(|item| (&*item.key, item)).collect();
    let mut take = |key: &str| left.remove(key).with_context(|| format!("{key} is lost"));

    for (writer, acknowledged) in acknowledged {
        let applied = take(&format!("{HEADS}{writer}"))?.version;
        ensure!(
            applied >= *acknowledged,
            "{acknowledged} transactions of {writer} were acknowledged, and {applied} are there"
        );

        let is_current = |number: &u64| *number <= COLD_SLOTS || number + HOT_SLOTS > applied;
        for number in (1..=applied).filter(is_current) {
            let key = slot_key(writer, number);
            let item = take(&key)?;
            let version = number.saturating_sub(COLD_SLOTS + 1) / HOT_SLOTS + 1;
            ensure!(
                item.version == version,
                "{key} has version {} instead of {version}",
                item.version
            );
            ensure!(
                item.value == value(&key, number),
                "{key} lacks the value of transaction {number}"
            );
        }
    }

    ensure!(left.is_empty(), "no client has written {:?}", left.keys());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::faulty_store::{FaultyStore, assert_violation};
    use super::super::protocol::NoReply;
    use super::*;

    fn writer_after(transactions: u64) -> (Writer, FaultyStore) {
        let store = FaultyStore::default();
        let mut writer = Writer::new("w", Box::new(store.clone()), Rng::with_seed(1));
        for _ in 0..transactions {
            writer.step(&Clients::default()).unwrap();
        }
        (writer, store)
    }

    #[test]
    fn ledger_writer_continues_without_a_violation_after_a_lost_reply() {
        let (mut writer, store) = writer_after(3);
        store.state().loses_next_reply = true;

        assert!(writer.write().unwrap_err().is::<NoReply>());
        writer.write().unwrap();
        assert_eq!(writer.acknowledged, 4);
    }

    #[test]
    fn a_lost_transaction_is_found_also_after_a_lost_reply() {
        for (is_in_doubt, message) in [(false, "lost or repeated"), (true, "has version 2")] {
            let (mut writer, store) = writer_after(3);
            store.state().items = writer_after(2).1.state().items.clone();
            writer.is_in_doubt = is_in_doubt;

            assert_violation(writer.read_back(3), "lacks the acknowledged");
            assert_violation(writer.write(), message);
        }
    }

    #[test]
    fn audit_finds_lost_changed_and_extra_items() {
        let items: Vec<Item> = writer_after(400)
            .1
            .state()
            .items
            .values()
            .cloned()
            .collect();
        let audit_of = |acknowledged, change: fn(&mut Vec<Item>)| {
            let mut items = items.clone();
            change(&mut items);
            audit(&items, &BTreeMap::from([("w".to_owned(), acknowledged)]))
        };

        audit_of(400, |_| {}).unwrap();
        assert_violation(audit_of(401, |_| {}), "400 are there");
        assert_violation(audit_of(400, |items| drop(items.remove(0))), "is lost");
        assert_violation(audit_of(400, |items| items[99].version += 1), "has version");
        assert_violation(
            audit_of(400, |items| items[99].value.push('x')),
            "lacks the value",
        );
        assert_violation(
            audit_of(400, |items| items.push(Item::default())),
            "no client",
        );
    }
}
