//! `bench` against a fake cluster.

use std::process::Stdio;

use serde_json::json;
use xtask_process::{Process, Signal};

use crate::common::{WAIT_TIMEOUT, World, command, wait_until, words};

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn bench_reports_results_and_deletes_its_keys() {
    let world = World::new(3);
    for op in ["put", "get", "mix"] {
        let line =
            format!("-o json bench --op {op} --clients 16 --seconds 1 --warm-up 0 --keys 50");
        let ran = world.cli(&words(&line));
        assert_eq!((ran.status, ran.err.as_str()), (0, ""), "{}", ran.out);
        let figures = &ran.json()[0];
        assert_eq!(
            (&figures["errors"], &figures["wrong"], &figures["unknown"]),
            (&json!(0), &json!(0), &json!(0))
        );
        assert!(figures["ops"].as_u64().unwrap() > 0, "{figures}");
        let us = |name: &str| figures[name].as_u64().unwrap();
        assert!(
            us("p50_us") <= us("p99_us")
                && us("p99_us") <= us("p999_us")
                && us("p999_us") <= us("max_us")
        );
        assert!(figures["ops_per_second"].as_f64().unwrap() > 0.0);
        assert_eq!(
            world.cluster.store(|store| store.key_count()),
            0,
            "keys were left behind"
        );
    }
    let text = world.cli(&words("bench --clients 4 --seconds 1 --warm-up 0"));
    assert!(
        text.out.contains("per second") && text.out.contains("p99.9") && text.out.contains('#'),
        "{}",
        text.out
    );
}

#[test]
fn bench_detects_wrong_answers() {
    let world = World::new(1);
    let line = "bench --op get --clients 2 --seconds 600 --keys 1 --warm-up 0";
    let mut bench = world.command(&words(line));
    let bench = Process::start(bench.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
    let mut key = String::new();
    wait_until("there is a key", || {
        key = world.cli(&["ls", "bench/"]).out;
        !key.is_empty()
    });
    world
        .cli(&[
            "put",
            key.trim_end(),
            "something else that is long enough to be a value",
        ])
        .ok("OK 3\n");

    let before = world.cluster.requests(1);
    wait_until("it has read the value", || {
        world.cluster.requests(1) > before + 20
    });
    bench.signal(Signal::INT).unwrap();

    let output = bench.finish(WAIT_TIMEOUT).unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    let why = "a value that was never written for it";
    assert!(message.contains(why), "{message}");
}

#[test]
fn an_interrupted_bench_reports_results_and_deletes_its_keys() {
    for op in ["put", "mix"] {
        let world = World::new(1);
        let mut bench = command();
        bench
            .args(["-o", "json", "bench", "--op", op, "--seconds", "600"])
            .args(["--warm-up", "0", "--keys", "20"])
            .env("RAFT_ENDPOINTS", world.endpoints())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let bench = Process::start(&mut bench).unwrap();
        wait_until("all keys are written", || {
            world.cluster.store(|store| store.key_count()) == 20
        });

        bench.signal(Signal::INT).unwrap();
        let output = bench.finish(WAIT_TIMEOUT).unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.code(), message.as_str()), (Some(0), ""));
        let figures: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(figures["interrupted"], json!(true));
        assert_eq!(world.cluster.store(|store| store.key_count()), 0);
    }
}
