//! `export` and `import` against fake clusters.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use bytes::Bytes;
use raft_kv::fake::Fault;
use raft_kv_api::{KEY_BYTES_MAX, KeyRange, VALUE_BYTES_MAX};
use serde_json::json;

use crate::common::{Ran, World, alone, command};

/// The timeout for commands with much data, which are slow on a busy machine.
const PATIENT: &str = "--timeout=30s";

fn import(world: &World, options: &[&str], input: &str) -> Ran {
    world.run(command().args([PATIENT, "import"]).args(options), input)
}

/// Formats each key and value as a JSON line of an export.
fn lines(pairs: &[(&str, &str)]) -> String {
    let line = |(key, value): &(&str, &str)| format!("{}\n", json!({"key": key, "value": value}));
    pairs.iter().map(line).collect()
}

/// Returns export lines for the keys `0000`, `0001` and so on.
fn numbered_lines(count: u32, value: &str) -> String {
    let line = |number| lines(&[(&format!("{number:04}"), value)]);
    (0..count).map(line).collect()
}

fn put(world: &World, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
    let client = world.client();
    let put = async { client.put(key, value.into()).await };
    world.runtime.block_on(put).unwrap();
}

fn value(world: &World, key: &Bytes) -> Bytes {
    let client = world.client();
    let listed = async { client.range(KeyRange::Key(key.clone())).await };
    world.runtime.block_on(listed).unwrap().kvs.remove(0).value
}

#[test]
fn an_export_has_the_keys_of_a_prefix_at_a_revision() {
    let world = World::new(1);
    put(&world, "app/a", "1");
    put(&world, "billing", "secret");
    put(&world, "app/a", "2");

    let expected = |revision: u64, value: &str| {
        format!(
            "{{\"format\":\"raft-kv-export\",\"version\":1,\"revision\":{revision},\"prefix\":\"app/\"}}\n\
             {{\"key\":\"app/a\",\"value\":\"{value}\"}}\n\
             {{\"end\":true,\"count\":1}}\n"
        )
    };
    let export = |options: &[&str]| world.cli(&[&["export", "--prefix", "app/"], options].concat());
    export(&[]).ok(&expected(4, "2"));
    export(&["--rev", "3"]).ok(&expected(3, "1"));

    world.cli(&["compact", "4"]).exits(0);
    export(&["--rev", "3"]).fails(8);
    export(&[]).ok(&expected(4, "2"));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn any_keys_and_values_pass_through_a_pipe() {
    let source = World::new(1);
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

    let target = World::new(1);
    let export = source.cli(&[PATIENT, "export"]);
    import(&target, &[], &export.exits(0).out).ok("4 keys created\n");
    for (key, expected) in &pairs {
        assert!(value(&target, key) == expected, "{key:?}");
    }
}

/// Exports keys that need several replies. Calls `meanwhile` before the export requests the last
/// reply.
fn export_with_pause(world: &World, meanwhile: impl FnOnce()) -> (Option<i32>, String) {
    for key in ["a", "b", "c"] {
        put(world, key, vec![b'v'; 600 << 10]);
    }
    put(world, "z", "old");

    let mut export = world
        .command(&[PATIENT, "export"])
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
    let world = World::new(1);
    let (status, text) = export_with_pause(&world, || {
        put(&world, "y", "new");
        put(&world, "z", "new");
    });

    assert_eq!(status, Some(0));
    assert!(text.ends_with("{\"key\":\"z\",\"value\":\"old\"}\n{\"end\":true,\"count\":4}\n"));
}

#[test]
fn an_export_that_fails_midway_cannot_be_imported() {
    let world = World::new(1);
    let (status, text) = export_with_pause(&world, || {
        put(&world, "z", "new");
        world.cli(&["compact", "6"]).exits(0);
    });
    assert_eq!(status, Some(8));

    let target = World::new(1);
    import(&target, &[], &text).fails(2).says("is truncated");
    target.cli(&["ls"]).ok("");
}

#[test]
fn the_json_of_range_and_get_can_be_imported() {
    let source = World::new(1);
    for key in ["a/1", "a/2", "b"] {
        put(&source, key, key);
    }
    let json = |arguments: &[&str]| source.cli(&[&["-o", "json"], arguments].concat()).out;

    let target = World::new(1);
    let keys_only = json(&["range", "--prefix", "a/", "--keys-only"]);
    for no_value in [keys_only, json(&["get", "missing"])] {
        let ran = import(&target, &[], &no_value);
        ran.fails(2).says("has no \"value\"");
    }

    let both = json(&["get", "b"]) + &json(&["range", "--prefix", "a/"]);
    import(&target, &[], &both).ok("3 keys created\n");
    let all = target.cli(&["range", "--prefix", ""]);
    all.ok("a/1\ta/1\na/2\ta/2\nb\tb\n");
}

#[test]
fn a_fault_at_the_end_of_the_input_prevents_all_writes() {
    let world = World::new(1);
    put(&world, "taken", "1");
    let start = numbered_lines(1000, "v");

    for (last, status, reason) in [
        ("oops".to_owned(), 2, "at line 1001"),
        (lines(&[("0003", "w")]), 2, "key \"0003\" more than once"),
        (lines(&[("taken", "2")]), 4, "key \"taken\" exists"),
    ] {
        let ran = import(&world, &[], &format!("{start}{last}"));
        ran.fails(status).says(reason);
    }
    world.cli(&["ls"]).ok("taken\n");
}

#[test]
fn options_decide_about_keys_with_another_value() {
    let world = World::new(1);
    put(&world, "other", "old");
    put(&world, "same", "1");
    let input = lines(&[("new", "1"), ("other", "1"), ("same", "1")]);

    import(&world, &["--dry-run"], &input).fails(4);
    import(&world, &["--dry-run", "--overwrite"], &input)
        .ok("1 key created, 1 changed, 1 unchanged (dry run; nothing was written)\n");
    world.cli(&["get", "new"]).fails(3);

    import(&world, &["--skip-existing"], &input)
        .ok("1 key created, 1 unchanged, 1 kept with another value\n");
    world.cli(&["get", "other"]).ok("old\n");

    let replaced = import(&world, &["--overwrite", "-o", "json"], &input);
    let counts = json!({
        "created": 0, "changed": 1, "unchanged": 2, "kept": 0, "skipped": 0,
        "revision_before": 4, "dry_run": false
    });
    assert_eq!(replaced.json(), [counts]);
    world.cli(&["get", "other"]).ok("1\n");

    let same = world.cli(&["-o", "json", "get", "same"]);
    assert_eq!(same.json()[0]["version"], 1);
}

#[test]
fn an_overwrite_without_an_answer_names_the_revision_with_the_old_values() {
    let world = World::new(1);
    put(&world, "a", "old");

    world
        .cluster
        .fault([Fault::AppliedButUnknown, Fault::EndSession]);
    let stopped = import(&world, &["--overwrite"], r#"{"key":"a","value":"new"}"#);
    stopped.exits(7).says("before this run are at revision 2");
}

#[test]
fn no_lock_comes_back_and_no_imported_key_expires() {
    let source = World::new(1);
    source.cli(&["put", "lock/1", "", "--ttl", "1h"]).exits(0);
    put(&source, "config", "1");
    let export = source.cli(&["export"]).out;

    let target = World::new(1);
    target.cli(&["put", "config", "1", "--ttl", "1h"]).exits(0);
    import(&target, &[], &export).fails(4).says("with a lease");

    let imported = import(&target, &["--overwrite"], &export);
    imported.exits(0).says(r#"skipped, such as "lock/1""#);
    assert_eq!(
        imported.out,
        "0 keys created, 1 changed, 1 skipped because of a lease; the values from before this run are at revision 2, see `revert --help`\n"
    );
    target.cli(&["ls"]).ok("config\n");
    let config = target.cli(&["-o", "json", "get", "config"]);
    assert_eq!(config.json()[0]["lease"], json!(null));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_import_that_fails_says_how_far_it_came_and_can_be_continued() {
    let world = World::new(1);
    // A node limits how many large values a transaction compares.
    let input = numbered_lines(1000, &"v".repeat(1024));

    let faults = [Fault::Nothing, Fault::LostAndUnknown, Fault::EndSession];
    world.cluster.fault(faults);
    let failed = import(&world, &["-o", "json"], &input);
    failed.exits(7).says("stopped after 768 of 1000 keys");
    assert_eq!(failed.json()[0]["error"]["written"], 768);
    world.cli(&["range", "--count"]).ok("768\n");

    import(&world, &[], &input).ok("232 keys created, 768 unchanged\n");
}

#[test]
fn a_prefix_selects_keys_from_a_file() {
    let world = World::new(1);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.jsonl");
    std::fs::write(&path, lines(&[("app/a", "1"), ("billing", "2")])).unwrap();

    let options = [path.to_str().unwrap(), "--prefix", "app/"];
    import(&world, &options, "").ok("1 key created\n");
    world.cli(&["ls"]).ok("app/a\n");
}

#[test]
fn a_prefix_that_is_probably_wrong_is_not_passed_over() {
    alone(&["export", "--prefix="]).fails(2).says("variable");
    alone(&["import", "--prefix="]).fails(2).says("variable");

    let world = World::new(1);
    let export = world.cli(&["export", "--prefix", "app/*"]);
    export.exits(0).says("no keys").says("use --prefix app/");
    let imported = import(&world, &["--prefix", "b"], &lines(&[("a", "1")]));
    imported.exits(0).says("no key of the input starts with");
}

#[test]
fn the_json_of_a_deletion_brings_its_keys_back() {
    let world = World::new(1);
    put(&world, "app/a", "1");
    let deleted = world.cli(&["-o", "json", "delete", "--all", "--prev"]);

    import(&world, &[], &deleted.out).ok("1 key created\n");
    world.cli(&["get", "app/a"]).ok("1\n");
}

#[test]
fn missing_input_is_wrong_usage() {
    alone(&["import"]).fails(2).says("standard input is empty");
    alone(&["import", "/no/file"]).fails(2).says("cannot open");

    let shell = World::new(1).shell(&[], "import\n");
    shell.exits(2).says("give a FILE");
}
