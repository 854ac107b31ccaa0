//! `raft-cli` fails instead of silently ignoring some of its input or skipping work.
#![cfg(unix)]

use std::io::{Seek, Write};

use crate::common::{TestEnv, run_without_cluster, split_words};

/// Runs a command whose standard output is a closed pipe. Returns its exit status and standard
/// error.
fn run_with_closed_stdout(env: &TestEnv, line: &str, input: &str) -> (i32, String) {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(input.as_bytes()).unwrap();
    file.rewind().unwrap();
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // A process that another test is starting may still hold the read end of the pipe.
    while writer.write(b"x").is_ok() {}

    let mut command = env.cli_command(&split_words(line));
    let ended = command.stdin(file).stdout(writer).output().unwrap();
    (
        ended.status.code().unwrap(),
        String::from_utf8(ended.stderr).unwrap(),
    )
}

#[test]
fn shell_with_closed_stdout_reports_the_first_skipped_line() {
    let env = TestEnv::new(1);

    let (status, err) = run_with_closed_stdout(&env, "shell", "put a 1\n\nput b 2\n");
    assert!(status == 1 && err.contains("line 3: the output"), "{err}");
    env.run_cli(&["ls"]).assert_prints("a\n");

    assert_eq!(run_with_closed_stdout(&env, "shell", "ls\n# end\n").0, 0);
}

#[test]
fn closed_stdout_does_not_hide_a_failing_exit_code() {
    let env = TestEnv::new(1);
    env.cluster.set_user("admin");
    env.run_cli(&["put", "a", &"v".repeat(70_000)])
        .assert_exit_code(0);
    let lease = env.run_cli(&split_words("lease grant 1h")).stdout;
    let keep_alive = format!("lease keep-alive {} --repeat", lease.trim());

    for (line, expected) in [
        ("cas a old new", 4),
        ("elect --observe e --once", 3),
        ("lock l", 1),
        ("lease grant 1h", 1),
        (&keep_alive, 1),
        ("user token admin", 1),
        ("watch a -- true", 1),
    ] {
        let (status, err) = run_with_closed_stdout(&env, line, "");
        assert_eq!(status, expected, "{line}: {err}");
    }
}

#[test]
fn shell_rejects_commands_that_would_read_its_stdin() {
    let env = TestEnv::new(1);
    for line in [
        "put a --file /dev/stdin",
        "import /dev/fd/0",
        "snapshot verify -",
    ] {
        let result = env.run_shell(&[], &format!("{line}\nrange --count\n"));
        assert_eq!(
            result
                .assert_exit_code(2)
                .assert_stderr_has("give a FILE")
                .stdout,
            "0\n"
        );
    }
}

#[test]
fn the_shell_keeps_an_escaped_space_at_the_end_of_a_line() {
    TestEnv::new(1)
        .run_shell(&[], "put a b\\ \r\nget a")
        .assert_prints("OK 2\nb \n");
}

#[test]
fn a_duplicate_json_field_is_rejected() {
    let env = TestEnv::new(1);
    env.cluster.set_user("admin");
    for (line, input) in [
        ("import", r#"{"key":"a","value":"1","key":"b","value":"2"}"#),
        ("access set -", r#"{"users":{"a":{},"a":{}}}"#),
    ] {
        let result = env.run_with_input(&mut env.cli_command(&split_words(line)), input);
        result.assert_fails_with(2).assert_stderr_has("duplicate");
    }
}

#[test]
fn shell_does_not_run_the_rest_of_a_multiline_value_as_a_command() {
    let env = TestEnv::new(1);
    for script in ["put a '\nput b 1\n'", "put a \\\nput b 1"] {
        env.run_shell(&[], script)
            .assert_fails_with(2)
            .assert_stderr_has("no later line was run");
    }
}

#[test]
fn options_that_have_no_effect_on_json_output_are_rejected() {
    run_without_cluster(&split_words("-o json get -n a"))
        .assert_exit_code(2)
        .assert_stderr_has("no effect");
    run_without_cluster(&split_words("-o json watch a --prev -- true"))
        .assert_exit_code(2)
        .assert_stderr_has("leave out --prev");
}
