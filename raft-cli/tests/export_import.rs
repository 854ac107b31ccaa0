//! `export` and `import` against fake clusters.

use raft_kv_client::api::IntoValue;
use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use bytes::Bytes;
use raft_kv::fake::Fault;
use raft_kv_api::{KEY_BYTES_MAX, KeyRange, VALUE_BYTES_MAX};
use serde_json::json;

use crate::common::{CliOutput, TestEnv, cli_command, run_without_cluster};

/// The timeout for commands with much data, which are slow on a busy machine.
const LONG_TIMEOUT_OPTION: &str = "--timeout=30s";

fn import(env: &TestEnv, options: &[&str], input: &str) -> CliOutput {
    env.run_with_input(
        cli_command()
            .args([LONG_TIMEOUT_OPTION, "import"])
            .args(options),
        input,
    )
}

/// Formats each key and value as a JSON line of an export.
fn export_lines(pairs: &[(&str, &str)]) -> String {
    let line = |(key, value): &(&str, &str)| format!("{}\n", json!({"key": key, "value": value}));
    pairs.iter().map(line).collect()
}

/// Returns export lines for the keys `0000`, `0001` and so on.
fn numbered_lines(count: u32, value: &str) -> String {
    let line = |number| export_lines(&[(&format!("{number:04}"), value)]);
    (0..count).map(line).collect()
}

fn put(env: &TestEnv, key: impl AsRef<[u8]>, value: impl IntoValue) {
    let client = env.client();
    let put = async { client.put(key, value.into_value()).await };
    env.runtime.block_on(put).unwrap();
}

fn get_value(env: &TestEnv, key: &Bytes) -> Bytes {
    let client = env.client();
    let listed = async { client.range(KeyRange::Key(key.clone())).await };
    env.runtime.block_on(listed).unwrap().kvs.remove(0).value
}

#[test]
fn an_export_has_the_keys_of_a_prefix_at_a_revision() {
    let env = TestEnv::new(1);
    put(&env, "app/a", "1");
    put(&env, "billing", "secret");
    put(&env, "app/a", "2");

    let expected = |revision: u64, value: &str| {
        format!(
            "{{\"format\":\"raft-kv-export\",\"version\":1,\"revision\":{revision},\"prefix\":\"app/\"}}\n\
             {{\"key\":\"app/a\",\"value\":\"{value}\"}}\n\
             {{\"end\":true,\"count\":1}}\n"
        )
    };
    let export =
        |options: &[&str]| env.run_cli(&[&["export", "--prefix", "app/"], options].concat());
    export(&[]).assert_prints(&expected(4, "2"));
    export(&["--rev", "3"]).assert_prints(&expected(3, "1"));

    env.run_cli(&["compact", "4"]).assert_exit_code(0);
    export(&["--rev", "3"]).assert_fails_with(8);
    export(&[]).assert_prints(&expected(4, "2"));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn binary_and_maximum_size_keys_and_values_survive_export_and_import() {
    let source = TestEnv::new(1);
    let pairs: [(Bytes, Bytes); 4] = [
        ("empty".into(), "".into()),
        ("line\nbreak ü".into(), "{\"a\":\t1}\r\n\u{9b}".into()),
        (vec![0xff, 0].into(), (0..=255).collect()),
        (
            vec![0xff; KEY_BYTES_MAX].into(),
            vec![b'v'; VALUE_BYTES_MAX].into(),
        ),
    ];
    for (key, value) in pairs.clone() {
        put(&source, key, value);
    }

    let target = TestEnv::new(1);
    let export = source.run_cli(&[LONG_TIMEOUT_OPTION, "export"]);
    import(&target, &[], &export.assert_exit_code(0).stdout).assert_prints("4 keys created\n");
    for (key, expected) in &pairs {
        assert!(get_value(&target, key) == expected, "{key:?}");
    }
}

/// Exports keys that need several replies. Calls `meanwhile` before the export requests the last
/// reply.
fn export_with_pause(env: &TestEnv, meanwhile: impl FnOnce()) -> (Option<i32>, String) {
    for key in ["a", "b", "c"] {
        put(env, key, vec![b'v'; 600 << 10]);
    }
    put(env, "z", "old");

    let mut export = env
        .cli_command(&[LONG_TIMEOUT_OPTION, "export"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(export.stdout.take().unwrap());

    // The export blocks, because the first value is larger than the pipe's buffer.
    let mut text = String::new();
    output.read_line(&mut text).unwrap();
    meanwhile();

    output.read_to_string(&mut text).unwrap();
    (export.wait().unwrap().code(), text)
}

#[test]
fn an_export_does_not_see_writes_after_its_start() {
    let env = TestEnv::new(1);
    let (status, text) = export_with_pause(&env, || {
        put(&env, "y", "new");
        put(&env, "z", "new");
    });

    assert_eq!(status, Some(0));
    assert!(text.ends_with("{\"key\":\"z\",\"value\":\"old\"}\n{\"end\":true,\"count\":4}\n"));
}

#[test]
fn an_export_that_fails_midway_cannot_be_imported() {
    let env = TestEnv::new(1);
    let (status, text) = export_with_pause(&env, || {
        put(&env, "z", "new");
        env.run_cli(&["compact", "6"]).assert_exit_code(0);
    });
    assert_eq!(status, Some(8));

    let target = TestEnv::new(1);
    import(&target, &[], &text)
        .assert_fails_with(2)
        .assert_stderr_has("is truncated");
    target.run_cli(&["ls"]).assert_prints("");
}

#[test]
fn the_json_of_range_and_get_can_be_imported() {
    let source = TestEnv::new(1);
    for key in ["a/1", "a/2", "b"] {
        put(&source, key, key);
    }
    let json = |arguments: &[&str]| {
        source
            .run_cli(&[&["-o", "json"], arguments].concat())
            .stdout
    };

    let target = TestEnv::new(1);
    let keys_only = json(&["range", "--prefix", "a/", "--keys-only"]);
    for no_value in [keys_only, json(&["get", "missing"])] {
        let result = import(&target, &[], &no_value);
        result
            .assert_fails_with(2)
            .assert_stderr_has("has no \"value\"");
    }

    let both = json(&["get", "b"]) + &json(&["range", "--prefix", "a/"]);
    import(&target, &[], &both).assert_prints("3 keys created\n");
    let all = target.run_cli(&["range", "--prefix", ""]);
    all.assert_prints("a/1\ta/1\na/2\ta/2\nb\tb\n");
}

#[test]
fn import_writes_nothing_if_the_last_line_is_invalid_or_conflicts() {
    let env = TestEnv::new(1);
    put(&env, "taken", "1");
    let start = numbered_lines(1000, "v");

    for (last, status, reason) in [
        ("oops".to_owned(), 2, "at line 1001"),
        (
            export_lines(&[("0003", "w")]),
            2,
            "key \"0003\" more than once",
        ),
        (export_lines(&[("taken", "2")]), 4, "key \"taken\" exists"),
    ] {
        let result = import(&env, &[], &format!("{start}{last}"));
        result.assert_fails_with(status).assert_stderr_has(reason);
    }
    env.run_cli(&["ls"]).assert_prints("taken\n");
}

#[test]
fn import_overwrites_or_skips_conflicting_keys_only_on_request() {
    let env = TestEnv::new(1);
    put(&env, "other", "old");
    put(&env, "same", "1");
    let input = export_lines(&[("new", "1"), ("other", "1"), ("same", "1")]);

    import(&env, &["--dry-run"], &input).assert_fails_with(4);
    import(&env, &["--dry-run", "--overwrite"], &input)
        .assert_prints("1 key created, 1 changed, 1 unchanged (dry run; nothing was written)\n");
    env.run_cli(&["get", "new"]).assert_fails_with(3);

    import(&env, &["--skip-existing"], &input)
        .assert_prints("1 key created, 1 unchanged, 1 kept with another value\n");
    env.run_cli(&["get", "other"]).assert_prints("old\n");

    let replaced = import(&env, &["--overwrite", "-o", "json"], &input);
    let counts = json!({
        "created": 0, "changed": 1, "unchanged": 2, "kept": 0, "skipped": 0,
        "revision_before": 4, "dry_run": false
    });
    assert_eq!(replaced.json_lines(), [counts]);
    env.run_cli(&["get", "other"]).assert_prints("1\n");

    let same = env.run_cli(&["-o", "json", "get", "same"]);
    assert_eq!(same.json_lines()[0]["version"], 1);
}

#[test]
fn an_overwrite_with_an_unknown_outcome_names_the_revision_with_the_old_values() {
    let env = TestEnv::new(1);
    put(&env, "a", "old");

    env.cluster
        .inject_faults([Fault::AppliedButUnknown, Fault::EndSession]);
    let stopped = import(&env, &["--overwrite"], r#"{"key":"a","value":"new"}"#);
    stopped
        .assert_exit_code(7)
        .assert_stderr_has("before this run are at revision 2");
}

#[test]
fn import_skips_leased_keys_and_detaches_overwritten_keys_from_leases() {
    let source = TestEnv::new(1);
    source
        .run_cli(&["put", "lock/1", "", "--ttl", "1h"])
        .assert_exit_code(0);
    put(&source, "config", "1");
    let export = source.run_cli(&["export"]).stdout;

    let target = TestEnv::new(1);
    target
        .run_cli(&["put", "config", "1", "--ttl", "1h"])
        .assert_exit_code(0);
    import(&target, &[], &export)
        .assert_fails_with(4)
        .assert_stderr_has("with a lease");

    let imported = import(&target, &["--overwrite"], &export);
    imported
        .assert_exit_code(0)
        .assert_stderr_has(r#"skipped, such as "lock/1""#);
    assert_eq!(
        imported.stdout,
        "0 keys created, 1 changed, 1 skipped because of a lease; the values from before this run are at revision 2, see `revert --help`\n"
    );
    target.run_cli(&["ls"]).assert_prints("config\n");
    let config = target.run_cli(&["-o", "json", "get", "config"]);
    assert_eq!(config.json_lines()[0]["lease"], json!(null));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_failed_import_reports_its_progress_and_can_be_resumed() {
    let env = TestEnv::new(1);
    // A node limits how many large values a transaction compares.
    let input = numbered_lines(1000, &"v".repeat(1024));

    let faults = [Fault::Nothing, Fault::LostAndUnknown, Fault::EndSession];
    env.cluster.inject_faults(faults);
    let failed = import(&env, &["-o", "json"], &input);
    failed
        .assert_exit_code(7)
        .assert_stderr_has("stopped after 768 of 1000 keys");
    assert_eq!(failed.json_lines()[0]["error"]["written"], 768);
    env.run_cli(&["range", "--count"]).assert_prints("768\n");

    import(&env, &[], &input).assert_prints("232 keys created, 768 unchanged\n");
}

#[test]
fn import_with_prefix_writes_only_matching_keys() {
    let env = TestEnv::new(1);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.jsonl");
    std::fs::write(&path, export_lines(&[("app/a", "1"), ("billing", "2")])).unwrap();

    let options = [path.to_str().unwrap(), "--prefix", "app/"];
    import(&env, &options, "").assert_prints("1 key created\n");
    env.run_cli(&["ls"]).assert_prints("app/a\n");
}

#[test]
fn an_empty_prefix_is_rejected_and_a_prefix_without_matches_is_reported() {
    run_without_cluster(&["export", "--prefix="])
        .assert_fails_with(2)
        .assert_stderr_has("variable");
    run_without_cluster(&["import", "--prefix="])
        .assert_fails_with(2)
        .assert_stderr_has("variable");

    let env = TestEnv::new(1);
    let export = env.run_cli(&["export", "--prefix", "app/*"]);
    export
        .assert_exit_code(0)
        .assert_stderr_has("no keys")
        .assert_stderr_has("use --prefix app/");
    let imported = import(&env, &["--prefix", "b"], &export_lines(&[("a", "1")]));
    imported
        .assert_exit_code(0)
        .assert_stderr_has("no key of the input starts with");
}

#[test]
fn importing_the_json_output_of_delete_restores_the_keys() {
    let env = TestEnv::new(1);
    put(&env, "app/a", "1");
    let deleted = env.run_cli(&["-o", "json", "delete", "--all", "--prev"]);

    import(&env, &[], &deleted.stdout).assert_prints("1 key created\n");
    env.run_cli(&["get", "app/a"]).assert_prints("1\n");
}

#[test]
fn import_without_input_is_a_usage_error() {
    run_without_cluster(&["import"])
        .assert_fails_with(2)
        .assert_stderr_has("standard input is empty");
    run_without_cluster(&["import", "/no/file"])
        .assert_fails_with(2)
        .assert_stderr_has("cannot open");

    let shell = TestEnv::new(1).run_shell(&[], "import\n");
    shell.assert_exit_code(2).assert_stderr_has("give a FILE");
}
