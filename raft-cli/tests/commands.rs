//! Key-value commands and the shell, against a fake cluster: text and JSON output, exit statuses.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use raft_kv::client::raw::write;
use raft_kv::fake::Fault;
use raft_kv_api::{DELETED_MAX, Operation, Put, STEPS_MAX, Step, Transaction};
use serde_json::json;
use xtask_process::hermetic_command;

use crate::common::{Ran, SHORT_TIMEOUT, World, alone, command, run};

#[test]
fn snapshot_restore_names_the_right_command() {
    let ran = alone(&["snapshot", "restore", "a.snap", "--data-dir", "d"]);
    ran.exits(2).says("`raft-kv restore`");
}

#[test]
fn put_and_get() {
    let world = World::new(3);
    world.cli(&["put", "a", "1"]).ok("OK 2\n");
    world.cli(&["put", "a", "2", "--prev"]).ok("OK 3\n1\n");
    world.cli(&["get", "a"]).ok("2\n");
    world.cli(&["get", "a", "--stale"]).ok("2\n");
    let missing = world.cli(&["get", "b"]);
    missing.fails(3);
    assert_eq!(missing.err, "error: there is no key \"b\"\n");

    let found = world.cli(&["-o", "json", "get", "a"]);
    assert_eq!(
        found.json(),
        [json!({
            "found": true, "key": "a", "value": "2", "create_revision": 2, "mod_revision": 3, "version": 2,
            "lease": null, "revision": 3
        })]
    );
    let missing = world.cli(&["-o", "json", "get", "b"]);
    assert_eq!(
        (missing.status, missing.json()),
        (3, vec![json!({"found": false, "key": "b", "revision": 3})])
    );
    let put = world.cli(&["-o", "json", "put", "a", "3", "--prev"]);
    assert_eq!(put.json()[0]["revision"], json!(4));
    assert_eq!(put.json()[0]["previous"]["value"], json!("2"));
    assert_eq!(
        world
            .cluster
            .store(raft_node_machine::Sessions::session_count),
        0,
        "a session was left behind"
    );
}

/// kubectl CVE-2021-25743: stored keys and values must not control the terminal of another user. A
/// pipe gets the exact bytes.
#[test]
#[ignore = "needs script"]
#[cfg(target_os = "linux")]
fn keys_and_values_do_not_control_the_terminal() {
    let world = World::new(1);
    let key = "job/\x1b[2J\n";
    let value = "\x1b]0;a\x07\tb\nc\u{9b}m";
    world.cli(&["put", key, value]).ok("OK 2\n");
    let script = [
        "ls",
        "range",
        "get \"$KEY\"",
        "elect --observe --once job",
        "watch --prefix '' --rev 2 --count 1",
        "cas \"$KEY\" a b",
        "-o json get \"$KEY\"",
        "put \"$KEY\" \"$VALUE\" --prev",
    ];
    let script = script.map(|arguments| format!("{} {arguments}", crate::common::quoted_program()));
    let run = |program: &[&str]| {
        let mut command = hermetic_command("env");
        let script = script.join(" 2>&1; ");
        world.run(
            command
                .args(program)
                .arg(script)
                .env("KEY", key)
                .env("VALUE", value),
            "",
        )
    };
    let piped = run(&["sh", "-c"]);
    let exact = format!("{key}\n{key}\t{value}\n{value}\n2\t{value}\n2\tput\t{key}\t{value}\n");
    assert!(piped.out.starts_with(&exact), "{piped:?}");

    let shown = run(&["script", "--quiet", "/dev/null", "--command"]).out;
    let is_harmless = |c: char| !c.is_control() || "\r\n\t".contains(c);
    assert!(shown.chars().all(is_harmless), "{shown:?}");
    let key = r"job/\x1b[2J\x0a";
    let line = r"\x1b]0;a\x07\x09b\x0ac\xc2\x9bm";
    let value = "\\x1b]0;a\\x07\tb\r\nc\\xc2\\x9bm";
    let escaped = format!("{key}\r\n{key}\t{line}\r\n{value}\r\n2\t{line}\r\n");
    assert!(shown.starts_with(&escaped), "{shown:?}");
    let diff = format!("2\tput\t{key}\r\n--- /dev/null\r\n+++ {key}\r\n");
    assert!(shown.contains(&diff), "{shown:?}");
}

/// The two values together do not fit into one reply.
#[test]
fn a_request_with_a_too_large_reply_changes_nothing() {
    let world = World::new(1);
    let value = "x".repeat(600_000);
    for key in ["p/1", "p/2"] {
        assert_eq!(
            world.run(command().args(["put", key, "-"]), &value).status,
            0
        );
    }
    let delete = ["delete", "--prefix", "p/", "--prev"];
    let txn = r#"{"then": [{"put": "p/3", "value": ""}, {"delete": "p/", "prefix": true, "prev": true}]}"#;
    for ran in [
        world.cli(&delete),
        world.cli(&[&["-o", "json"], &delete[..]].concat()),
        world.run(command().arg("txn"), txn),
        world.run(
            command().arg("txn"),
            r#"{"then": [{"get": "p/", "prefix": true}]}"#,
        ),
    ] {
        ran.exits(9).says("nothing was changed");
        assert!(!ran.out.contains("xxx"), "a part was printed");
    }
    world.cli(&["range", "--prefix", "p/", "--count"]).ok("2\n");
    world.cli(&["delete", "--prefix", "p/"]).ok("2\n");
}

#[test]
fn empty_variables_count_as_unset() {
    // A real cluster may run at the default endpoints, so the command may succeed or fail.
    let ran = run(
        command()
            .args(["--timeout", "100ms", "leader"])
            .env("RAFT_ENDPOINTS", ""),
        "",
    );
    // 2 is the exit status of a usage error, and 101 that of a panic.
    assert!(![2, 101].contains(&ran.status), "{}", ran.err);
    let world = World::new(1);
    let ran = world.run(command().args(["get", "a"]).env("RAFT_TIMEOUT", ""), "");
    ran.exits(3);
    let ran = world.run(command().args(["get", "a"]).env("RAFT_TIMEOUT", "5"), "");
    ran.exits(2).says("RAFT_TIMEOUT");
}

#[test]
fn commands_have_the_aliases_that_people_try_first() {
    let world = World::new(1);
    world.cli(&["set", "app/a", "1"]).ok("OK 2\n");
    let lines = "set app/b 2\nset z 3\nlist app/\nls\n";
    let listed = "app/a\napp/b\napp/a\napp/b\nz\n";
    world.shell(&[], lines).ok(&format!("OK 3\nOK 4\n{listed}"));
    world.cli(&["ls", "app/"]).ok("app/a\napp/b\n");
    world.cli(&["list"]).ok("app/a\napp/b\nz\n");
    world.cli(&["del", "app/a"]).ok("1\n");
    world.cli(&["rm", "app/b"]).ok("1\n");
    world.cli(&["ls"]).ok("z\n");
}

/// Returns the lease id in the output `... lease N`.
fn lease_of(line: &str) -> String {
    let (_, lease) = line.trim_end().split_once(" lease ").unwrap();
    lease.to_owned()
}

#[test]
fn put_with_ttl_creates_a_lease() {
    let world = World::new(1);
    let put = world.cli(&["put", "a", "1", "--ttl", "30s"]);
    assert!(put.out.starts_with("OK 2 lease "), "{put:?}");
    let lease = lease_of(&put.out);
    let shown = world.cli(&["lease", "show", &lease]).out;
    assert!(shown.contains("ttl\t30s\n"), "{shown}");
    assert!(shown.contains("key\ta\n"), "{shown}");

    let put = world.cli(&["-o", "json", "put", "b", "1", "--ttl", "50s"]);
    let answer = &put.json()[0];
    assert_eq!(answer["ttl_ms"], json!(50_000));
    world
        .cli(&["lease", "revoke", answer["lease"].as_str().unwrap()])
        .ok("1\n");
    assert_eq!(world.cli(&["get", "b"]).status, 3, "it was not bound");
}

#[test]
fn a_failed_put_with_ttl_leaves_no_lease() {
    let world = World::new(1);
    world.cli(&["put", "a", "1"]).ok("OK 2\n");
    let refused = world.cli(&["put", "a", "2", "--ttl", "1h", "--if-absent"]);
    refused.exits(4);
    let large = "x".repeat(5000);
    world.cli(&["put", &large, "2", "--ttl", "1h"]).exits(9);
    world.cli(&["lease", "list"]).ok("");
}

/// If the put was applied, the key must stay until its TTL expires.
#[test]
fn a_put_with_an_unknown_outcome_keeps_its_lease() {
    let world = World::new(1);
    // The first write is the grant.
    world.cluster.fault([Fault::Nothing, Fault::NoAnswer]);
    let put = world.cli(&["--timeout", SHORT_TIMEOUT, "put", "a", "1", "--ttl", "1h"]);
    put.exits(7);
    world.cli(&["get", "a"]).ok("1\n");
    let leases = world.cli(&["lease", "list"]).out;
    assert_eq!(leases.lines().count(), 1, "{leases}");
}

#[test]
fn txn_with_ttl_binds_its_puts() {
    let world = World::new(1);
    let txn =
        |arguments: &[&str], form: &str| world.run(command().arg("txn").args(arguments), form);
    let form = r#"{"if": [{"key": "a", "exists": false}], "then": [{"put": "a", "value": "1"}, {"put": "b", "value": "1"}]}"#;
    let done = txn(&["--ttl", "30s"], form);
    assert!(done.out.starts_with("then 2 lease "), "{done:?}");
    let lease = lease_of(done.out.lines().next().unwrap());
    // The other branch puts nothing.
    txn(&["--ttl", "30s"], form).ok("else 2\n");
    world.cli(&["lease", "list"]).ok(&format!("{lease}\t30s\n"));
    world.cli(&["lease", "revoke", &lease]).ok("2\n");
    let useless = txn(&["--ttl", "30s"], r#"{"then": [{"get": "a"}]}"#);
    useless.exits(2);
}

#[test]
fn values_come_from_files_and_standard_input() {
    let world = World::new(1);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("value");
    std::fs::write(&file, [0xff, 0, b'\n', 0xfe]).unwrap();
    world
        .cli(&["put", "file", &format!("@{}", file.display())])
        .ok("OK 2\n");
    assert_eq!(
        world.cli(&["get", "file"]).raw,
        [0xff, 0, b'\n', 0xfe, b'\n']
    );
    assert_eq!(
        world.cli(&["-o", "json", "get", "file"]).json()[0]["value"],
        json!({"base64": "/wAK/g=="})
    );

    world
        .run(command().args(["put", "in", "-"]), "from\nthe pipe")
        .ok("OK 3\n");
    world.cli(&["get", "in"]).ok("from\nthe pipe\n");
    world.cli(&["put", "negative", "-5"]).ok("OK 4\n");

    // A pipe copies a value exactly.
    let value = world.cli(&["get", "-n", "in"]).ok("from\nthe pipe").out;
    world
        .run(command().args(["put", "copy", "-"]), &value)
        .ok("OK 5\n");
    world.cli(&["get", "copy"]).ok("from\nthe pipe\n");

    let absent = world.cli(&["put", "x", "@/nowhere/at/all"]);
    absent
        .exits(2)
        .says_first("error: cannot open /nowhere/at/all: ");
}

#[test]
fn a_failed_condition_exits_with_4() {
    let world = World::new(1);
    world.cli(&["put", "a", "1", "--if-absent"]).ok("OK 2\n");
    for (arguments, why) in [
        (
            &["--if-absent"][..],
            "key \"a\" already exists (revision 2)",
        ),
        (&["--if-rev", "9"], "key \"a\" is at revision 2, not 9"),
        (
            &["--if-value", "x"],
            "key \"a\" has another value (revision 2)",
        ),
        (
            &["--if-value", "x", "--if-rev", "2"],
            "key \"a\" has another value (revision 2)",
        ),
    ] {
        let ran = world.cli(&[&["put", "a", "2"], arguments].concat());
        ran.fails(4);
        assert_eq!(
            ran.err,
            format!("error: the condition does not hold: {why}\n")
        );
    }
    let absent = world.cli(&["put", "none", "2", "--if-rev", "3"]);
    assert_eq!(
        absent.err,
        "error: the condition does not hold: there is no key \"none\"\n"
    );
    world
        .cli(&["put", "a", "2", "--if-rev", "2", "--if-value", "1"])
        .ok("OK 3\n");
    world.cli(&["cas", "a", "2", "3"]).ok("OK 4\n");
    let stands = world.cli(&["cas", "a", "2", "4"]);
    assert_eq!((stands.status, stands.out.as_str()), (4, "3\n"));
    world.cli(&["cas", "b", "2", "4"]).fails(4);

    let stands = world.cli(&["-o", "json", "cas", "a", "2", "4"]);
    let error = &stands.json()[0]["error"];
    assert_eq!(
        (&error["code"], &error["maybe_applied"]),
        (&json!("condition_failed"), &json!(false))
    );
    assert_eq!(error["current"]["value"], json!("3"));
    let delete = world.cli(&["delete", "a", "--if-rev", "2"]);
    delete.exits(4).says("is at revision 4, not 2");
}

#[test]
fn range_and_delete() {
    let world = World::new(1);
    for key in ["a", "b/1", "b/2", "c"] {
        world.cli(&["put", key, &format!("v{key}")]);
    }
    world
        .cli(&["range"])
        .ok("a\tva\nb/1\tvb/1\nb/2\tvb/2\nc\tvc\n");
    world
        .cli(&["range", "b/1", "c"])
        .ok("b/1\tvb/1\nb/2\tvb/2\n");
    world
        .cli(&["range", "--from", "b/2"])
        .ok("b/2\tvb/2\nc\tvc\n");
    world
        .cli(&["range", "--prefix", "b/", "--keys-only", "--reverse"])
        .ok("b/2\nb/1\n");
    world.cli(&["range", "--limit", "1"]).ok("a\tva\n");
    world.cli(&["range", "--count"]).ok("4\n");
    world.cli(&["range", "--prefix", "zzz"]).ok("");
    let listed = world
        .cli(&["-o", "json", "range", "--limit", "1", "--keys-only"])
        .json();
    assert_eq!(
        (
            &listed[0]["count"],
            &listed[0]["more"],
            &listed[0]["revision"]
        ),
        (&json!(4), &json!(true), &json!(5))
    );
    assert_eq!(listed[0]["kvs"][0]["key"], json!("a"));
    assert!(listed[0]["kvs"][0].get("value").is_none());
    let counted = world.cli(&["-o", "json", "range", "--count"]).json();
    assert_eq!(
        counted,
        [json!({"kvs": [], "count": 4, "more": false, "revision": 5})]
    );

    world.cli(&["delete", "nothing"]).ok("0\n");
    world.cli(&["delete", "a", "--prev"]).ok("1\na\tva\n");
    let deleted = world.cli(&["-o", "json", "delete", "b/", "--prefix"]);
    assert_eq!(deleted.json(), [json!({"deleted": 2, "revision": 7})]);

    let all = world.cli(&["delete", "--prefix", ""]);
    all.fails(2).says("hint: ").says("--all");
    assert_eq!(world.cli(&["delete", "c", "--all"]).status, 2);
    world.cli(&["get", "c"]).ok("vc\n");
    world.cli(&["delete", "--prefix", "", "--all"]).ok("1\n");
    world.cli(&["put", "d", "1"]);
    world.cli(&["delete", "--all"]).ok("1\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn delete_has_no_limit() {
    let world = World::new(1);
    let _guard = world.runtime.enter();
    let client = world.client();
    let put = |number: usize| Step::Put(Put::new(format!("p/{number}"), ""));
    let puts: Vec<Step> = (0..=DELETED_MAX).map(put).collect();
    let groups = puts.chunks(STEPS_MAX).map(|steps| {
        Step::Transaction(Transaction {
            then: steps.to_vec(),
            ..Transaction::default()
        })
    });
    for groups in groups.collect::<Vec<_>>().chunks(30) {
        let transaction = Transaction {
            then: groups.to_vec(),
            ..Transaction::default()
        };
        let written = write(&client, Operation::Transaction(transaction));
        world.runtime.block_on(written).unwrap();
    }
    let txn = r#"{"then": [{"delete": "p/", "prefix": true}]}"#;
    let refused = world.run(command().arg("txn"), txn);
    refused.exits(9).says("at most 100,000 keys");
    let deleted = world.cli(&["delete", "--prefix", "p/"]);
    deleted.exits(0).says("too large for the history");
    assert_eq!(deleted.out, "100001\n");
    world.cli(&["range", "--count"]).ok("0\n");
}

#[test]
fn a_failed_write_to_standard_output_is_an_error() {
    let world = World::new(1);
    world.cli(&["put", "a", "1"]).ok("OK 2\n");
    let full = std::fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let output = world.command(&["get", "a"]).stdout(full).output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        message.starts_with("error: cannot write the output: ") && message.lines().count() == 1,
        "{message}"
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_list_can_be_larger_than_one_reply() {
    let world = World::new(1);
    let value = "x".repeat(300_000);
    let lines: String = (0..9)
        .map(|number| format!("put k{number} {value}\n"))
        .collect();
    assert_eq!(world.shell(&[], &lines).status, 0);
    let keys = |ran: Ran| -> String {
        ran.out
            .lines()
            .map(|line| {
                line.split('\t')
                    .next()
                    .unwrap()
                    .trim_start_matches('k')
                    .to_owned()
            })
            .collect()
    };
    assert_eq!(keys(world.cli(&["range"])), "012345678");
    assert_eq!(
        keys(world.cli(&["range", "--prefix", "k", "--reverse"])),
        "876543210"
    );
    assert_eq!(keys(world.cli(&["range", "--limit", "7"])), "0123456");
    let all = world.cli(&["-o", "json", "range"]).json();
    assert_eq!(
        (all[0]["kvs"].as_array().unwrap().len(), &all[0]["more"]),
        (9, &json!(false))
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_closed_pipe_is_no_error() {
    let world = World::new(1);
    let value = "x".repeat(500_000);
    let lines: String = (0..6)
        .map(|number| format!("put k{number} {value}\n"))
        .collect();
    world.shell(&[], &lines);
    let mut child = world
        .command(&["range"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut first = [0; 10];
    child.stdout.take().unwrap().read_exact(&mut first).unwrap();
    let ended = child.wait_with_output().unwrap();
    assert_eq!(
        (
            ended.status.code(),
            String::from_utf8(ended.stderr).unwrap().as_str()
        ),
        (Some(0), "")
    );
}

/// Known fault F-C2.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_unknown_outcome_exits_with_7_and_not_applied_with_6() {
    let world = World::new(3);
    world.cluster.fault([Fault::NoAnswer]);
    let unknown = world.cli(&["--timeout", SHORT_TIMEOUT, "put", "a", "1"]);
    unknown
        .fails(7)
        .says("outcome unknown, it may have been applied")
        .says("\nhint: ");
    world.cluster.fault([Fault::NoAnswer]);
    let unknown = world.cli(&["--timeout", SHORT_TIMEOUT, "-o", "json", "put", "a", "2"]);
    assert_eq!(unknown.json()[0]["error"]["maybe_applied"], json!(true));
    assert_eq!(unknown.json()[0]["error"]["code"], json!("unknown"));

    world.cluster.lead(None);
    let sure = world.cli(&["--timeout", SHORT_TIMEOUT, "put", "a", "3"]);
    sure.exits(6);
    for endpoint in world.cluster.endpoints() {
        sure.says(&format!("{endpoint}: knows no leader"));
    }
    world.cli(&["get", "a", "--stale"]).ok("2\n");
}

#[test]
fn a_too_large_key_exits_with_9() {
    let world = World::new(1);
    let long = "k".repeat(4097);
    let refused = world.cli(&["put", &long, "v"]);
    refused.exits(9).says("4097 bytes");
    assert_eq!(world.cli(&["get", &long]).status, 9);
}

#[test]
fn a_write_survives_broken_connections() {
    let world = World::new(3);
    world.cluster.fault([
        Fault::LoseResponse,
        Fault::AppliedButUnknown,
        Fault::LostAndUnknown,
    ]);
    world.cli(&["put", "a", "1"]).ok("OK 2\n");
}

#[test]
fn the_shell_continues_after_an_error() {
    let world = World::new(1);
    let input = "\
# a comment

put a 'one two'
get a
get missing
put
nonsense
put a > b
cas a wrong x
put a -
get a
";
    // The exit status is that of the first command that failed: there is no key `missing`.
    let text = world.shell(&[], input);
    assert_eq!(
        (text.status, text.out.as_str()),
        (3, "OK 2\none two\none two\none two\n")
    );
    text.says_first("error: line 5: ");
    assert_eq!(
        text.err
            .lines()
            .filter(|line| line.starts_with("error: "))
            .count(),
        6,
        "{}",
        text.err
    );

    world.cluster.fault([Fault::NoAnswer]);
    let json = world.shell(
        &["-o", "json", "--timeout", SHORT_TIMEOUT],
        "put a 1\nput a 2\nfrobnicate\nget none\nhelp\nexit\nput a 3\n",
    );
    let lines: Vec<_> = json
        .out
        .lines()
        .take(4)
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap())
        .collect();
    json.exits(7);
    assert_eq!(lines[0]["error"]["code"], json!("unknown"));
    assert_eq!(lines[0]["error"]["maybe_applied"], json!(true));
    assert_eq!(lines[1]["revision"], json!(4));
    assert_eq!(lines[2]["error"]["code"], json!("usage"));
    assert_eq!(lines[3]["found"], json!(false));
    world.cli(&["get", "a"]).ok("2\n");
}

#[test]
fn the_shell_keeps_its_exit_status_if_nobody_reads_the_output() {
    let world = World::new(1);
    let mut shell = command()
        .args(["--endpoints", &world.endpoints(), "shell"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    drop(shell.stdout.take());
    let mut stdin = shell.stdin.take().unwrap();
    stdin.write_all(b"get nothing\nstatus\n").unwrap();
    drop(stdin);
    assert_eq!(shell.wait().unwrap().code(), Some(3));
}

#[test]
fn the_shell_uses_one_connection_and_one_session() {
    let world = World::new(1);
    let mut child = world
        .command(&["shell"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    for number in 1..=20 {
        writeln!(input, "put k {number}").unwrap();
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert_eq!(line, format!("OK {}\n", number + 1));
        assert_eq!(
            world
                .cluster
                .store(raft_node_machine::Sessions::session_count),
            1
        );
    }
    drop(input);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(world.cluster.connections(), 1);
}
