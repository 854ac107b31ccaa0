//! `bench` against a fake cluster.

use std::process::Stdio;

use serde_json::json;
use xtask_process::{Process, Signal};

use crate::common::{TestEnv, WAIT_TIMEOUT, cli_command, split_words, wait_until};

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn bench_reports_results_and_deletes_its_keys() {
    let env = TestEnv::new(3);
    for op in ["put", "get", "mix"] {
        let line =
            format!("-o json bench --op {op} --clients 16 --seconds 1 --warm-up 0 --keys 50");
        let result = env.run_cli(&split_words(&line));
        assert_eq!(
            (result.status, result.stderr.as_str()),
            (0, ""),
            "{}",
            result.stdout
        );
        let figures = &result.json_lines()[0];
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
            env.cluster.store(|store| store.key_count()),
            0,
            "keys were left behind"
        );
    }
    let text = env.run_cli(&split_words("bench --clients 4 --seconds 1 --warm-up 0"));
    assert!(
        text.stdout.contains("per second")
            && text.stdout.contains("p99.9")
            && text.stdout.contains('#'),
        "{}",
        text.stdout
    );
}

#[test]
fn bench_fails_if_a_read_returns_a_value_that_it_never_wrote() {
    let env = TestEnv::new(1);
    let line = "bench --op get --clients 2 --seconds 600 --keys 1 --warm-up 0";
    let mut bench = env.cli_command(&split_words(line));
    let bench = Process::start(bench.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
    let mut key = String::new();
    wait_until("there is a key", || {
        key = env.run_cli(&["ls", "bench/"]).stdout;
        !key.is_empty()
    });
    env.run_cli(&[
        "put",
        key.trim_end(),
        "something else that is long enough to be a value",
    ])
    .assert_prints("OK 3\n");

    let before = env.cluster.requests(1);
    wait_until("it has read the value", || {
        env.cluster.requests(1) > before + 20
    });
    bench.signal(Signal::INT).unwrap();

    let output = bench.finish(WAIT_TIMEOUT).unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{message}");
    let reason = "a value that was never written for it";
    assert!(message.contains(reason), "{message}");
}

#[test]
fn an_interrupted_bench_reports_results_and_deletes_its_keys() {
    for op in ["put", "mix"] {
        let env = TestEnv::new(1);
        let mut bench = cli_command();
        bench
            .args(["-o", "json", "bench", "--op", op, "--seconds", "600"])
            .args(["--warm-up", "0", "--keys", "20"])
            .env("RAFT_ENDPOINTS", env.endpoints())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let bench = Process::start(&mut bench).unwrap();
        wait_until("all keys are written", || {
            env.cluster.store(|store| store.key_count()) == 20
        });

        bench.signal(Signal::INT).unwrap();
        let output = bench.finish(WAIT_TIMEOUT).unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.code(), message.as_str()), (Some(0), ""));
        let figures: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(figures["interrupted"], json!(true));
        assert_eq!(env.cluster.store(|store| store.key_count()), 0);
    }
}
