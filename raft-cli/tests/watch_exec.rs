//! `watch -- COMMAND`, which runs a command for each change.
#![cfg(unix)]

use std::process::Stdio;

use xtask_process::Process;
use xtask_testing::timeouts::WAIT_TIMEOUT;

use crate::common::{CliOutput, TestEnv, cli_command, run_with_input, split_words};

/// Runs a script for the changes under `a`, from the first one on.
fn watch_with_script(env: &TestEnv, count: &str, script: &str) -> CliOutput {
    let mut watch = cli_command();
    // Pass the endpoints as an option. The script would inherit an environment variable anyway.
    watch.args(["--endpoints", &env.endpoints()]);
    watch.args(split_words("watch --prefix a --rev 1 --count"));
    watch.args([count, "--", "sh", "-c", script]);
    run_with_input(watch.env("CLI", env!("CARGO_BIN_EXE_raft-cli")), "")
}

#[test]
fn the_command_gets_each_change_and_the_endpoints() {
    let env = TestEnv::new(1);
    let lines = "put 'a 1' one\nput b other\ndelete 'a 1'\n";
    env.run_shell(&[], lines).assert_exit_code(0);

    let script =
        r#"echo "$RAFT_WATCH_REVISION $RAFT_WATCH_TYPE $RAFT_WATCH_KEY=$(cat) $("$CLI" get b)""#;
    watch_with_script(&env, "2", script)
        .assert_prints("2 put a 1=one other\n4 delete a 1= other\n");
}

#[test]
fn watch_batch_passes_all_changes_of_a_revision_to_one_command_run() {
    let env = TestEnv::new(1);
    env.run_shell(
        &[],
        "put a1 1\nput a2 2\ndelete --prefix a\nput a3 3\nput a4 4",
    )
    .assert_exit_code(0);
    let batches = |options: &str, script: &str| {
        let line = format!("watch --prefix a --batch {options} -- sh -c");
        env.run_with_input(cli_command().args(split_words(&line)).arg(script), "")
    };

    let count = "echo $RAFT_WATCH_REVISION $(wc -l)";
    batches("--rev 3 --count 3", count).assert_prints("3 1\n4 2\n5 1\n");
    batches("--initial --count 1", count).assert_prints("6 2\n");
    assert_eq!(
        batches("--rev 4 --count 1", "cat").json_lines()[1]["type"],
        "delete"
    );
    batches("--rev 4", "false")
        .assert_fails_with(1)
        .assert_stderr_has("--batch --rev 4");
}

#[test]
fn the_command_may_read_or_ignore_a_large_value() {
    let env = TestEnv::new(1);
    let value = "\0x".repeat(500_000);
    let put = env.run_with_input(cli_command().args(["put", "a", "-"]), &value);
    put.assert_exit_code(0);

    assert!(
        watch_with_script(&env, "1", "cat")
            .assert_exit_code(0)
            .stdout
            == value
    );
    watch_with_script(&env, "1", "true").assert_prints("");
}

#[test]
fn the_command_gets_the_whole_value_after_the_watch_is_killed() {
    let env = TestEnv::new(1);
    let value = "x".repeat(1_000_000);
    let put = env.run_with_input(cli_command().args(["put", "a", "-"]), &value);
    put.assert_exit_code(0);

    let mut watch = env.cli_command(&split_words("watch a --initial -- sh -c"));
    watch.arg("kill -9 $PPID; wc -c").stdout(Stdio::piped());
    let watch = Process::start(&mut watch).unwrap();
    let counted = watch.finish(WAIT_TIMEOUT).unwrap().stdout;
    assert_eq!(String::from_utf8_lossy(&counted).trim(), "1000000");
}

#[test]
#[cfg(target_os = "linux")]
fn passing_a_value_to_the_command_needs_no_temporary_directory() {
    let env = TestEnv::new(1);
    env.run_cli(&split_words("put a secret"))
        .assert_exit_code(0);

    let mut watch = env.cli_command(&split_words(
        "watch a --initial --count 1 -- cat /dev/stdin",
    ));
    run_with_input(watch.env("TMPDIR", "/no/such/directory"), "").assert_prints("secret");
}

#[test]
fn a_command_that_fails_ends_the_watch() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put a 1\nput a 2\n").assert_exit_code(0);

    let failed = watch_with_script(&env, "2", "echo ran; exit 7");
    assert_eq!(failed.assert_exit_code(1).stdout, "ran\n");
    failed
        .assert_stderr_has("exit status: 7")
        .assert_stderr_has("--rev 2");
}

#[test]
fn a_mistyped_command_fails_before_the_first_change() {
    let env = TestEnv::new(1);
    for executable in ["/no/such/program", "no-such-program", "./Cargo.toml"] {
        let missing = env.run_cli(&["watch", "a", "--", executable]);
        missing
            .assert_fails_with(2)
            .assert_stderr_has("there is no program");
    }

    let without_hyphens = env.run_cli(&split_words("watch a ./reload"));
    without_hyphens
        .assert_fails_with(2)
        .assert_stderr_has("put -- before it");
}

#[test]
fn the_shell_rejects_a_watch_with_a_command() {
    let env = TestEnv::new(1);
    let result = env.run_shell(&[], "watch a -- true\n");
    result
        .assert_fails_with(2)
        .assert_stderr_has("the shell cannot run a command");
}

#[test]
fn a_key_that_starts_with_a_hyphen_is_not_taken_for_a_command() {
    let env = TestEnv::new(1);
    env.run_cli(&split_words("put -- -a 1")).assert_exit_code(0);
    let watched = env.run_cli(&split_words("watch --rev 1 --count 1 -- -a"));
    watched.assert_prints("2\tput\t-a\t1\n");
}

#[test]
fn a_watch_with_skip_resumes_in_the_middle_of_a_revision() {
    let env = TestEnv::new(1);
    crate::history::put_numbered_keys(&env, 2, 1);
    env.run_cli(&split_words("put a 1")).assert_exit_code(0);

    let failed = watch_with_script(&env, "3", "[ $RAFT_WATCH_KEY = app/00000 ]");
    failed
        .assert_fails_with(1)
        .assert_stderr_has("--rev 2 --skip 1 --count 2");

    let continued = env.run_cli(&split_words("watch --prefix a --count 2 --rev 2 --skip 1"));
    continued.assert_prints("2\tput\tapp/00001\tv\n3\tput\ta\t1\n");
}

#[test]
fn a_watch_can_start_with_the_current_value() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put a 1\nput a 2\n").assert_exit_code(0);

    // The command changes the key before the watch itself has started.
    let mut watch = env.cli_command(&split_words("watch a --initial --count 2 -- sh -c"));
    watch.args([
        r#"cat; "$0" put a 3 >/dev/null"#,
        env!("CARGO_BIN_EXE_raft-cli"),
    ]);
    run_with_input(&mut watch, "").assert_prints("23");
}

/// Resuming at the failed change would replay it, even after it was corrected.
#[test]
fn a_failed_watch_with_initial_values_suggests_starting_again() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put a good").assert_exit_code(0);

    let mut watch = env.cli_command(&split_words("watch a --initial -- sh -c"));
    watch.args([
        r#"grep -q good && "$0" put a bad >/dev/null"#,
        env!("CARGO_BIN_EXE_raft-cli"),
    ]);
    run_with_input(&mut watch, "")
        .assert_fails_with(1)
        .assert_stderr_has("run the same command again");
}
