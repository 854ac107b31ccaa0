//! Key-value commands and the shell, against a fake cluster: text and JSON output, exit statuses.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use raft_kv::client::raw::write;
use raft_kv::fake::Fault;
use raft_kv_api::{DELETED_MAX, Operation, Put, STEPS_MAX, Step, Transaction};
use serde_json::json;
use xtask_process::hermetic_command;

use crate::common::{
    CliOutput, SHORT_TIMEOUT, TestEnv, cli_command, run_with_input, run_without_cluster,
};

#[test]
fn snapshot_restore_points_to_raft_kv_restore() {
    let result = run_without_cluster(&["snapshot", "restore", "a.snap", "--data-dir", "d"]);
    result
        .assert_exit_code(2)
        .assert_stderr_has("`raft-kv restore`");
}

#[test]
fn put_and_get_print_values_and_revisions_as_text_and_json() {
    let env = TestEnv::new(3);
    env.run_cli(&["put", "a", "1"]).assert_prints("OK 2\n");
    env.run_cli(&["put", "a", "2", "--prev"])
        .assert_prints("OK 3\n1\n");
    env.run_cli(&["get", "a"]).assert_prints("2\n");
    env.run_cli(&["get", "a", "--stale"]).assert_prints("2\n");
    let missing = env.run_cli(&["get", "b"]);
    missing.assert_fails_with(3);
    assert_eq!(missing.stderr, "error: there is no key \"b\"\n");

    let found = env.run_cli(&["-o", "json", "get", "a"]);
    assert_eq!(
        found.json_lines(),
        [json!({
            "found": true, "key": "a", "value": "2", "create_revision": 2, "mod_revision": 3, "version": 2,
            "lease": null, "revision": 3
        })]
    );
    let missing = env.run_cli(&["-o", "json", "get", "b"]);
    assert_eq!(
        (missing.status, missing.json_lines()),
        (3, vec![json!({"found": false, "key": "b", "revision": 3})])
    );
    let put = env.run_cli(&["-o", "json", "put", "a", "3", "--prev"]);
    assert_eq!(put.json_lines()[0]["revision"], json!(4));
    assert_eq!(put.json_lines()[0]["previous"]["value"], json!("2"));
    assert_eq!(
        env.cluster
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
fn control_characters_are_escaped_on_a_terminal_but_not_in_a_pipe() {
    let env = TestEnv::new(1);
    let key = "job/\x1b[2J\n";
    let value = "\x1b]0;a\x07\tb\nc\u{9b}m";
    env.run_cli(&["put", key, value]).assert_prints("OK 2\n");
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
    let script =
        script.map(|arguments| format!("{} {arguments}", crate::common::quoted_binary_path()));
    let run = |wrapper: &[&str]| {
        let mut command = hermetic_command("env");
        let script = script.join(" 2>&1; ");
        env.run_with_input(
            command
                .args(wrapper)
                .arg(script)
                .env("KEY", key)
                .env("VALUE", value),
            "",
        )
    };
    let piped = run(&["sh", "-c"]);
    // In a list of keys, each line is one key.
    let escaped_key = r"job/\x1b[2J\x0a";
    let exact =
        format!("{escaped_key}\n{key}\t{value}\n{value}\n2\t{value}\n2\tput\t{key}\t{value}\n");
    assert!(piped.stdout.starts_with(&exact), "{piped:?}");

    let shown = run(&["script", "--quiet", "/dev/null", "--command"]).stdout;
    let is_harmless = |c: char| !c.is_control() || "\r\n\t".contains(c);
    assert!(shown.chars().all(is_harmless), "{shown:?}");
    let key = escaped_key;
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
    let env = TestEnv::new(1);
    let value = "x".repeat(600_000);
    for key in ["p/1", "p/2"] {
        assert_eq!(
            env.run_with_input(cli_command().args(["put", key, "-"]), &value)
                .status,
            0
        );
    }
    let delete = ["delete", "--prefix", "p/", "--prev"];
    let txn = r#"{"then": [{"put": "p/3", "value": ""}, {"delete": "p/", "prefix": true, "prev": true}]}"#;
    for result in [
        env.run_cli(&delete),
        env.run_cli(&[&["-o", "json"], &delete[..]].concat()),
        env.run_with_input(cli_command().arg("txn"), txn),
        env.run_with_input(
            cli_command().arg("txn"),
            r#"{"then": [{"get": "p/", "prefix": true}]}"#,
        ),
    ] {
        result
            .assert_exit_code(9)
            .assert_stderr_has("nothing was changed");
        assert!(!result.stdout.contains("xxx"), "a part was printed");
    }
    env.run_cli(&["range", "--prefix", "p/", "--count"])
        .assert_prints("2\n");
    env.run_cli(&["delete", "--prefix", "p/"])
        .assert_prints("2\n");
}

#[test]
fn empty_environment_variables_count_as_unset() {
    // A real cluster may run at the default endpoints, so the command may succeed or fail.
    let result = run_with_input(
        cli_command()
            .args(["--timeout", "100ms", "leader"])
            .env("RAFT_ENDPOINTS", ""),
        "",
    );
    // 2 is the exit status of a usage error, and 101 that of a panic.
    assert!(![2, 101].contains(&result.status), "{}", result.stderr);
    let env = TestEnv::new(1);
    let result = env.run_with_input(cli_command().args(["get", "a"]).env("RAFT_TIMEOUT", ""), "");
    result.assert_exit_code(3);
    let result = env.run_with_input(
        cli_command().args(["get", "a"]).env("RAFT_TIMEOUT", "5"),
        "",
    );
    result.assert_exit_code(2).assert_stderr_has("RAFT_TIMEOUT");
}

#[test]
fn set_list_del_and_rm_work_as_aliases() {
    let env = TestEnv::new(1);
    env.run_cli(&["set", "app/a", "1"]).assert_prints("OK 2\n");
    let lines = "set app/b 2\nset z 3\nlist app/\nls\n";
    let listed = "app/a\napp/b\napp/a\napp/b\nz\n";
    env.run_shell(&[], lines)
        .assert_prints(&format!("OK 3\nOK 4\n{listed}"));
    env.run_cli(&["ls", "app/"]).assert_prints("app/a\napp/b\n");
    env.run_cli(&["list"]).assert_prints("app/a\napp/b\nz\n");
    env.run_cli(&["del", "app/a"]).assert_prints("1\n");
    env.run_cli(&["rm", "app/b"]).assert_prints("1\n");
    env.run_cli(&["ls"]).assert_prints("z\n");
}

/// Returns the lease id in the output `... lease N`.
fn parse_lease_id(line: &str) -> String {
    let (_, lease) = line.trim_end().split_once(" lease ").unwrap();
    lease.to_owned()
}

#[test]
fn put_with_ttl_creates_a_lease() {
    let env = TestEnv::new(1);
    let put = env.run_cli(&["put", "a", "1", "--ttl", "30s"]);
    assert!(put.stdout.starts_with("OK 2 lease "), "{put:?}");
    let lease = parse_lease_id(&put.stdout);
    let shown = env.run_cli(&["lease", "show", &lease]).stdout;
    assert!(shown.contains("ttl\t30s\n"), "{shown}");
    assert!(shown.contains("key\ta\n"), "{shown}");

    let put = env.run_cli(&["-o", "json", "put", "b", "1", "--ttl", "50s"]);
    let reply = &put.json_lines()[0];
    assert_eq!(reply["ttl_ms"], json!(50_000));
    env.run_cli(&["lease", "revoke", reply["lease"].as_str().unwrap()])
        .assert_prints("1\n");
    assert_eq!(env.run_cli(&["get", "b"]).status, 3, "it was not bound");
}

#[test]
fn a_failed_put_with_ttl_leaves_no_lease() {
    let env = TestEnv::new(1);
    env.run_cli(&["put", "a", "1"]).assert_prints("OK 2\n");
    let rejected = env.run_cli(&["put", "a", "2", "--ttl", "1h", "--if-absent"]);
    rejected.assert_exit_code(4);
    let large = "x".repeat(5000);
    env.run_cli(&["put", &large, "2", "--ttl", "1h"])
        .assert_exit_code(9);
    env.run_cli(&["lease", "list"]).assert_prints("");
}

/// If the put was applied, the key must stay until its TTL expires.
#[test]
fn a_put_with_an_unknown_outcome_keeps_its_lease() {
    let env = TestEnv::new(1);
    // The first write is the grant.
    env.cluster
        .inject_faults([Fault::Nothing, Fault::NoResponse]);
    let put = env.run_cli(&["--timeout", SHORT_TIMEOUT, "put", "a", "1", "--ttl", "1h"]);
    put.assert_exit_code(7);
    env.run_cli(&["get", "a"]).assert_prints("1\n");
    let leases = env.run_cli(&["lease", "list"]).stdout;
    assert_eq!(leases.lines().count(), 1, "{leases}");
}

#[test]
fn txn_with_ttl_attaches_its_puts_to_a_new_lease() {
    let env = TestEnv::new(1);
    let txn = |arguments: &[&str], txn_json: &str| {
        env.run_with_input(cli_command().arg("txn").args(arguments), txn_json)
    };
    let txn_json = r#"{"if": [{"key": "a", "exists": false}], "then": [{"put": "a", "value": "1"}, {"put": "b", "value": "1"}]}"#;
    let done = txn(&["--ttl", "30s"], txn_json);
    assert!(done.stdout.starts_with("then 2 lease "), "{done:?}");
    let lease = parse_lease_id(done.stdout.lines().next().unwrap());
    // The other branch puts nothing.
    txn(&["--ttl", "30s"], txn_json).assert_prints("else 2\n");
    env.run_cli(&["lease", "list"])
        .assert_prints(&format!("{lease}\t30s\n"));
    env.run_cli(&["lease", "revoke", &lease])
        .assert_prints("2\n");
    let without_puts = txn(&["--ttl", "30s"], r#"{"then": [{"get": "a"}]}"#);
    without_puts.assert_exit_code(2);
}

#[test]
fn put_reads_its_value_from_a_file_or_stdin() {
    let env = TestEnv::new(1);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("value");
    std::fs::write(&file, [0xff, 0, b'\n', 0xfe]).unwrap();
    env.run_cli(&["put", "file", "--file", file.to_str().unwrap()])
        .assert_prints("OK 2\n");
    assert_eq!(
        env.run_cli(&["get", "file"]).stdout_bytes,
        [0xff, 0, b'\n', 0xfe, b'\n']
    );
    assert_eq!(
        env.run_cli(&["-o", "json", "get", "file"]).json_lines()[0]["value"],
        json!({"base64": "/wAK/g=="})
    );

    env.run_with_input(cli_command().args(["put", "in", "-"]), "from\nthe pipe")
        .assert_prints("OK 3\n");
    env.run_cli(&["get", "in"])
        .assert_prints("from\nthe pipe\n");
    env.run_cli(&["put", "negative", "-5"])
        .assert_prints("OK 4\n");

    // A pipe copies a value exactly.
    let value = env
        .run_cli(&["get", "-n", "in"])
        .assert_prints("from\nthe pipe")
        .stdout;
    env.run_with_input(cli_command().args(["put", "copy", "-"]), &value)
        .assert_prints("OK 5\n");
    env.run_cli(&["get", "copy"])
        .assert_prints("from\nthe pipe\n");

    let absent = env.run_cli(&["put", "x", "--file", "/nowhere/at/all"]);
    absent
        .assert_exit_code(2)
        .assert_stderr_starts_with("error: cannot open /nowhere/at/all: ");
}

#[test]
fn an_empty_standard_input_replaces_no_value_by_accident() {
    let env = TestEnv::new(1);
    env.run_cli(&["put", "a", "1"]).assert_prints("OK 2\n");
    let without_input = |arguments: &[&str]| env.run_with_input(cli_command().args(arguments), "");

    for arguments in [&["put", "a", "-"][..], &["cas", "a", "1", "-"]] {
        without_input(arguments)
            .assert_exit_code(2)
            .assert_stderr_starts_with("error: the value - means standard input, which is empty");
        env.run_cli(&["get", "-n", "a"]).assert_prints("1");
    }

    // Both options that the hint names work.
    for (option, stored) in [("--literal", "-"), ("--file", "")] {
        without_input(&["put", "a", "-", option]).assert_exit_code(0);
        env.run_cli(&["get", "-n", "a"]).assert_prints(stored);
    }
}

#[test]
fn a_failed_condition_exits_with_4() {
    let env = TestEnv::new(1);
    env.run_cli(&["put", "a", "1", "--if-absent"])
        .assert_prints("OK 2\n");
    for (arguments, reason) in [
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
        let result = env.run_cli(&[&["put", "a", "2"], arguments].concat());
        result.assert_fails_with(4);
        assert_eq!(
            result.stderr,
            format!("error: the condition does not hold: {reason}\n")
        );
    }
    let absent = env.run_cli(&["put", "none", "2", "--if-rev", "3"]);
    assert_eq!(
        absent.stderr,
        "error: the condition does not hold: there is no key \"none\"\n"
    );
    env.run_cli(&["put", "a", "2", "--if-rev", "2", "--if-value", "1"])
        .assert_prints("OK 3\n");
    env.run_cli(&["cas", "a", "2", "3"]).assert_prints("OK 4\n");
    env.run_cli(&["cas", "a", "2", "4"]).assert_fails_with(4);
    env.run_cli(&["cas", "b", "2", "4"]).assert_fails_with(4);

    let failed_cas = env.run_cli(&["-o", "json", "cas", "a", "2", "4"]);
    let error = &failed_cas.json_lines()[0]["error"];
    assert_eq!(
        (&error["code"], &error["maybe_applied"]),
        (&json!("condition_failed"), &json!(false))
    );
    assert_eq!(error["current"]["mod_revision"], json!(4));
    let delete = env.run_cli(&["delete", "a", "--if-rev", "2"]);
    delete
        .assert_exit_code(4)
        .assert_stderr_has("is at revision 4, not 2");
}

#[test]
fn range_and_delete_select_keys_by_bounds_and_prefix() {
    let env = TestEnv::new(1);
    for key in ["a", "b/1", "b/2", "c"] {
        env.run_cli(&["put", key, &format!("v{key}")]);
    }
    env.run_cli(&["range"])
        .assert_prints("a\tva\nb/1\tvb/1\nb/2\tvb/2\nc\tvc\n");
    env.run_cli(&["range", "b/1", "c"])
        .assert_prints("b/1\tvb/1\nb/2\tvb/2\n");
    env.run_cli(&["range", "--from", "b/2"])
        .assert_prints("b/2\tvb/2\nc\tvc\n");
    env.run_cli(&["range", "--prefix", "b/", "--keys-only", "--reverse"])
        .assert_prints("b/2\nb/1\n");
    env.run_cli(&["range", "--limit", "1"])
        .assert_prints("a\tva\n");
    env.run_cli(&["range", "--count"]).assert_prints("4\n");
    env.run_cli(&["range", "--prefix", "zzz"]).assert_prints("");
    let listed = env
        .run_cli(&["-o", "json", "range", "--limit", "1", "--keys-only"])
        .json_lines();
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
    let counted = env
        .run_cli(&["-o", "json", "range", "--count"])
        .json_lines();
    assert_eq!(
        counted,
        [json!({"kvs": [], "count": 4, "more": false, "revision": 5})]
    );

    env.run_cli(&["delete", "nothing"]).assert_prints("0\n");
    env.run_cli(&["delete", "a", "--prev"])
        .assert_prints("1\na\tva\n");
    let deleted = env.run_cli(&["-o", "json", "delete", "b/", "--prefix"]);
    assert_eq!(deleted.json_lines(), [json!({"deleted": 2, "revision": 7})]);

    let all = env.run_cli(&["delete", "--prefix", ""]);
    all.assert_fails_with(2)
        .assert_stderr_has("hint: ")
        .assert_stderr_has("--all");
    assert_eq!(env.run_cli(&["delete", "c", "--all"]).status, 2);
    env.run_cli(&["get", "c"]).assert_prints("vc\n");
    env.run_cli(&["delete", "--prefix", "", "--all"])
        .assert_prints("1\n");
    env.run_cli(&["put", "d", "1"]);
    env.run_cli(&["delete", "--all"]).assert_prints("1\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn delete_splits_a_huge_deletion_only_with_consent() {
    let env = TestEnv::new(1);
    let _guard = env.runtime.enter();
    let client = env.client();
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
        env.runtime.block_on(written).unwrap();
    }
    let txn = r#"{"then": [{"delete": "p/", "prefix": true}]}"#;
    let rejected = env.run_with_input(cli_command().arg("txn"), txn);
    rejected
        .assert_exit_code(9)
        .assert_stderr_has("nothing was deleted");
    for options in [&[][..], &["--yes", "--prev"]] {
        env.run_cli(&[&["delete", "--prefix", "p/"], options].concat())
            .assert_exit_code(9)
            .assert_stderr_has("nothing was deleted");
    }

    env.run_cli(&["put", "q", "stays"]).assert_exit_code(0);
    let deleted = env.run_cli(&["delete", "--prefix", "p/", "--yes"]);
    deleted
        .assert_exit_code(0)
        .assert_stderr_has("too large for the history")
        .assert_stderr_has("in several steps");
    assert_eq!(deleted.stdout, format!("{}\n", DELETED_MAX + 1));
    env.run_cli(&["range", "--count"]).assert_prints("1\n");
}

#[test]
fn a_failed_write_to_standard_output_is_an_error() {
    let env = TestEnv::new(1);
    env.run_cli(&["put", "a", "1"]).assert_prints("OK 2\n");
    let full = std::fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let output = env
        .cli_command(&["get", "a"])
        .stdout(full)
        .output()
        .unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        message.starts_with("error: cannot write the output: ") && message.lines().count() == 1,
        "{message}"
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn range_pages_through_results_larger_than_one_reply() {
    let env = TestEnv::new(1);
    let value = "x".repeat(300_000);
    let lines: String = (0..9)
        .map(|number| format!("put k{number} {value}\n"))
        .collect();
    assert_eq!(env.run_shell(&[], &lines).status, 0);
    let keys = |result: CliOutput| -> String {
        result
            .stdout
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
    assert_eq!(keys(env.run_cli(&["range"])), "012345678");
    assert_eq!(
        keys(env.run_cli(&["range", "--prefix", "k", "--reverse"])),
        "876543210"
    );
    assert_eq!(keys(env.run_cli(&["range", "--limit", "7"])), "0123456");
    let all = env.run_cli(&["-o", "json", "range"]).json_lines();
    assert_eq!(
        (all[0]["kvs"].as_array().unwrap().len(), &all[0]["more"]),
        (9, &json!(false))
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn range_exits_with_0_if_its_output_pipe_is_closed() {
    let env = TestEnv::new(1);
    let value = "x".repeat(500_000);
    let lines: String = (0..6)
        .map(|number| format!("put k{number} {value}\n"))
        .collect();
    env.run_shell(&[], &lines);
    let mut child = env
        .cli_command(&["range"])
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

/// A timeout is no definite failure, because the write may still be applied.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_unknown_outcome_exits_with_7_and_not_applied_with_6() {
    let env = TestEnv::new(3);
    env.cluster.inject_faults([Fault::NoResponse]);
    let unknown = env.run_cli(&["--timeout", SHORT_TIMEOUT, "put", "a", "1"]);
    unknown
        .assert_fails_with(7)
        .assert_stderr_has("outcome unknown, it may have been applied")
        .assert_stderr_has("\nhint: ");
    env.cluster.inject_faults([Fault::NoResponse]);
    let unknown = env.run_cli(&["--timeout", SHORT_TIMEOUT, "-o", "json", "put", "a", "2"]);
    assert_eq!(
        unknown.json_lines()[0]["error"]["maybe_applied"],
        json!(true)
    );
    assert_eq!(unknown.json_lines()[0]["error"]["code"], json!("unknown"));

    env.cluster.set_leader(None);
    let not_applied = env.run_cli(&["--timeout", SHORT_TIMEOUT, "put", "a", "3"]);
    not_applied.assert_exit_code(6);
    for endpoint in env.cluster.endpoints() {
        not_applied.assert_stderr_has(&format!("{endpoint}: knows no leader"));
    }
    env.run_cli(&["get", "a", "--stale"]).assert_prints("2\n");
}

#[test]
fn a_too_large_key_exits_with_9() {
    let env = TestEnv::new(1);
    let long = "k".repeat(4097);
    let rejected = env.run_cli(&["put", &long, "v"]);
    rejected.assert_exit_code(9).assert_stderr_has("4097 bytes");
    assert_eq!(env.run_cli(&["get", &long]).status, 9);
}

#[test]
fn a_write_survives_broken_connections() {
    let env = TestEnv::new(3);
    env.cluster.inject_faults([
        Fault::LoseResponse,
        Fault::AppliedButUnknown,
        Fault::LostAndUnknown,
    ]);
    env.run_cli(&["put", "a", "1"]).assert_prints("OK 2\n");
}

#[test]
fn the_shell_continues_after_an_error() {
    let env = TestEnv::new(1);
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
    let text = env.run_shell(&[], input);
    assert_eq!(
        (text.status, text.stdout.as_str()),
        (3, "OK 2\none two\none two\n")
    );
    text.assert_stderr_starts_with("error: line 5: ");
    assert_eq!(
        text.stderr
            .lines()
            .filter(|line| line.starts_with("error: "))
            .count(),
        6,
        "{}",
        text.stderr
    );

    env.cluster.inject_faults([Fault::NoResponse]);
    let json = env.run_shell(
        &["-o", "json", "--timeout", SHORT_TIMEOUT],
        "put a 1\nput a 2\nfrobnicate\nget none\nhelp\nexit\nput a 3\n",
    );
    let lines: Vec<_> = json
        .stdout
        .lines()
        .take(4)
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap())
        .collect();
    json.assert_exit_code(7);
    assert_eq!(lines[0]["error"]["code"], json!("unknown"));
    assert_eq!(lines[0]["error"]["maybe_applied"], json!(true));
    assert_eq!(lines[1]["revision"], json!(4));
    assert_eq!(lines[2]["error"]["code"], json!("usage"));
    assert_eq!(lines[3]["found"], json!(false));
    env.run_cli(&["get", "a"]).assert_prints("2\n");
}

#[test]
fn the_shell_keeps_its_exit_status_if_stdout_is_closed() {
    let env = TestEnv::new(1);
    let mut shell = cli_command()
        .args(["--endpoints", &env.endpoints(), "shell"])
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
    let env = TestEnv::new(1);
    let mut child = env
        .cli_command(&["shell"])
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
            env.cluster
                .store(raft_node_machine::Sessions::session_count),
            1
        );
    }
    drop(input);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert_eq!(env.cluster.connections(), 1);
}
