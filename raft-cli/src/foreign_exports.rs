//! The records in the exports of Consul and etcdctl, which `import` reads too.
//!
//! `consul kv export` prints a list. Each element has `flags`, and its value is base64:
//!
//! ```text
//! [{"key":"app/workers","flags":0,"value":"NA=="}]
//! ```
//!
//! `etcdctl get -w json` prints an object with a `header` and then `kvs`. Keys and values are
//! base64, a lease is a decimal number, and a field that is empty or 0 is left out:
//!
//! ```text
//! {"header":{…},"kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"NA=="}],"count":1}
//! ```
//!
//! Base64 looks like any other text. So a record that could be read in two ways is an error.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde_json::Value;

use crate::export_format::Record;
use crate::output::DisplayKey;

/// The fields of a record of Consul. All records of an export have the same namespace and
/// partition, so these two are dropped.
pub(crate) const CONSUL_FIELDS: &[&str] = &["key", "value", "flags", "namespace", "partition"];

/// The fields of a record of etcd.
pub(crate) const ETCD_FIELDS: &[&str] = &[
    "key",
    "value",
    "lease",
    "create_revision",
    "mod_revision",
    "version",
];

/// Decodes a record of Consul.
pub(crate) fn consul_record(key: Bytes, value: &[u8]) -> Result<Record, String> {
    Ok(Record {
        value: decode_value(&key, value)?,
        key,
        lease: 0,
    })
}

/// Decodes a record of etcd.
pub(crate) fn etcd_record(
    key: &[u8],
    value: &[u8],
    lease: Option<Value>,
) -> Result<Record, String> {
    let key = decode(key).ok_or("a key of etcd is not base64")?;
    let lease = match lease {
        None => 0,
        Some(id) => id
            .as_i64()
            .ok_or_else(|| format!("the lease of key {} is not a number", DisplayKey(&key)))?,
    };
    Ok(Record {
        value: decode_value(&key, value)?,
        key,
        lease: lease.cast_unsigned(),
    })
}

/// Whether a record with revisions may have been taken out of etcd's list. The records of `range`
/// have the same fields, but their `lease` is always there, and never a number.
pub(crate) fn may_be_from_etcd(key: &[u8], lease: Option<&Value>) -> bool {
    lease.is_none_or(Value::is_number) && decode(key).is_some()
}

fn decode_value(key: &[u8], value: &[u8]) -> Result<Bytes, String> {
    decode(value).ok_or_else(|| format!("the value of key {} is not base64", DisplayKey(key)))
}

fn decode(base64: &[u8]) -> Option<Bytes> {
    BASE64_STANDARD.decode(base64).ok().map(Bytes::from)
}
