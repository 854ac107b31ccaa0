//! The commands that `raft-cli` suggests in hints work when they are pasted into a shell.
#![cfg(unix)]

use xtask_process::hermetic_command;

use crate::common::{CliOutput, TestEnv, quoted_binary_path, run_with_input, split_words};

/// Runs a line in bash, where no environment variable names the cluster.
fn run_in_bash(line: &str) -> CliOutput {
    let binary = quoted_binary_path();
    let script = format!("raft-cli() {{ {binary} --timeout 60s \"$@\"; }}; {line}");
    run_with_input(hermetic_command("bash").args(["-c", &script]), "")
}

/// Returns the text between the first occurrence of `words` and the end of that line.
fn rest_of_line_after<'a>(text: &'a str, words: &str) -> &'a str {
    text.split_once(words)
        .expect(text)
        .1
        .lines()
        .next()
        .unwrap()
}

#[test]
fn suggested_revert_and_undo_commands_quote_special_keys() {
    for (key, selection) in [
        ("-a", "-- -a"),
        ("-a", "--prefix=-"),
        (r#""it's *""#, r#""it's *""#),
        (r"$'\xff\x0a'", r"--prefix $'\xff\x0a'"),
    ] {
        let env = TestEnv::new(1);
        let cli = format!("raft-cli --endpoints {}", env.endpoints());
        env.run_shell(&[], &format!("put -- {key} 1"))
            .assert_exit_code(0);

        let dry = run_in_bash(&format!("{cli} revert --to 1 --dry-run {selection}"));
        let reverted = run_in_bash(rest_of_line_after(&dry.stderr, "exactly these changes: "));
        env.run_cli(&["ls"]).assert_prints("");

        let undo = rest_of_line_after(&reverted.stdout, "to undo this revert: ");
        run_in_bash(&undo.replace("--to", "--yes --to")).assert_exit_code(0);
        env.run_cli(&split_words("diff --all --from 2"))
            .assert_prints("");

        let dry = env.run_shell(&[], &format!("revert --to 1 --dry-run {selection}"));
        env.run_shell(
            &[],
            rest_of_line_after(&dry.stderr, "exactly these changes: "),
        )
        .assert_exit_code(0);
        env.run_cli(&["ls"]).assert_prints("");
    }
}

#[test]
fn suggested_commands_include_the_endpoints() {
    let env = TestEnv::new(1);
    env.cluster.set_user("admin");
    env.run_shell(&[], "role add r\nuser add u --role r")
        .assert_exit_code(0);

    let rejected = env.run_cli(&split_words("role remove r"));
    run_in_bash(rejected.stderr.split('`').nth(1).unwrap()).assert_exit_code(0);
    env.run_cli(&split_words("role remove r"))
        .assert_exit_code(0);

    let json = r#"{"then":[{"put":"a","value":"b c"}]}"#;
    let rejected = env.run_cli(&["txn", json]);
    let suggested = rest_of_line_after(&rejected.stderr, "pipe: ");
    run_in_bash(&format!("JSON='{json}'; {suggested}")).assert_exit_code(0);
    env.run_cli(&split_words("get a")).assert_prints("b c\n");
}

#[test]
fn a_failed_watch_prints_the_command_that_resumes_the_watch() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put a 1\nput -- -a 1")
        .assert_exit_code(0);

    for keys in ["a --", "a b --", "-- -a"] {
        let line = format!("watch --rev 1 --count 1 {keys} printenv IS_REPAIRED");
        let failed = env.run_cli(&split_words(&line));
        run_in_bash(&format!(
            "IS_REPAIRED=yes {}",
            rest_of_line_after(&failed.stderr, "to continue: ")
        ))
        .assert_prints("yes\n");
    }
}
