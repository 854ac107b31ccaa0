//! `watch -- COMMAND`, which runs a command for each change.
#![cfg(unix)]

use std::process::Stdio;

use xtask_fixtures::timeouts::WAIT_TIMEOUT;
use xtask_process::Process;

use crate::common::{Ran, World, command, run, words};

/// Runs a script for the changes under `a`, from the first one on.
fn watch(world: &World, count: &str, script: &str) -> Ran {
    let mut watch = command();
    // Pass the endpoints as an option. The script would inherit an environment variable anyway.
    watch.args(["--endpoints", &world.endpoints()]);
    watch.args(words("watch --prefix a --rev 1 --count"));
    watch.args([count, "--", "sh", "-c", script]);
    run(watch.env("CLI", env!("CARGO_BIN_EXE_raft-cli")), "")
}

#[test]
fn the_command_gets_each_change_and_the_cluster() {
    let world = World::new(1);
    let lines = "put 'a 1' one\nput b other\ndelete 'a 1'\n";
    world.shell(&[], lines).exits(0);

    let script =
        r#"echo "$RAFT_WATCH_REVISION $RAFT_WATCH_TYPE $RAFT_WATCH_KEY=$(cat) $("$CLI" get b)""#;
    watch(&world, "2", script).ok("2 put a 1=one other\n4 delete a 1= other\n");
}

#[test]
fn a_batch_has_all_changes_of_a_revision() {
    let world = World::new(1);
    world
        .shell(
            &[],
            "put a1 1\nput a2 2\ndelete --prefix a\nput a3 3\nput a4 4",
        )
        .exits(0);
    let batches = |options: &str, script: &str| {
        let line = format!("watch --prefix a --batch {options} -- sh -c");
        world.run(command().args(words(&line)).arg(script), "")
    };

    let count = "echo $RAFT_WATCH_REVISION $(wc -l)";
    batches("--rev 3 --count 3", count).ok("3 1\n4 2\n5 1\n");
    batches("--initial --count 1", count).ok("6 2\n");
    assert_eq!(
        batches("--rev 4 --count 1", "cat").json()[1]["type"],
        "delete"
    );
    batches("--rev 4", "false").fails(1).says("--batch --rev 4");
}

#[test]
fn the_command_may_read_or_ignore_a_large_value() {
    let world = World::new(1);
    let value = "\0x".repeat(500_000);
    let put = world.run(command().args(["put", "a", "-"]), &value);
    put.exits(0);

    assert!(watch(&world, "1", "cat").exits(0).out == value);
    watch(&world, "1", "true").ok("");
}

#[test]
fn the_command_gets_the_whole_value_after_the_watch_is_killed() {
    let world = World::new(1);
    let value = "x".repeat(1_000_000);
    let put = world.run(command().args(["put", "a", "-"]), &value);
    put.exits(0);

    let mut watch = world.command(&words("watch a --initial -- sh -c"));
    watch.arg("kill -9 $PPID; wc -c").stdout(Stdio::piped());
    let watch = Process::start(&mut watch).unwrap();
    let counted = watch.finish(WAIT_TIMEOUT).unwrap().stdout;
    assert_eq!(String::from_utf8_lossy(&counted).trim(), "1000000");
}

#[test]
#[cfg(target_os = "linux")]
fn the_value_needs_no_temporary_directory() {
    let world = World::new(1);
    world.cli(&words("put a secret")).exits(0);

    let mut watch = world.command(&words("watch a --initial --count 1 -- cat /dev/stdin"));
    run(watch.env("TMPDIR", "/no/such/directory"), "").ok("secret");
}

#[test]
fn a_command_that_fails_ends_the_watch() {
    let world = World::new(1);
    world.shell(&[], "put a 1\nput a 2\n").exits(0);

    let failed = watch(&world, "2", "echo ran; exit 7");
    assert_eq!(failed.exits(1).out, "ran\n");
    failed.says("exit status: 7").says("--rev 2");
}

#[test]
fn a_mistyped_command_fails_before_the_first_change() {
    let world = World::new(1);
    for program in ["/no/such/program", "no-such-program", "./Cargo.toml"] {
        let missing = world.cli(&["watch", "a", "--", program]);
        missing.fails(2).says("there is no program");
    }

    let without_hyphens = world.cli(&words("watch a ./reload"));
    without_hyphens.fails(2).says("put -- before it");
}

#[test]
fn the_shell_runs_no_command() {
    let world = World::new(1);
    let ran = world.shell(&[], "watch a -- true\n");
    ran.fails(2).says("the shell cannot run a command");
}

#[test]
fn a_key_with_a_hyphen_is_no_command() {
    let world = World::new(1);
    world.cli(&words("put -- -a 1")).exits(0);
    let watched = world.cli(&words("watch --rev 1 --count 1 -- -a"));
    watched.ok("2\tput\t-a\t1\n");
}

#[test]
fn a_watch_continues_within_a_revision() {
    let world = World::new(1);
    crate::past::fill(&world, 2, 1);
    world.cli(&words("put a 1")).exits(0);

    let failed = watch(&world, "3", "[ $RAFT_WATCH_KEY = app/00000 ]");
    failed.fails(1).says("--rev 2 --skip 1 --count 2");

    let continued = world.cli(&words("watch --prefix a --count 2 --rev 2 --skip 1"));
    continued.ok("2\tput\tapp/00001\tv\n3\tput\ta\t1\n");
}

#[test]
fn a_watch_can_start_with_the_current_value() {
    let world = World::new(1);
    world.shell(&[], "put a 1\nput a 2\n").exits(0);

    // The command changes the key before the watch itself has started.
    let mut watch = world.command(&words("watch a --initial --count 2 -- sh -c"));
    watch.args([
        r#"cat; "$0" put a 3 >/dev/null"#,
        env!("CARGO_BIN_EXE_raft-cli"),
    ]);
    run(&mut watch, "").ok("23");
}
