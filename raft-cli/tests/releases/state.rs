//! A `State` with each kind of value that serde has, in its backup and in its commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;

use bytes::Bytes;
use raft_node::{NodeConfig, Replicated, State};
use serde::{Deserialize, Serialize};

use super::fixture::{DATA_DIR, Fixture};
use crate::common::WAIT_TIMEOUT;

#[derive(Default, Serialize, Deserialize)]
struct List {
    items: Vec<Item>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Item {
    Unit,
    Integers(u8, i64, u128, i128),
    Floats(f32, f64),
    Text(char, String),
    Binary(Bytes),
    Options(Vec<Option<Option<()>>>),
    Set(BTreeSet<u16>),
    Map(BTreeMap<(u8, bool), Item>),
    Named { address: IpAddr, port: Port },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Port(u16);

impl State for List {
    type Command = Item;
    type Output = usize;
    const VERSION: u16 = 2;

    fn apply(&mut self, item: Item) -> usize {
        self.items.push(item);
        self.items.len()
    }
}

/// One item of each kind. A fixture contains these items three times.
fn items() -> Vec<Item> {
    vec![
        Item::Unit,
        Item::Integers(200, i64::MIN, u128::MAX, i128::MIN),
        Item::Floats(0.1, -1e300),
        Item::Text('ß', "grüße".into()),
        Item::Binary(Bytes::from_static(b"\0\xff")),
        Item::Options(vec![None, Some(None), Some(Some(()))]),
        Item::Set([1, 300].into()),
        Item::Map([((1, true), Item::Unit)].into()),
        Item::Named {
            address: [10, 0, 0, 1].into(),
            port: Port(7101),
        },
    ]
}

pub(super) async fn write_fixture() -> Fixture {
    let fixture = Fixture::empty();

    // The snapshot has the first of these items.
    let list = start(fixture.compacting_config()).await;
    push_items(&list).await;
    push_items(&list).await;
    fixture.wait_for_data_file(".snap");
    stop(list).await;

    let list = start(fixture.config(DATA_DIR)).await;
    push_items(&list).await;
    list.backup(fixture.backup_path()).await.unwrap();
    stop(list).await;
    fixture
}

pub(super) async fn check_fixture(fixture: &Fixture) {
    let expected = [items(), items(), items()].concat();
    let restored = fixture.config("restored");
    raft_node::restore(&restored, fixture.backup_path()).unwrap();

    // A node that cannot read these files would rebuild them from its log, and still have the right
    // content. So check that they stay unchanged.
    let files = [
        fixture.wait_for_data_file("members"),
        fixture.wait_for_data_file(".snap"),
    ];
    let read_files = || files.each_ref().map(|file| fs::read(file).ok());
    let before = read_files();

    for config in [fixture.config(DATA_DIR), restored] {
        let list = start(config).await;
        assert_eq!(
            list.read(|state| state.items.clone()).await.unwrap(),
            expected
        );
        assert_eq!(list.apply(Item::Unit).await.unwrap(), expected.len() + 1);
        stop(list).await;
    }
    assert!(
        read_files() == before,
        "the node has replaced one of {files:?}"
    );
}

async fn push_items(list: &Replicated<List>) {
    for item in items() {
        list.apply(item).await.unwrap();
    }
}

async fn start(config: NodeConfig) -> Replicated<List> {
    let started = tokio::time::timeout(WAIT_TIMEOUT, Replicated::start(config)).await;
    started.unwrap().unwrap().timeout(WAIT_TIMEOUT)
}

async fn stop(list: Replicated<List>) {
    list.stop();
    list.ended().await;
}
