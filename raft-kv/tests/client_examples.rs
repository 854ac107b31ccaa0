//! Runs the examples in `client/examples/` against nodes in this process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_kv::api::KeyRange;
use tokio::sync::watch;

use crate::node_harness::{Nodes, with_timeout};

#[allow(dead_code, reason = "its main is not run")]
#[path = "../client/examples/cron_once.rs"]
mod cron_once;
#[allow(dead_code, reason = "its main is not run")]
#[path = "../client/examples/leader_worker.rs"]
mod leader_worker;
#[allow(dead_code, reason = "its main is not run")]
#[path = "../client/examples/reloading_config.rs"]
mod reloading_config;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_with_a_lock_take_turns_and_do_each_job_once() {
    let nodes = Nodes::start(1).await;
    let workers = ["one", "two", "three"].map(|me| {
        let client = nodes.client();
        tokio::spawn(async move { leader_worker::run(&client, me, 4).await })
    });
    for worker in workers {
        with_timeout(worker).await.unwrap().unwrap();
    }
    let done = nodes.client().get("example/worker/done").await.unwrap();
    assert_eq!(done.kv.unwrap().value, "12");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reloading_config_example_follows_changes_of_its_settings() {
    let nodes = Nodes::start(1).await;
    let client = nodes.client();
    client.put("c/a", "1").await.unwrap();
    let (sender, mut settings) = watch::channel(reloading_config::Settings::new());
    let following = tokio::spawn(reloading_config::follow(client.clone(), "c/", sender));
    let has = |wanted: &'static [(&str, &str)]| {
        move |settings: &reloading_config::Settings| {
            let pairs = settings.iter().map(|(key, value)| (&key[..], &value[..]));
            pairs.eq(wanted.iter().map(|(k, v)| (k.as_bytes(), v.as_bytes())))
        }
    };
    let mut becomes = async |wanted| {
        let becomes = settings.wait_for(has(wanted));
        with_timeout(becomes).await.unwrap();
    };
    becomes(&[("c/a", "1")]).await;
    client.put("c/b", "2").await.unwrap();
    client.put("d", "3").await.unwrap();
    becomes(&[("c/a", "1"), ("c/b", "2")]).await;
    let changed = client
        .transaction()
        .then_put("c/b", "3")
        .then_delete(KeyRange::Key("c/a".into()));
    assert!(changed.await.unwrap().succeeded);
    becomes(&[("c/b", "3")]).await;
    drop(settings);
    with_timeout(following).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cron_example_runs_each_scheduled_job_once() {
    let nodes = Nodes::start(1).await;
    for time in [1, 2] {
        let runs = Arc::new(AtomicU64::new(0));
        let machines: Vec<_> = (0..5)
            .map(|_| {
                let client = nodes.client();
                let runs = runs.clone();
                tokio::spawn(async move {
                    let work = async |token: u64| {
                        assert!(token > 0);
                        runs.fetch_add(1, Ordering::Relaxed);
                    };
                    cron_once::run_once(&client, "job", time, work).await
                })
            })
            .collect();
        let mut ran = 0;
        for machine in machines {
            ran += u64::from(with_timeout(machine).await.unwrap().unwrap());
        }
        assert_eq!((ran, runs.load(Ordering::Relaxed)), (1, 1));
    }
}
