//! The workloads of the part "clients", and the load generator for each.

use clap::ValueEnum;

use crate::load::Op;

/// The number of keys with values of [`VALUE_BYTES`].
pub(super) const KEYS: u32 = 20_000;
pub(super) const VALUE_BYTES: usize = 256;
pub(crate) const LARGE_VALUE_BYTES: usize = 64 << 10;
/// The options of `etcd-load` for the listing clients of [`Load::PutBesideLists`].
pub(super) const LISTS: &str = "-op range -clients 32 -range-keys 2000";

/// A load. Its help is also the name of its rows.
///
/// Loads run in this order. Large values are last, because they cause background work afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Load {
    /// put, 64 clients
    #[value(name = "put-64")]
    Put64,
    /// transaction of Kubernetes, 64 clients
    #[value(name = "txn-64")]
    Txn64,
    /// put, 1 client
    #[value(name = "put-1")]
    Put1,
    /// get, 64 clients
    #[value(name = "get-64")]
    Get64,
    /// get, 1 client
    #[value(name = "get-1")]
    Get1,
    /// range of 500 keys, 8 clients
    Range,
    /// event, 999 watches
    Watch,
    /// 2,000 renewals per second, at the leader
    Renew,
    /// put, 1 client, beside 32 that list 2,000 keys
    PutBesideLists,
    /// own protocol: put, 64 clients
    #[value(name = "own-put-64")]
    OwnPut64,
    /// own protocol: put, 1 client
    #[value(name = "own-put-1")]
    OwnPut1,
    /// own protocol: get, 64 clients
    #[value(name = "own-get-64")]
    OwnGet64,
    /// own protocol: get, 1 client
    #[value(name = "own-get-1")]
    OwnGet1,
    /// put of 64 KiB, 16 clients
    PutLarge,
}

/// The load generator that produces a load.
#[derive(Clone, Copy)]
pub(super) enum Generator {
    /// `etcd-load`, with these options.
    EtcdLoad(&'static str),
    /// `raft-cli bench`.
    RaftCli { op: Op, clients: u32 },
}

impl Load {
    pub(super) fn generator(self) -> Generator {
        use Generator::{EtcdLoad, RaftCli};
        match self {
            Load::Put64 => EtcdLoad("-op put -clients 64"),
            Load::Txn64 => EtcdLoad("-op txn -clients 64"),
            Load::Put1 | Load::PutBesideLists => EtcdLoad("-op put -clients 1"),
            Load::Get64 => EtcdLoad("-op get -clients 64"),
            Load::Get1 => EtcdLoad("-op get -clients 1"),
            Load::Range => EtcdLoad("-op range -clients 8 -range-keys 500"),
            Load::Watch => EtcdLoad("-op watch -clients 999"),
            Load::Renew => EtcdLoad("-op renew -clients 2000 -rate 2000"),
            Load::PutLarge => EtcdLoad("-op put -clients 16 -value-size 65536 -keys 500"),
            Load::OwnPut64 => RaftCli {
                op: Op::Put,
                clients: 64,
            },
            Load::OwnPut1 => RaftCli {
                op: Op::Put,
                clients: 1,
            },
            Load::OwnGet64 => RaftCli {
                op: Op::Get,
                clients: 64,
            },
            Load::OwnGet1 => RaftCli {
                op: Op::Get,
                clients: 1,
            },
        }
    }

    /// The operation of `floor.c` that is the physical limit for this load.
    pub(super) fn limit(self) -> Option<&'static str> {
        match self {
            Load::OwnPut1 => Some("write"),
            Load::OwnGet1 => Some("read"),
            _ => None,
        }
    }

    pub(super) fn title(self) -> String {
        let value = self.to_possible_value().expect("no load is hidden");
        value.get_help().expect("each load has help").to_string()
    }

    pub(super) fn title_at(self, round_trip_ms: u32) -> String {
        format!("{round_trip_ms} ms: {}", self.title())
    }
}
