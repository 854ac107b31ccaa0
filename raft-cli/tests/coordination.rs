//! Transactions, watches, leases, elections and older revisions, against a fake cluster.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Stdio};

use serde_json::{Value, json};
use xtask_process::Process;

use crate::common::{SHORT_TIMEOUT, TestEnv, WAIT_TIMEOUT, cli_command, in_parallel, wait_until};

/// A running `raft-cli`, and its output.
struct RunningCli {
    process: Process,
    stdout: BufReader<ChildStdout>,
}

impl RunningCli {
    fn start(env: &TestEnv, arguments: &[&str]) -> RunningCli {
        let mut process =
            Process::start(env.cli_command(arguments).stdout(Stdio::piped())).unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        RunningCli { process, stdout }
    }

    /// The next line. Empty at the end of the output.
    fn next_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line
    }
}

#[test]
fn txn_reads_its_json_from_a_file_or_stdin() {
    let env = TestEnv::new(1);
    let txn_json = json!({
        "if": [{ "key": "a", "exists": false }],
        "then": [{ "put": "a", "value": "1" }, { "put": "b", "value": { "base64": "/w==" } }],
        "else": [{ "get": "a" }, { "delete": "b", "prev": true }, { "get": "b" }],
    })
    .to_string();
    env.run_with_input(cli_command().arg("txn"), &txn_json)
        .assert_prints("then 2\n1 put\n2 put\n");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("txn.json");
    std::fs::write(&file, &txn_json).unwrap();
    let other = env.run_cli(&["-o", "json", "txn", &file.display().to_string()]);
    other.assert_exit_code(0);
    let reply = &other.json_lines()[0];
    assert_eq!(
        (&reply["branch"], &reply["revision"]),
        (&json!("else"), &json!(3))
    );
    let results = &reply["results"];
    assert_eq!(results[0]["kvs"][0]["value"], json!("1"));
    assert_eq!(results[1]["deleted"], json!(1));
    assert_eq!(
        results[1]["previous"][0]["value"],
        json!({ "base64": "/w==" })
    );
    assert_eq!(results[2]["count"], json!(0));
    env.run_with_input(cli_command().args(["txn", "-"]), &txn_json)
        .assert_prints("else 3\n1 found 1\na\t1\n2 deleted 0\n3 found 0\n");

    let wrong = env.run_with_input(cli_command().args(["txn"]), r#"{"then": [{"putt": "a"}]}"#);
    wrong
        .assert_fails_with(2)
        .assert_stderr_has("then[0].putt: unknown field");
    env.run_with_input(cli_command().args(["txn"]), "{")
        .assert_exit_code(2);
    let rejected = json!({ "then": [{ "put": "a", "value": "1", "lease": "99" }] }).to_string();
    env.run_with_input(cli_command().arg("txn"), &rejected)
        .assert_exit_code(3);
    let many = vec![json!({ "put": "a", "value": "1" }); 3000];
    let rejected = env.run_with_input(
        cli_command().arg("txn"),
        &json!({ "else": many }).to_string(),
    );
    rejected.assert_exit_code(9);
    let message = "error: 3000 steps in a branch; at most 128 are allowed\n";
    assert_eq!(rejected.stderr, message);
    // In the shell, standard input carries the commands, so `txn` needs a file.
    let quoted = shell_words::quote(file.to_str().unwrap());
    let shell = env.run_shell(&[], &format!("txn\ntxn {quoted}\n"));
    shell.assert_stderr_has("give a FILE");
    assert!(shell.stdout.starts_with("else 3\n"), "{}", shell.stdout);
}

#[test]
fn transactions_can_be_nested() {
    let env = TestEnv::new(1);
    let txn_json = json!({
        "then": [
            { "put": "a", "value": "1" },
            { "txn": {
                "if": [{ "key": "a", "exists": true }],
                "then": [{ "delete": "a" }],
                "else": [{ "put": "b", "value": "2" }, { "get": "a" }],
            } },
        ],
    });
    let done = env.run_with_input(cli_command().arg("txn"), &txn_json.to_string());
    done.assert_prints("then 2\n1 put\n2 else\n2.1 put\n2.2 found 1\na\t1\n");
}

#[test]
fn a_transaction_without_changes_uses_no_revision() {
    let env = TestEnv::new(1);
    let txn_json =
        json!({ "then": [{ "put": "a", "value": "1" }, { "get": "a" }, { "delete": "a" }] });
    let done = env.run_with_input(
        cli_command().args(["-o", "json", "txn"]),
        &txn_json.to_string(),
    );
    let done = &done.json_lines()[0];
    let seen = &done["results"][1]["kvs"][0];
    assert_eq!(
        (&done["revision"], &seen["value"], &seen["mod_revision"]),
        (&json!(1), &json!("1"), &json!(0))
    );
    env.run_cli(&["put", "a", "another"])
        .assert_prints("OK 2\n");
}

#[test]
fn old_revisions_can_be_read_until_they_are_compacted() {
    let env = TestEnv::new(1);
    for value in ["1", "2", "3"] {
        env.run_cli(&["put", "a", value]);
    }
    env.run_cli(&["get", "a", "--rev", "3"])
        .assert_prints("2\n");
    env.run_cli(&["range", "--rev", "2"])
        .assert_prints("a\t1\n");
    env.run_cli(&["get", "a", "--rev", "9"]).assert_exit_code(9);
    env.run_cli(&["compact", "3"]).assert_prints("OK 3\n");
    env.run_cli(&["get", "a", "--rev", "3"])
        .assert_prints("2\n");
    for (oldest, arguments) in [
        (3, &["get", "a", "--rev", "2"][..]),
        (3, &["range", "--rev", "2"]),
        (3, &["watch", "a", "--rev", "2"]),
    ] {
        let gone = env.run_cli(&[&["-o", "json"], arguments].concat());
        gone.assert_exit_code(8);
        let error = &gone.json_lines()[0]["error"];
        assert_eq!(
            (&error["code"], &error["oldest"]),
            (&json!("compacted"), &json!(oldest))
        );
    }
    let compacted = env.run_cli(&["-o", "json", "compact", "4"]);
    assert_eq!(compacted.json_lines(), [json!({ "oldest": 4 })]);
    assert_eq!(env.run_cli(&["compact", "99"]).status, 9);
}

#[test]
fn leases_can_be_granted_renewed_shown_and_revoked() {
    let env = TestEnv::new(1);
    let granted = env.run_cli(&["-o", "json", "lease", "grant", "60s"]);
    let id = granted.json_lines()[0]["lease"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(granted.json_lines()[0]["ttl_ms"], json!(60_000));
    env.run_cli(&["put", "a", "1", "--lease", &id])
        .assert_prints("OK 2\n");
    env.run_cli(&["lease", "keep-alive", &id])
        .assert_prints("60s\n");
    env.run_cli(&["lease", "list"])
        .assert_prints(&format!("{id}\t60s\n"));
    let shown = env.run_cli(&["-o", "json", "lease", "show", &id]);
    let shown = &shown.json_lines()[0];
    assert_eq!(
        (&shown["keys"], &shown["ttl_ms"]),
        (&json!(["a"]), &json!(60_000))
    );
    assert!(shown["remaining_ms"].as_u64().unwrap() > 30_000);
    let shown = env.run_cli(&["lease", "show", &id]);
    assert!(
        shown.stdout.starts_with("ttl\t60s\nremaining\t"),
        "{}",
        shown.stdout
    );
    assert!(shown.stdout.ends_with("\nkey\ta\n"), "{}", shown.stdout);
    let got = env.run_cli(&["-o", "json", "get", "a"]).json_lines();
    assert_eq!(got[0]["lease"], json!(id));
    env.run_cli(&["lease", "revoke", &id]).assert_prints("1\n");
    assert_eq!(env.run_cli(&["get", "a"]).status, 3);
    for arguments in [
        &["lease", "keep-alive", &id][..],
        &["lease", "revoke", &id],
        &["lease", "show", &id],
        &["put", "a", "1", "--lease", &id],
    ] {
        let gone = env.run_cli(arguments);
        gone.assert_exit_code(3);
        let message = format!("error: there is no lease {id}\n");
        assert_eq!(gone.stderr, message, "{arguments:?}");
    }
    env.run_cli(&["lease", "grant", "10ms"]).assert_exit_code(2);
    // The shell does not renew a lease that it has granted.
    env.run_shell(&[], "lease grant 1s\n");
    wait_until("the lease has expired", || {
        env.cluster.store(|store| store.lease_count()) == 0
    });
}

/// The name of a lock's key ends with its lease.
#[test]
fn lease_commands_accept_the_hexadecimal_id_in_a_lock_key() {
    let env = TestEnv::new(1);
    // From 10 on, decimal and hexadecimal digits differ.
    for number in 0..10 {
        env.run_cli(&["put", "a", &number.to_string()]);
    }
    let lock = env.client().lock("jobs").acquire();
    let lock = env.runtime.block_on(lock).unwrap();
    let listed = env.run_cli(&["ls", "jobs/"]).stdout;
    let id = listed.trim_end().strip_prefix("jobs/").unwrap();
    assert!(lock.lease().id() > 9 && id != lock.lease().id().to_string());
    let shown = env.run_cli(&["lease", "show", id]).stdout;
    assert!(shown.ends_with(&format!("\nkey\t{listed}")), "{shown}");
    env.run_cli(&["lease", "revoke", id]).assert_prints("1\n");
}

#[test]
fn keep_alive_runs_until_the_lease_ends() {
    let env = TestEnv::new(1);
    let granted = env.run_cli(&["lease", "grant", "6s"]).stdout;
    let id = granted.trim_end();
    env.run_cli(&["lease", "keep-alive", id, "--once"])
        .assert_prints("6s\n");
    let mut keep_alive = RunningCli::start(&env, &["lease", "keep-alive", id, "--repeat"]);
    assert_eq!(keep_alive.next_line(), "6s\n");
    assert_eq!(keep_alive.next_line(), "6s\n");
    env.run_cli(&["lease", "revoke", id]).assert_prints("0\n");
    assert_eq!(
        keep_alive.process.wait(WAIT_TIMEOUT).unwrap().code(),
        Some(3)
    );
    // On a slow machine, further renewals come before the revocation.
    for line in keep_alive.stdout.lines() {
        assert_eq!(line.unwrap(), "6s");
    }
}

/// A client must not go on using a lock after it has lost its lease, as Jepsen found in etcd:
/// <https://jepsen.io/analyses/etcd-3.4.3>.
#[test]
fn a_write_with_a_stale_fencing_token_is_rejected() {
    let env = TestEnv::new(1);
    let client = env.client();
    let lock = env.runtime.block_on(client.lock("a:b").acquire()).unwrap();
    let key = String::from_utf8(lock.key().to_vec()).unwrap();
    let held = format!("{key}:{}", lock.token());
    let write = |command: &[&str]| env.run_cli(&[command, &["--if-lock", &held]].concat());
    let in_time = [
        &["put", "k", "1"][..],
        &["delete", "k"],
        &["put", "k", "1"],
        &["cas", "k", "1", "2"],
    ];
    for command in in_time {
        assert_eq!(write(command).status, 0, "{command:?}");
    }
    env.runtime.block_on(lock.release()).unwrap();
    let late = [
        &["put", "k", "3"][..],
        &["cas", "k", "2", "3"],
        &["delete", "k"],
        &["delete", "--prefix", "k"],
    ];
    for command in late {
        let late = write(command);
        late.assert_fails_with(4);
        let message = format!("key {key:?} does not hold a lock with token");
        late.assert_stderr_has(&message);
    }
    // Another key with that name does not hold the lock, and its value is not that of `k`.
    env.run_cli(&["put", &key, "new"]);
    write(&["cas", "k", "2", "3"]).assert_fails_with(4);
    env.run_cli(&["get", "k"]).assert_prints("2\n");
}

/// A watch must not repeat events or go back when it moves to another node.
#[test]
fn a_watch_prints_every_event_while_nodes_restart() {
    let mut env = TestEnv::new(3);
    env.run_cli(&["put", "a", "0"]).assert_prints("OK 2\n");
    let mut watch = RunningCli::start(&env, &["watch", "--prefix", "a", "--rev", "1"]);
    assert_eq!(watch.next_line(), "2\tput\ta\t0\n");
    env.run_cli(&["put", "b", "0"]);
    env.run_cli(&["put", "a/b", "1"]);
    assert_eq!(watch.next_line(), "4\tput\ta/b\t1\n");
    for node in 1..=3 {
        env.cluster.set_leader(Some(1 + node % 3));
        env.cluster.stop(node);
        let revision = 3 + 2 * node;
        env.run_cli(&["put", "a", "x"])
            .assert_prints(&format!("OK {revision}\n"));
        env.run_cli(&["delete", "a"]).assert_prints("1\n");
        assert_eq!(watch.next_line(), format!("{revision}\tput\ta\tx\n"));
        assert_eq!(watch.next_line(), format!("{}\tdelete\ta\n", revision + 1));
        let runtime = &env.runtime;
        let cluster = &mut env.cluster;
        runtime.block_on(cluster.restart(node));
    }

    let counted = env.run_cli(&[
        "-o", "json", "watch", "a", "--rev", "1", "--count", "3", "--prev",
    ]);
    counted.assert_exit_code(0);
    let events = counted.json_lines();
    let field_values = |field: &str| {
        events
            .iter()
            .map(|event| event[field].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(field_values("revision"), [json!(2), json!(5), json!(6)]);
    assert_eq!(
        field_values("type"),
        [json!("put"), json!("put"), json!("delete")]
    );
    assert_eq!(
        (
            &events[0]["previous"],
            &events[1]["previous"]["value"],
            &events[2]["previous"]["value"]
        ),
        (&Value::Null, &json!("0"), &json!("x"))
    );
    let range = env.run_cli(&["watch", "a/", "b", "--rev", "1", "--count", "1"]);
    range.assert_prints("4\tput\ta/b\t1\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_watch_reports_outages() {
    let env = TestEnv::new(1);
    let mut command = cli_command();
    command.args(["--timeout", SHORT_TIMEOUT, "watch", "a"]);
    command.env("RAFT_ENDPOINTS", env.endpoints());
    let mut watch = Process::start(command.stderr(Stdio::piped())).unwrap();
    let mut message = BufReader::new(watch.stderr.take().unwrap()).lines();
    let mut line = || message.next().unwrap().unwrap();
    wait_until("the watch has started", || env.cluster.watches() == 1);
    env.cluster.silence(1, true);
    let note = line();
    assert!(note.starts_with("note: waiting for the cluster"), "{note}");
    assert!(note.contains(&env.endpoints()), "{note}");
    env.cluster.silence(1, false);
    assert_eq!(line(), "note: the cluster answers again");
}

#[test]
fn a_watch_starts_at_the_current_revision_by_default() {
    let env = TestEnv::new(1);
    let mut watch = RunningCli::start(&env, &["-o", "json", "watch", "a"]);
    // Wait until the node knows the watch.
    wait_until("the watch has started", || env.cluster.watches() == 1);
    env.run_cli(&["put", "a", "1"]);
    let event: Value = serde_json::from_str(&watch.next_line()).unwrap();
    assert_eq!(
        (
            &event["type"],
            &event["key"],
            &event["value"],
            &event["revision"]
        ),
        (&json!("put"), &json!("a"), &json!("1"), &json!(2))
    );
}

/// As in `watch a | head -1`: the command ends before the next event.
#[test]
fn watch_and_observe_exit_when_stdout_is_closed() {
    let env = TestEnv::new(1);
    for arguments in [&["watch", "a"][..], &["elect", "--observe", "e"]] {
        let mut watch = env
            .cli_command(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        wait_until("the watch has started", || env.cluster.watches() == 1);
        assert!(watch.try_wait().unwrap().is_none());
        drop(watch.stdout.take());
        let ended = watch.wait_with_output().unwrap();
        assert_eq!(
            (ended.status.code(), ended.stderr.as_slice()),
            (Some(0), &b""[..]),
            "{arguments:?}"
        );
        wait_until("the watch has ended", || env.cluster.watches() == 0);
    }
}

#[test]
fn elect_observe_prints_the_leader_and_each_change() {
    let env = TestEnv::new(1);
    let without_leader = env.run_cli(&["elect", "--observe", "e", "--once"]);
    assert_eq!(
        (without_leader.status, without_leader.stdout.as_str()),
        (3, "-\n")
    );
    let mut observe = RunningCli::start(&env, &["elect", "--observe", "e"]);
    assert_eq!(observe.next_line(), "-\n");
    let client = env.client();
    let first = env
        .runtime
        .block_on(client.campaign("e", "one").acquire())
        .unwrap();
    assert_eq!(observe.next_line(), format!("{}\tone\n", first.token()));
    let once = env.run_cli(&["-o", "json", "elect", "--observe", "e", "--once"]);
    assert_eq!(once.json_lines()[0]["leader"]["value"], json!("one"));
    assert_eq!(
        once.json_lines()[0]["leader"]["token"],
        json!(first.token())
    );
    env.runtime.block_on(first.proclaim("two")).unwrap();
    assert_eq!(observe.next_line(), format!("{}\ttwo\n", first.token()));
    env.runtime.block_on(first.release()).unwrap();
    assert_eq!(observe.next_line(), "-\n");
}

/// As after a restore: another cluster responds at the same address. Clients must not wait forever
/// for the old cluster.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn long_running_commands_fail_when_the_cluster_is_replaced() {
    let env = TestEnv::new(1);
    // The next renewal is far away.
    let id = env.run_cli(&["lease", "grant", "1h"]).stdout;
    let mut held = RunningCli::start(&env, &["lock", "job", "--ttl", "1h"]);
    assert_ne!(held.next_line(), "");
    // Both processes must have seen the cluster before it is replaced.
    let mut renewing = RunningCli::start(&env, &["lease", "keep-alive", id.trim_end(), "--repeat"]);
    let mut status = RunningCli::start(&env, &["status", "--watch"]);
    for started in [&mut renewing, &mut status] {
        assert_ne!(started.next_line(), "");
    }
    let start = |arguments: &[&str]| {
        let mut command = env.cli_command(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        (arguments.join(" "), command.spawn().unwrap())
    };
    let waiting = [
        start(&["lock", "job"]),
        start(&["elect", "job", "me", "--", "true"]),
        start(&["elect", "--observe", "job"]),
        start(&["watch", "a"]),
    ];
    // The holder has one watch too.
    wait_until("all wait", || env.cluster.watches() == 1 + waiting.len());
    env.cluster.replace();
    for (arguments, process) in waiting {
        let ended = process.wait_with_output().unwrap();
        let status = if arguments.contains("--") && arguments.contains("true") {
            125
        } else {
            6
        };
        let error = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(status), "{arguments}: {error}");
        let reason = "error: another cluster runs at the endpoints now";
        assert!(error.contains(reason), "{arguments}: {error}");
        assert!(
            error.contains("hint: if the cluster was restored"),
            "{error}"
        );
    }
    for mut ended in [held, renewing, status] {
        assert_eq!(ended.process.wait(WAIT_TIMEOUT).unwrap().code(), Some(6));
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn without_a_leader_the_exit_status_is_6() {
    let env = TestEnv::new(2);
    env.cluster.set_leader(None);
    let cases = [
        &["lease", "grant", "10s"][..],
        &["lease", "list"],
        &["lease", "keep-alive", "1"],
        &["watch", "a"],
        &["elect", "--observe", "e"],
        &["compact", "1"],
        &["get", "a", "--rev", "1"],
    ];
    in_parallel(cases, |arguments| {
        let result = env.run_cli(&[&["--timeout", SHORT_TIMEOUT], arguments].concat());
        result
            .assert_fails_with(6)
            .assert_stderr_has("knows no leader");
    });
    let txn_json = r#"{"then": [{"put": "a", "value": "1"}]}"#;
    let result = env.run_with_input(
        cli_command().args(["--timeout", SHORT_TIMEOUT, "txn"]),
        txn_json,
    );
    result.assert_exit_code(6);
}

#[test]
fn the_shell_supports_watch_lease_and_compact() {
    let env = TestEnv::new(1);
    let mut shell = env
        .cli_command(&["-o", "json", "shell"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = "put a 1\nwatch a --rev 1 --count 1\nlease list\ncompact 2\nget a --rev 2\n";
    shell
        .stdin
        .take()
        .unwrap()
        .write_all(lines.as_bytes())
        .unwrap();
    let output = shell.wait_with_output().unwrap();
    let replies: Vec<Value> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(replies.len(), 5, "{replies:?}");
    assert_eq!(replies[1]["type"], json!("put"));
    assert_eq!(replies[2], json!({ "leases": [] }));
    assert_eq!(replies[3], json!({ "oldest": 2 }));
    assert_eq!(replies[4]["value"], json!("1"));
}
