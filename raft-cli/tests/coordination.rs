//! Transactions, watches, leases, elections and older revisions, against a fake cluster.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdout, Stdio};

use serde_json::{Value, json};
use xtask_process::Process;

use crate::common::{SHORT_TIMEOUT, WAIT_TIMEOUT, World, command, in_parallel, wait_until};

/// A running `raft-cli`, and its output.
struct Lines {
    process: Process,
    stdout: BufReader<ChildStdout>,
}

impl Lines {
    fn of(world: &World, arguments: &[&str]) -> Lines {
        let mut process = Process::start(world.command(arguments).stdout(Stdio::piped())).unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        Lines { process, stdout }
    }

    /// The next line. Empty at the end of the output.
    fn next(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line
    }
}

#[test]
fn a_transaction_comes_from_a_file_or_standard_input() {
    let world = World::new(1);
    let form = json!({
        "if": [{ "key": "a", "exists": false }],
        "then": [{ "put": "a", "value": "1" }, { "put": "b", "value": { "base64": "/w==" } }],
        "else": [{ "get": "a" }, { "delete": "b", "prev": true }, { "get": "b" }],
    })
    .to_string();
    world
        .run(command().arg("txn"), &form)
        .ok("then 2\n1 put\n2 put\n");
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("txn.json");
    std::fs::write(&file, &form).unwrap();
    let other = world.cli(&["-o", "json", "txn", &file.display().to_string()]);
    other.exits(0);
    let answer = &other.json()[0];
    assert_eq!(
        (&answer["branch"], &answer["revision"]),
        (&json!("else"), &json!(3))
    );
    let results = &answer["results"];
    assert_eq!(results[0]["kvs"][0]["value"], json!("1"));
    assert_eq!(results[1]["deleted"], json!(1));
    assert_eq!(
        results[1]["previous"][0]["value"],
        json!({ "base64": "/w==" })
    );
    assert_eq!(results[2]["count"], json!(0));
    world
        .run(command().args(["txn", "-"]), &form)
        .ok("else 3\n1 found 1\na\t1\n2 deleted 0\n3 found 0\n");

    let wrong = world.run(command().args(["txn"]), r#"{"then": [{"putt": "a"}]}"#);
    wrong.fails(2).says("then[0].putt: unknown field");
    world.run(command().args(["txn"]), "{").exits(2);
    let refused = json!({ "then": [{ "put": "a", "value": "1", "lease": "99" }] }).to_string();
    world.run(command().arg("txn"), &refused).exits(3);
    let many = vec![json!({ "put": "a", "value": "1" }); 3000];
    let refused = world.run(command().arg("txn"), &json!({ "else": many }).to_string());
    refused.exits(9);
    let message = "error: 3000 steps in a branch; at most 128 are allowed\n";
    assert_eq!(refused.err, message);
    // In the shell, standard input carries the commands, so `txn` needs a file.
    let quoted = shell_words::quote(file.to_str().unwrap());
    let shell = world.shell(&[], &format!("txn\ntxn {quoted}\n"));
    shell.says("give a FILE");
    assert!(shell.out.starts_with("else 3\n"), "{}", shell.out);
}

#[test]
fn transactions_can_be_nested() {
    let world = World::new(1);
    let form = json!({
        "then": [
            { "put": "a", "value": "1" },
            { "txn": {
                "if": [{ "key": "a", "exists": true }],
                "then": [{ "delete": "a" }],
                "else": [{ "put": "b", "value": "2" }, { "get": "a" }],
            } },
        ],
    });
    let done = world.run(command().arg("txn"), &form.to_string());
    done.ok("then 2\n1 put\n2 else\n2.1 put\n2.2 found 1\na\t1\n");
}

#[test]
fn a_transaction_without_changes_uses_no_revision() {
    let world = World::new(1);
    let form = json!({ "then": [{ "put": "a", "value": "1" }, { "get": "a" }, { "delete": "a" }] });
    let done = world.run(command().args(["-o", "json", "txn"]), &form.to_string());
    let done = &done.json()[0];
    let seen = &done["results"][1]["kvs"][0];
    assert_eq!(
        (&done["revision"], &seen["value"], &seen["mod_revision"]),
        (&json!(1), &json!("1"), &json!(0))
    );
    world.cli(&["put", "a", "another"]).ok("OK 2\n");
}

#[test]
fn old_revisions_can_be_read_until_they_are_compacted() {
    let world = World::new(1);
    for value in ["1", "2", "3"] {
        world.cli(&["put", "a", value]);
    }
    world.cli(&["get", "a", "--rev", "3"]).ok("2\n");
    world.cli(&["range", "--rev", "2"]).ok("a\t1\n");
    world.cli(&["get", "a", "--rev", "9"]).exits(9);
    world.cli(&["compact", "3"]).ok("OK 3\n");
    world.cli(&["get", "a", "--rev", "3"]).ok("2\n");
    for (oldest, arguments) in [
        (3, &["get", "a", "--rev", "2"][..]),
        (3, &["range", "--rev", "2"]),
        (3, &["watch", "a", "--rev", "2"]),
    ] {
        let gone = world.cli(&[&["-o", "json"], arguments].concat());
        gone.exits(8);
        let error = &gone.json()[0]["error"];
        assert_eq!(
            (&error["code"], &error["oldest"]),
            (&json!("compacted"), &json!(oldest))
        );
    }
    let compacted = world.cli(&["-o", "json", "compact", "4"]);
    assert_eq!(compacted.json(), [json!({ "oldest": 4 })]);
    assert_eq!(world.cli(&["compact", "99"]).status, 9);
}

#[test]
fn leases_can_be_granted_renewed_shown_and_revoked() {
    let world = World::new(1);
    let granted = world.cli(&["-o", "json", "lease", "grant", "60s"]);
    let id = granted.json()[0]["lease"].as_str().unwrap().to_owned();
    assert_eq!(granted.json()[0]["ttl_ms"], json!(60_000));
    world.cli(&["put", "a", "1", "--lease", &id]).ok("OK 2\n");
    world.cli(&["lease", "keep-alive", &id]).ok("60s\n");
    world.cli(&["lease", "list"]).ok(&format!("{id}\t60s\n"));
    let shown = world.cli(&["-o", "json", "lease", "show", &id]);
    let shown = &shown.json()[0];
    assert_eq!(
        (&shown["keys"], &shown["ttl_ms"]),
        (&json!(["a"]), &json!(60_000))
    );
    assert!(shown["remaining_ms"].as_u64().unwrap() > 30_000);
    let shown = world.cli(&["lease", "show", &id]);
    assert!(
        shown.out.starts_with("ttl\t60s\nremaining\t"),
        "{}",
        shown.out
    );
    assert!(shown.out.ends_with("\nkey\ta\n"), "{}", shown.out);
    let got = world.cli(&["-o", "json", "get", "a"]).json();
    assert_eq!(got[0]["lease"], json!(id));
    world.cli(&["lease", "revoke", &id]).ok("1\n");
    assert_eq!(world.cli(&["get", "a"]).status, 3);
    for arguments in [
        &["lease", "keep-alive", &id][..],
        &["lease", "revoke", &id],
        &["lease", "show", &id],
        &["put", "a", "1", "--lease", &id],
    ] {
        let gone = world.cli(arguments);
        gone.exits(3);
        let message = format!("error: there is no lease {id}\n");
        assert_eq!(gone.err, message, "{arguments:?}");
    }
    world.cli(&["lease", "grant", "10ms"]).exits(2);
    // The shell does not renew a lease that it has granted.
    world.shell(&[], "lease grant 1s\n");
    wait_until("the lease has expired", || {
        world.cluster.store(|store| store.lease_count()) == 0
    });
}

/// The name of a lock's key ends with its lease.
#[test]
fn the_lease_of_a_lock_can_be_copied_from_its_key() {
    let world = World::new(1);
    // From 10 on, decimal and hexadecimal digits differ.
    for number in 0..10 {
        world.cli(&["put", "a", &number.to_string()]);
    }
    let lock = world.client().lock("jobs").acquire();
    let lock = world.runtime.block_on(lock).unwrap();
    let listed = world.cli(&["ls", "jobs/"]).out;
    let id = listed.trim_end().strip_prefix("jobs/").unwrap();
    assert!(lock.lease().id() > 9 && id != lock.lease().id().to_string());
    let shown = world.cli(&["lease", "show", id]).out;
    assert!(shown.ends_with(&format!("\nkey\t{listed}")), "{shown}");
    world.cli(&["lease", "revoke", id]).ok("1\n");
}

#[test]
fn keep_alive_runs_until_the_lease_ends() {
    let world = World::new(1);
    let granted = world.cli(&["lease", "grant", "6s"]).out;
    let id = granted.trim_end();
    world.cli(&["lease", "keep-alive", id, "--once"]).ok("6s\n");
    let mut keeper = Lines::of(&world, &["lease", "keep-alive", id, "--repeat"]);
    assert_eq!(keeper.next(), "6s\n");
    assert_eq!(keeper.next(), "6s\n");
    world.cli(&["lease", "revoke", id]).ok("0\n");
    assert_eq!(keeper.process.wait(WAIT_TIMEOUT).unwrap().code(), Some(3));
    // On a slow machine, further renewals come before the revocation.
    for line in keeper.stdout.lines() {
        assert_eq!(line.unwrap(), "6s");
    }
}

/// Known fault F-C11.
#[test]
fn a_write_with_an_old_token_is_refused() {
    let world = World::new(1);
    let client = world.client();
    let lock = world
        .runtime
        .block_on(client.lock("a:b").acquire())
        .unwrap();
    let key = String::from_utf8(lock.key().to_vec()).unwrap();
    let held = format!("{key}:{}", lock.token());
    let write = |command: &[&str]| world.cli(&[command, &["--if-lock", &held]].concat());
    let in_time = [
        &["put", "k", "1"][..],
        &["delete", "k"],
        &["put", "k", "1"],
        &["cas", "k", "1", "2"],
    ];
    for command in in_time {
        assert_eq!(write(command).status, 0, "{command:?}");
    }
    world.runtime.block_on(lock.release()).unwrap();
    let late = [
        &["put", "k", "3"][..],
        &["cas", "k", "2", "3"],
        &["delete", "k"],
        &["delete", "--prefix", "k"],
    ];
    for command in late {
        let late = write(command);
        late.fails(4);
        let message = format!("key {key:?} does not hold a lock with token");
        late.says(&message);
    }
    // Another key with that name does not hold the lock, and its value is not that of `k`.
    world.cli(&["put", &key, "new"]);
    write(&["cas", "k", "2", "3"]).fails(4);
    world.cli(&["get", "k"]).ok("2\n");
}

/// Known fault F-C9.
#[test]
fn a_watch_prints_every_event_while_nodes_restart() {
    let mut world = World::new(3);
    world.cli(&["put", "a", "0"]).ok("OK 2\n");
    let mut watch = Lines::of(&world, &["watch", "--prefix", "a", "--rev", "1"]);
    assert_eq!(watch.next(), "2\tput\ta\t0\n");
    world.cli(&["put", "b", "0"]);
    world.cli(&["put", "a/b", "1"]);
    assert_eq!(watch.next(), "4\tput\ta/b\t1\n");
    for node in 1..=3 {
        world.cluster.lead(Some(1 + node % 3));
        world.cluster.stop(node);
        let revision = 3 + 2 * node;
        world
            .cli(&["put", "a", "x"])
            .ok(&format!("OK {revision}\n"));
        world.cli(&["delete", "a"]).ok("1\n");
        assert_eq!(watch.next(), format!("{revision}\tput\ta\tx\n"));
        assert_eq!(watch.next(), format!("{}\tdelete\ta\n", revision + 1));
        let runtime = &world.runtime;
        let cluster = &mut world.cluster;
        runtime.block_on(cluster.restart(node));
    }

    let counted = world.cli(&[
        "-o", "json", "watch", "a", "--rev", "1", "--count", "3", "--prev",
    ]);
    counted.exits(0);
    let events = counted.json();
    let told = |field: &str| {
        events
            .iter()
            .map(|event| event[field].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(told("revision"), [json!(2), json!(5), json!(6)]);
    assert_eq!(told("type"), [json!("put"), json!("put"), json!("delete")]);
    assert_eq!(
        (
            &events[0]["previous"],
            &events[1]["previous"]["value"],
            &events[2]["previous"]["value"]
        ),
        (&Value::Null, &json!("0"), &json!("x"))
    );
    let range = world.cli(&["watch", "a/", "b", "--rev", "1", "--count", "1"]);
    range.ok("4\tput\ta/b\t1\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_watch_reports_outages() {
    let world = World::new(1);
    let mut command = command();
    command.args(["--timeout", SHORT_TIMEOUT, "watch", "a"]);
    command.env("RAFT_ENDPOINTS", world.endpoints());
    let mut watch = Process::start(command.stderr(Stdio::piped())).unwrap();
    let mut message = BufReader::new(watch.stderr.take().unwrap()).lines();
    let mut line = || message.next().unwrap().unwrap();
    wait_until("the watch has started", || world.cluster.watches() == 1);
    world.cluster.silence(1, true);
    let note = line();
    assert!(note.starts_with("note: waiting for the cluster"), "{note}");
    assert!(note.contains(&world.endpoints()), "{note}");
    world.cluster.silence(1, false);
    assert_eq!(line(), "note: the cluster answers again");
}

#[test]
fn a_watch_starts_now_by_default() {
    let world = World::new(1);
    let mut watch = Lines::of(&world, &["-o", "json", "watch", "a"]);
    // Wait until the node knows the watch.
    wait_until("the watch has started", || world.cluster.watches() == 1);
    world.cli(&["put", "a", "1"]);
    let event: Value = serde_json::from_str(&watch.next()).unwrap();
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
fn endless_commands_end_when_their_output_is_closed() {
    let world = World::new(1);
    for arguments in [&["watch", "a"][..], &["elect", "--observe", "e"]] {
        let mut watch = world
            .command(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        wait_until("the watch has started", || world.cluster.watches() == 1);
        assert!(watch.try_wait().unwrap().is_none());
        drop(watch.stdout.take());
        let ended = watch.wait_with_output().unwrap();
        assert_eq!(
            (ended.status.code(), ended.stderr.as_slice()),
            (Some(0), &b""[..]),
            "{arguments:?}"
        );
        wait_until("the watch has ended", || world.cluster.watches() == 0);
    }
}

#[test]
fn observe_shows_the_leader_and_each_change() {
    let world = World::new(1);
    let nobody = world.cli(&["elect", "--observe", "e", "--once"]);
    assert_eq!((nobody.status, nobody.out.as_str()), (3, "-\n"));
    let mut observe = Lines::of(&world, &["elect", "--observe", "e"]);
    assert_eq!(observe.next(), "-\n");
    let client = world.client();
    let first = world
        .runtime
        .block_on(client.campaign("e", "one").acquire())
        .unwrap();
    assert_eq!(observe.next(), format!("{}\tone\n", first.token()));
    let once = world.cli(&["-o", "json", "elect", "--observe", "e", "--once"]);
    assert_eq!(once.json()[0]["leader"]["value"], json!("one"));
    assert_eq!(once.json()[0]["leader"]["token"], json!(first.token()));
    world.runtime.block_on(first.proclaim("two")).unwrap();
    assert_eq!(observe.next(), format!("{}\ttwo\n", first.token()));
    world.runtime.block_on(first.release()).unwrap();
    assert_eq!(observe.next(), "-\n");
}

/// As after a restore: another cluster responds at the same address. F-C16.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn everything_that_waits_ends_when_the_cluster_is_replaced() {
    let world = World::new(1);
    // The next renewal is far away.
    let id = world.cli(&["lease", "grant", "1h"]).out;
    let mut held = Lines::of(&world, &["lock", "job", "--ttl", "1h"]);
    assert_ne!(held.next(), "");
    // Both processes must have seen the cluster before it is replaced.
    let mut renewing = Lines::of(&world, &["lease", "keep-alive", id.trim_end(), "--repeat"]);
    let mut status = Lines::of(&world, &["status", "--watch"]);
    for started in [&mut renewing, &mut status] {
        assert_ne!(started.next(), "");
    }
    let start = |arguments: &[&str]| {
        let mut command = world.command(arguments);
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
    wait_until("all wait", || world.cluster.watches() == 1 + waiting.len());
    world.cluster.replace();
    for (arguments, process) in waiting {
        let ended = process.wait_with_output().unwrap();
        let status = if arguments.contains("--") && arguments.contains("true") {
            125
        } else {
            6
        };
        let error = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(status), "{arguments}: {error}");
        let why = "error: another cluster runs at the endpoints now";
        assert!(error.contains(why), "{arguments}: {error}");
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
    let world = World::new(2);
    world.cluster.lead(None);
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
        let ran = world.cli(&[&["--timeout", SHORT_TIMEOUT], arguments].concat());
        ran.fails(6).says("knows no leader");
    });
    let form = r#"{"then": [{"put": "a", "value": "1"}]}"#;
    let ran = world.run(command().args(["--timeout", SHORT_TIMEOUT, "txn"]), form);
    ran.exits(6);
}

#[test]
fn the_shell_has_the_same_commands() {
    let world = World::new(1);
    let mut shell = world
        .command(&["-o", "json", "shell"])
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
    let answers: Vec<Value> = String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(answers.len(), 5, "{answers:?}");
    assert_eq!(answers[1]["type"], json!("put"));
    assert_eq!(answers[2], json!({ "leases": [] }));
    assert_eq!(answers[3], json!({ "oldest": 2 }));
    assert_eq!(answers[4]["value"], json!("1"));
}
