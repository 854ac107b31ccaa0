//! Runs 1,000 groups through kills, partitions and moves, while a client increments each counter.
#![cfg(target_os = "linux")]

mod cluster;

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use multi_raft::client::Client;
use raft_core::NodeId;
use tokio::time::sleep;

use cluster::Cluster;

const GROUPS: u64 = 1000;
const MOVED_GROUPS: u64 = 200;

/// The state of a counter's only writer, with which it detects lost and duplicated writes.
#[derive(Default)]
struct Counter {
    group: u64,
    /// The last count that a host has returned.
    seen: u64,
    attempts: u64,
    acknowledged: u64,
}

impl Counter {
    async fn increment(&mut self, client: &Client) {
        self.attempts += 1;
        if let Ok(count) = client.increment(self.group).await {
            self.acknowledged += 1;
            self.check(count, self.seen + 1);
        }
    }

    async fn read(&mut self, client: &Client) {
        self.check(client.get(self.group).await.unwrap(), self.seen);
    }

    fn check(&mut self, count: u64, expected_min: u64) {
        let group = self.group;
        assert!(
            count >= expected_min,
            "group {group} has lost a write: {count} < {expected_min}"
        );
        assert!(
            count <= self.attempts,
            "group {group} has applied a write twice"
        );
        self.seen = count;
    }
}

/// Writes during a fault. Each group must acknowledge a write that begins after it.
async fn with_writes(counters: &mut [Counter], client: &Client, fault: impl Future<Output = ()>) {
    let is_over = Cell::new(false);
    let writers = counters.iter_mut().map(async |counter| {
        while !is_over.get() {
            counter.increment(client).await;
            sleep(Duration::from_millis(fastrand::u64(..1000))).await;
        }

        let before = counter.acknowledged;
        while counter.acknowledged == before {
            counter.read(client).await;
            counter.increment(client).await;
        }
    });

    tokio::join!(join_all(writers), async {
        sleep(Duration::from_millis(fastrand::u64(500..1500))).await;
        fault.await;
        is_over.set(true);
    });
}

async fn move_groups(client: &Client, from: u64, to: u64) {
    let moves =
        (1..=MOVED_GROUPS).map(|group| client.move_replica(group, NodeId(from), NodeId(to)));
    try_join_all(moves).await.unwrap();
}

/// Waits until these hosts lead all groups, and none of their replicas is awake.
async fn wait_for_sleep(client: &Client, hosts: &[u64]) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let statuses = try_join_all(hosts.iter().map(|host| client.status(NodeId(*host))))
            .await
            .unwrap();
        let leaders: usize = statuses.iter().map(|status| status.leaders).sum();
        if leaders == GROUPS as usize && statuses.iter().all(|status| status.awake == 0) {
            return;
        }

        assert!(
            Instant::now() < deadline,
            "the groups do not sleep: {statuses:?}"
        );
        sleep(Duration::from_millis(200)).await;
    }
}

async fn check_idle_costs(cluster: &Cluster, client: &Client) {
    wait_for_sleep(client, &[1, 2, 3]).await;
    for host in 1..=3 {
        let before = cluster.packets(host);
        let begun = Instant::now();
        sleep(Duration::from_secs(2)).await;
        let packets = (cluster.packets(host) - before) / begun.elapsed().as_secs();

        let threads = cluster.process_status(host, "Threads");
        let peak_memory_mib = cluster.process_status(host, "VmHWM").div_ceil(1024);
        let status = client.status(NodeId(host)).await.unwrap();
        println!(
            "host {host}: {threads} threads, {peak_memory_mib} MiB at most, {packets} idle packets a second, {status:?}"
        );

        assert!(threads < 10 && peak_memory_mib < 32 && packets < 100);
        assert_eq!(status.replicas, GROUPS as usize);
        assert!(
            status.leaders >= GROUPS as usize / 4,
            "the leaders are not balanced"
        );
    }
}

#[tokio::test]
async fn a_thousand_groups_lose_no_acknowledged_write_under_faults() {
    let seed = std::env::var("RAFT_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("RAFT_SEED={seed}");
    fastrand::seed(seed);
    let mut hosts = [1, 2, 3];
    fastrand::shuffle(&mut hosts);
    let [first, second, third] = hosts;

    let mut cluster = Cluster::new().await.unwrap();
    let client = &Client::new(&cluster.addresses);
    let counters = &mut Vec::from_iter((1..=GROUPS).map(|group| Counter {
        group,
        ..Counter::default()
    }));
    hosts.into_iter().for_each(|host| cluster.start(host));
    client.create_groups(GROUPS).await.unwrap();
    check_idle_costs(&cluster, client).await;

    println!("host {first} dies in its sleep, and the groups elect leaders without a request");
    cluster.kill(first).await;
    wait_for_sleep(client, &[second, third]).await;
    with_writes(counters, client, async { cluster.start(first) }).await;

    println!("host {second} dies, and then all hosts do");
    with_writes(counters, client, cluster.kill(second)).await;
    with_writes(counters, client, async {
        cluster.kill(first).await;
        cluster.kill(third).await;
        hosts.into_iter().for_each(|host| cluster.start(host));
    })
    .await;

    for host in hosts {
        println!("host {host} is isolated");
        with_writes(counters, client, async { cluster.isolate(host) }).await;
    }
    cluster.heal();

    println!("replicas move from host {first} to host 4, which is killed meanwhile");
    cluster.start(4);
    with_writes(counters, client, async {
        tokio::join!(move_groups(client, first, 4), async {
            sleep(Duration::from_millis(fastrand::u64(..500))).await;
            cluster.kill(4).await;
            cluster.start(4);
        });
    })
    .await;
    let left = client.status(NodeId(first)).await.unwrap().replicas;
    assert_eq!(left as u64, GROUPS - MOVED_GROUPS);

    println!("they move back without host {second}, so each quorum needs a moved replica");
    cluster.isolate(second);
    with_writes(counters, client, move_groups(client, 4, first)).await;
    cluster.kill(4).await;
    cluster.heal();

    join_all(counters.iter_mut().map(|counter| counter.read(client))).await;
    check_idle_costs(&cluster, client).await;
    let acknowledged: u64 = counters.iter().map(|counter| counter.acknowledged).sum();
    println!("none of {acknowledged} acknowledged writes was lost");
}

#[tokio::test]
async fn repeated_create_does_not_bootstrap_a_group_again_on_a_wiped_host() {
    let mut cluster = Cluster::new().await.unwrap();
    let client = Client::new(&cluster.addresses);
    (1..=3).for_each(|host| cluster.start(host));
    client.create_groups(1).await.unwrap();
    assert_eq!(client.increment(1).await.unwrap(), 1);

    // Host 2 has bootstrapped group 1.
    cluster.wipe(2).await;
    cluster.start(2);
    client.create_groups(1).await.unwrap();

    assert_eq!(client.status(NodeId(2)).await.unwrap().replicas, 0);
    assert_eq!(client.get(1).await.unwrap(), 1);
}
