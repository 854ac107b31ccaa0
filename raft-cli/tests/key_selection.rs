//! How commands select keys by name or prefix, and the hints for a probably mistaken selection.

use serde_json::json;

use crate::common::{TestEnv, split_words};

/// A cluster with two keys under `app/`, and one key under `billing/`.
pub(crate) fn env_with_three_keys() -> TestEnv {
    let env = TestEnv::new(1);
    let lines = "put app/a 1\nput app/b 2\nput billing/secret 3\n";
    env.run_shell(&[], lines).assert_exit_code(0);
    env
}

#[test]
fn a_key_argument_is_not_treated_as_a_prefix_or_wildcard() {
    let env = env_with_three_keys();
    env.run_cli(&["range", "app/a"]).assert_prints("app/a\t1\n");

    for (line, status, out) in [
        ("range app/", 0, ""),
        ("get app/", 3, ""),
        ("delete app/", 0, "0\n"),
        ("delete app/*", 0, "0\n"),
        ("ls app/*", 0, ""),
        ("range --prefix app/*", 0, ""),
        ("history app/*", 0, ""),
        ("diff app/ --from 1", 0, ""),
        ("revert --prefix app/* --to 1", 0, "nothing to revert\n"),
    ] {
        let result = env.run_cli(&split_words(line));
        assert_eq!(result.assert_exit_code(status).stdout, out, "{line}");
        result.assert_stderr_has("use --prefix app/\n");
    }
    env.run_cli(&["range", "app"])
        .assert_only_note("--prefix app\n");
    env.run_cli(&["range", "--count"]).assert_prints("3\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn prefix_option_selects_the_same_keys_in_every_command() {
    let env = env_with_three_keys();
    for (command, out) in [
        ("get", "app/a\t1\napp/b\t2\n"),
        ("range", "app/a\t1\napp/b\t2\n"),
        ("ls", "app/a\napp/b\n"),
        ("delete --dry-run", "app/a\napp/b\n"),
        ("watch --rev 3 --count 1", "3\tput\tapp/b\t2\n"),
        ("history --from 3 --values", "3\tput\tapp/b\t2\n"),
        ("diff --from 2 --values", "create\tapp/b\t2\n"),
        (
            "revert --to 2 --dry-run --values",
            "delete\tapp/b\t2\nwould delete 1 key\n",
        ),
        ("locks", ""),
    ] {
        for prefix in ["--prefix app/", "--prefix=app/", "app/ --prefix"] {
            let line = format!("{command} {prefix}");
            assert_eq!(
                env.run_cli(&split_words(&line)).assert_exit_code(0).stdout,
                out,
                "{line}"
            );
        }
    }

    env.run_shell(&[], "raft-cli delete app/ --prefix --yes\n")
        .assert_prints("2\n");
    env.run_cli(&["ls"]).assert_prints("billing/secret\n");
}

#[test]
fn a_dry_run_deletes_nothing() {
    let env = env_with_three_keys();
    let all = env.run_cli(&split_words("delete --all --dry-run"));
    all.assert_exit_code(0)
        .assert_stderr_has("3 keys would be deleted");
    let one = env.run_cli(&split_words("delete app/a --dry-run --prev"));
    assert_eq!(one.stdout, "app/a\t1\n");
    let listed = env.run_cli(&split_words("-o json delete --prefix app/ --dry-run"));
    assert_eq!(listed.json_lines()[0]["count"], json!(2));

    env.run_cli(&["range", "--count"]).assert_prints("3\n");
}

#[test]
fn literal_option_allows_a_value_that_starts_with_an_at_sign() {
    let env = TestEnv::new(1);
    let rejected = env.run_cli(&split_words("put mail @home"));
    rejected
        .assert_fails_with(2)
        .assert_stderr_has("--literal to store the text");

    let lines = "put mail @home --literal\ncas mail @home - --literal\nget mail\n";
    env.run_shell(&[], lines).assert_prints("OK 2\nOK 3\n-\n");
}

#[test]
fn the_shell_stores_a_json_value_verbatim() {
    let env = TestEnv::new(1);
    let result = env.run_shell(&[], "put j {\"a\": 1}\nput j {\"a\":2,}\nget j\n");
    assert_eq!(result.assert_exit_code(2).stdout, "OK 2\n{\"a\": 1}\n");
    result
        .assert_stderr_has("line 2: ")
        .assert_stderr_has("not valid JSON");
}
