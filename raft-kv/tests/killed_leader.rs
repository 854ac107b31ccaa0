//! Three processes of the server, whose leader is killed.

use std::collections::BTreeMap;
use std::path::Path;

use raft_kv::api::KeyRange;
use raft_kv::client::Client;
use xtask_fixtures::free_ports;
use xtask_process::Signal;

use crate::binary::{Node, command};
use crate::nodes::{found, patient};

fn start(home: &Path, id: u64, cluster: &BTreeMap<u64, String>) -> Node {
    let members = cluster.iter().map(|(id, at)| format!("{id}={at}"));
    let members = members.collect::<Vec<_>>().join(",");

    let mut serve = command();
    serve
        .args(["serve", "--id", &id.to_string(), "--cluster", &members])
        .arg("--data-dir")
        .arg(home.join(id.to_string()));
    Node::spawn(&mut serve)
}

/// In the second round, the majority needs the node that was killed in the first.
#[tokio::test]
async fn acknowledged_writes_survive_a_killed_leader() {
    let home = tempfile::tempdir().unwrap();
    let cluster = free_ports::addresses(3);
    let start = |id| start(home.path(), id, &cluster);
    let mut nodes = BTreeMap::from([1, 2, 3].map(|id| (id, start(id))));
    let client = Client::connect(cluster.values().cloned(), patient()).unwrap();
    for node in nodes.values() {
        node.says("membership committed");
    }

    let mut acknowledged = Vec::new();
    for round in 0..2 {
        for number in 0..10 {
            let key = format!("{round}/{number}");
            let value = format!("value of {key}");
            let written = client.put(key.clone(), value.clone()).await.unwrap();
            acknowledged.push((key.into(), value.into(), written.revision));
        }

        let leader = found(async || client.leader().await).await.node;
        let killed = nodes.remove(&leader).unwrap();
        killed.signal(Signal::KILL);
        assert_eq!(killed.status(), None);

        let kvs = client.range(KeyRange::Prefix("".into())).await.unwrap().kvs;
        let stored = kvs
            .into_iter()
            .map(|kv| (kv.key, kv.value, kv.mod_revision));
        assert_eq!(stored.collect::<Vec<_>>(), acknowledged);

        nodes.insert(leader, start(leader));
    }
}
