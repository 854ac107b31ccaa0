//! The requests that the clients send to the store, through either protocol.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

/// A client of the store. A request fails with [`NoReply`] if a fault can explain the failure.
pub(super) trait Protocol: Send {
    /// A linearizable read.
    fn get(&mut self, key: &str) -> Result<Option<Item>>;

    /// Puts keys with their values in one transaction. Returns whether the condition held.
    fn put_if(&mut self, condition: Condition<'_>, puts: &[(&str, &str)]) -> Result<bool>;

    /// Returns the id of a new lease.
    fn grant(&mut self, ttl: Duration) -> Result<String>;

    /// Puts a key with a lease. Returns whether the lease exists.
    fn attach(&mut self, key: &str, lease: &str) -> Result<bool>;

    /// Renews a lease. Returns whether the lease exists.
    fn renew(&mut self, lease: &str) -> Result<bool>;

    /// Ends a lease, if it exists.
    fn revoke(&mut self, lease: &str) -> Result<()>;
}

/// Compares a field of a key with a number.
#[derive(Clone, Copy)]
pub(super) enum Condition<'a> {
    Version(&'a str, u64),
    CreateRevision(&'a str, u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) version: u64,
    pub(super) create_revision: u64,
    pub(super) mod_revision: u64,
}

impl Item {
    /// Parses an item of either protocol, which name the fields alike. `decode` turns their texts
    /// into keys and values.
    pub(super) fn parse(json: &Value, decode: fn(&str) -> Result<String>) -> Result<Item> {
        Ok(Item {
            key: decode(text(json, "/key")?)?,
            // etcd leaves out an empty value.
            value: decode(text(json, "/value").unwrap_or_default())?,
            version: number(json, "/version")?,
            create_revision: number(json, "/create_revision")?,
            mod_revision: number(json, "/mod_revision")?,
        })
    }
}

/// The store was not available. A write may have been applied.
#[derive(Debug)]
pub(super) struct NoReply(String);

impl NoReply {
    pub(super) fn because(cause: impl fmt::Display) -> anyhow::Error {
        NoReply(format!("{cause:#}")).into()
    }
}

impl fmt::Display for NoReply {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl Error for NoReply {}

pub(super) fn text<'a>(json: &'a Value, pointer: &str) -> Result<&'a str> {
    let text = json.pointer(pointer).and_then(Value::as_str);
    text.with_context(|| format!("no {pointer} in {json}"))
}

/// The number at `pointer`. etcd's JSON has numbers as strings.
pub(crate) fn number(json: &Value, pointer: &str) -> Result<u64> {
    match json.pointer(pointer).and_then(Value::as_u64) {
        Some(number) => Ok(number),
        None => Ok(text(json, pointer)?.parse()?),
    }
}

/// The list at `pointer`. etcd's JSON leaves out an empty list.
pub(super) fn list<'a>(json: &'a Value, pointer: &str) -> &'a [Value] {
    let list = json.pointer(pointer).and_then(Value::as_array);
    list.map_or(&[], Vec::as_slice)
}
