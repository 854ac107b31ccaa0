//! Contenders for one lock of etcd's lock service. So the nodes run the recipe, and it is counted.

use std::ops::Range;

use anyhow::Result;

use super::etcd::{EtcdClient, field};
use super::{Client, Nodes, Operation, varint};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";

const NAME: &str = "lock";
const TTL_SECONDS: u64 = 200;

/// Each contender has a lease, from 1 on. They hold the lock in that order.
pub(crate) struct LockClient {
    locks: EtcdClient,
    unlocks: EtcdClient,
    contenders: u64,
}

impl LockClient {
    /// Lets all contenders ask for the lock.
    pub(crate) fn connect(nodes: &Nodes, address: &str, contenders: u64) -> Result<LockClient> {
        let mut grants = EtcdClient::connect(nodes, address)?;
        let mut client = LockClient {
            locks: EtcdClient::connect(nodes, address)?,
            unlocks: EtcdClient::connect(nodes, address)?,
            contenders,
        };

        for lease in 1..=contenders {
            let grant = [number_field(1, TTL_SECONDS), number_field(2, lease)].concat();
            grants.call(nodes, GRANT, &grant)?;
            grants.expect_success(nodes)?;
            client.ask_for_lock(nodes, lease)?;
        }
        Ok(client)
    }

    fn ask_for_lock(&mut self, nodes: &Nodes, lease: u64) -> Result<()> {
        let request = [field(1, NAME.as_bytes()), number_field(2, lease)].concat();
        self.locks.call(nodes, LOCK, &request)
    }
}

impl Client for LockClient {
    fn batch(&mut self, nodes: &Nodes, _: Operation, numbers: Range<u64>) -> Result<()> {
        for number in numbers {
            let lease = 1 + number % self.contenders;
            self.locks.expect_success(nodes)?;

            let key = format!("{NAME}/{lease:x}");
            self.unlocks
                .call(nodes, UNLOCK, &field(1, key.as_bytes()))?;
            self.unlocks.expect_success(nodes)?;
            self.ask_for_lock(nodes, lease)?;
        }
        Ok(())
    }
}

/// A field of a protobuf message with a number.
fn number_field(number: u8, value: u64) -> Vec<u8> {
    [vec![number << 3], varint(value)].concat()
}
