//! Cleanup in etcd's lock and election services: the key of a call that ends without the lock.

use std::time::Duration;

use raft_kv::client::{Client, Lock};
use raft_kv_api::{KeyValue, LeaseId};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::block_in_place;
use xtask_cluster::local::Forwarder;

use super::json_client::{Etcd, b64};
use crate::node_harness::{Nodes, wait_until, with_stable_leader, with_timeout};

const LOCK: &str = "lock/lock";
const CAMPAIGN: &str = "election/campaign";
const UNLOCK: &str = "lock/unlock";
const RESIGN: &str = "election/resign";
const NAME: &str = "job";
const TTL: Duration = Duration::from_mins(10);

/// A cluster in which all calls use the same lease, and so share a key.
struct Cluster {
    nodes: Nodes,
    network: Forwarder,
    client: Client,
    leader: u64,
    lease: LeaseId,
}

impl Cluster {
    async fn start(count: u64) -> Self {
        let network = Forwarder::new();
        let mut nodes = Nodes::new(count);
        for id in 1..=count {
            let mut config = with_stable_leader(nodes.config(id));
            for (&to, address) in nodes.cluster.iter().filter(|(to, _)| **to != id) {
                let link = network.open(id as u8, to as u8, address.parse().unwrap());
                let route = link.unwrap().to_string();
                config.node.dial_override.insert(to, route);
            }
            nodes.start_node_with(config).await;
        }
        for node in nodes.running.values() {
            with_timeout(node.ready()).await.unwrap();
        }

        let client = nodes.client();
        Self {
            lease: client.grant(TTL).await.unwrap().into_id(),
            leader: nodes.leader(&client).await,
            nodes,
            network,
            client,
        }
    }

    fn follower(&self) -> u64 {
        self.leader % 3 + 1
    }

    /// Takes the lock with another lease.
    async fn other_holder(&self) -> Lock {
        self.client.lock(NAME).ttl(TTL).await.unwrap()
    }

    async fn key(&self) -> Option<KeyValue> {
        let key = format!("{NAME}/{:x}", self.lease);
        self.client.get(key).await.unwrap().kv
    }

    async fn call(&self, node: u64, path: &str) -> OpenCall {
        let body = json!({ "name": b64(NAME), "lease": self.lease.to_string() });
        self.call_with(node, path, &body).await
    }

    async fn call_with(&self, node: u64, path: &str, body: &Value) -> OpenCall {
        let body = body.to_string();
        let headers = "Host: localhost\r\nConnection: close\r\nContent-Length";
        let length = body.len();
        let request = format!("POST /v3/{path} HTTP/1.1\r\n{headers}: {length}\r\n\r\n{body}");

        let address = &self.nodes.cluster[&node];
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        OpenCall(stream)
    }

    /// Starts a call, and waits until its node knows that it has entered the queue.
    async fn enqueue(&self, node: u64, path: &str) -> OpenCall {
        let before = self.key().await;
        let call = self.call(node, path).await;
        wait_until(async || self.key().await != before).await;
        self.flush(node);
        call
    }

    /// Waits for the writes that a node has sent, by sending another one behind them.
    fn flush(&self, node: u64) {
        block_in_place(|| self.etcd(node).put("flush", ""));
    }

    fn etcd(&self, node: u64) -> Etcd {
        let address = self.nodes.cluster[&node].clone();
        Etcd { address }
    }

    fn isolate_follower(&self) {
        self.network.isolate(self.follower() as u8);
    }

    /// Reconnects the follower, and waits for its delayed writes and for the cleanup after them.
    fn deliver_delayed_writes(&self) {
        self.network.heal();
        self.flush(self.follower());
        self.flush(self.follower());
    }
}

/// A call whose response has not been read.
struct OpenCall(TcpStream);

impl OpenCall {
    async fn response(mut self) -> String {
        let mut response = String::new();
        with_timeout(self.0.read_to_string(&mut response))
            .await
            .unwrap();
        response
    }

    async fn assert_acquires(self) -> Value {
        let response = self.response().await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let body = response.lines().find(|line| line.starts_with('{'));
        serde_json::from_str(body.unwrap()).unwrap()
    }

    async fn assert_fails(self, reason: &str) {
        let response = self.response().await;
        assert!(response.contains(reason), "{response}");
    }

    /// Closes the connection, and waits until the node has noticed that.
    async fn abandon(mut self) {
        self.0.shutdown().await.unwrap();
        self.response().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_cleanup_does_not_delete_the_lock_key_of_a_retry() {
    for path in [LOCK, CAMPAIGN] {
        let cluster = Cluster::start(3).await;
        let holder = cluster.other_holder().await;
        let older = cluster.enqueue(cluster.follower(), path).await;

        cluster.isolate_follower();
        older.abandon().await;
        holder.release().await.unwrap();
        let retry = cluster.call(cluster.leader, path).await;
        retry.assert_acquires().await;

        cluster.deliver_delayed_writes();
        assert!(cluster.key().await.is_some(), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_cleanup_does_not_delete_the_lock_key_of_an_older_call() {
    for path in [LOCK, CAMPAIGN] {
        let cluster = Cluster::start(3).await;
        let holder = cluster.other_holder().await;
        let older = cluster.enqueue(cluster.leader, path).await;
        let younger = cluster.enqueue(cluster.follower(), path).await;

        cluster.isolate_follower();
        younger.abandon().await;
        holder.release().await.unwrap();
        older.assert_acquires().await;

        cluster.deliver_delayed_writes();
        assert!(cluster.key().await.is_some(), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_unlock_does_not_delete_a_reacquired_lock() {
    for (path, release) in [(LOCK, UNLOCK), (CAMPAIGN, RESIGN)] {
        let cluster = Cluster::start(3).await;
        let first = cluster.call(cluster.follower(), path).await;
        let held = first.assert_acquires().await;

        cluster.isolate_follower();
        let delayed = cluster.call_with(cluster.follower(), release, &held).await;
        // The call does not show when it has sent its deletion.
        tokio::time::sleep(Duration::from_millis(100)).await;
        delayed.abandon().await;
        let again = cluster.call(cluster.leader, path).await;
        again.assert_acquires().await;

        cluster.deliver_delayed_writes();
        assert!(cluster.key().await.is_some(), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_behind_still_releases_a_lock() {
    for (path, release) in [(LOCK, UNLOCK), (CAMPAIGN, RESIGN)] {
        let cluster = Cluster::start(3).await;
        cluster.flush(cluster.follower());
        cluster.isolate_follower();
        let call = cluster.call(cluster.leader, path).await;
        let held = call.assert_acquires().await;

        let releasing = cluster.call_with(cluster.follower(), release, &held).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.network.heal();
        let response = releasing.response().await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(cluster.key().await, None, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_campaigns_spare_the_key_and_the_value_of_a_leader() {
    let cluster = Cluster::start(3).await;
    cluster.flush(cluster.follower());
    cluster.isolate_follower();
    let delayed = cluster.call(cluster.follower(), CAMPAIGN).await;

    let retry = cluster.call(cluster.leader, CAMPAIGN).await;
    let won = retry.assert_acquires().await;
    let proclamation = json!({ "leader": won["leader"], "value": b64("new") });
    let etcd = cluster.etcd(cluster.leader);
    block_in_place(|| etcd.post_ok("election/proclaim", proclamation));

    delayed.abandon().await;
    cluster.deliver_delayed_writes();
    assert_eq!(cluster.key().await.unwrap().value, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_keeps_its_queue_position_and_acquires_without_another_write() {
    let cluster = Cluster::start(1).await;
    let holder = cluster.other_holder().await;
    let older = cluster.enqueue(1, LOCK).await;
    let retry = cluster.enqueue(1, LOCK).await;

    older.abandon().await;
    cluster.flush(1);
    holder.release().await.unwrap();
    retry.assert_acquires().await;
    assert_eq!(cluster.key().await.unwrap().version, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_lock_call_fails_if_a_later_call_for_its_key_is_abandoned() {
    let cluster = Cluster::start(1).await;
    let _holder = cluster.other_holder().await;
    let older = cluster.enqueue(1, LOCK).await;
    let younger = cluster.enqueue(1, LOCK).await;

    younger.abandon().await;
    older.assert_fails("call again").await;
    assert_eq!(cluster.key().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_removes_the_keys_of_waiters() {
    for path in [LOCK, CAMPAIGN] {
        let mut cluster = Cluster::start(1).await;
        let _holder = cluster.other_holder().await;
        let waiter = cluster.enqueue(1, path).await;

        cluster.nodes.start_node(1).await;
        waiter.assert_fails("server stopped").await;
        assert_eq!(cluster.key().await, None, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_ends_although_cleanup_is_impossible() {
    let mut cluster = Cluster::start(3).await;
    let _holder = cluster.other_holder().await;
    let waiter = cluster.enqueue(cluster.follower(), LOCK).await;

    cluster.isolate_follower();
    with_timeout(cluster.nodes.stop(cluster.follower())).await;
    waiter.assert_fails("server stopped").await;
}

/// The client is frozen: its connection stays open, but it renews nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_waiting_call_does_not_renew_the_lease_of_its_client() {
    for path in [LOCK, CAMPAIGN] {
        let mut cluster = Cluster::start(1).await;
        let _holder = cluster.other_holder().await;
        let lease = cluster.client.grant(Duration::from_secs(3)).await.unwrap();
        cluster.lease = lease.id();
        let call = cluster.enqueue(1, path).await;

        let _ = lease.into_id();
        call.assert_fails("requested lease not found").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_call_waits_for_as_long_as_its_client_renews_the_lease() {
    let mut cluster = Cluster::start(1).await;
    let holder = cluster.other_holder().await;
    let lease = cluster.client.grant(Duration::from_secs(3)).await.unwrap();
    cluster.lease = lease.id();
    let call = cluster.enqueue(1, LOCK).await;

    for _ in 0..4 {
        lease.renewed().await;
    }
    holder.release().await.unwrap();
    call.assert_acquires().await;
}

/// The follower writes the key of a free lock, but hears of it only after the lease has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_late_reply_does_not_return_a_lock_whose_lease_has_ended() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower() as u8;
    cluster.flush(cluster.follower());

    cluster.network.throttle(follower, Some(10));
    let call = cluster.call(cluster.follower(), LOCK).await;
    wait_until(async || cluster.key().await.is_some()).await;
    cluster.client.revoke(cluster.lease).await.unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;

    cluster.network.throttle(follower, None);
    cluster.network.break_connections(follower);
    call.assert_fails("requested lease not found").await;
}
