//! Commands as a user of `etcdctl` types them.

use crate::common::{TestEnv, cli_command, run_without_cluster, split_words};

#[test]
fn common_etcdctl_commands_and_flags_are_accepted() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/a 1\nput b 2")
        .assert_exit_code(0);

    for (line, output) in [
        ("get app/ --prefix --keys-only", "app/a\n"),
        ("get --prefix --count-only app/", "1\n"),
        ("get a z", "app/a\t1\nb\t2\n"),
        ("get b --command-timeout=1m30s -w simple", "2\n"),
        ("put b 3 --prev-kv", "OK 4\n2\n"),
    ] {
        env.run_cli(&split_words(line)).assert_prints(output);
    }
    env.run_cli(&["get", "", "--prefix", "--keys-only"])
        .assert_prints("app/a\nb\n");

    let lease = env.run_cli(&split_words("lease grant 60")).stdout;
    let shown = env.run_cli(&["lease", "timetolive", lease.trim()]).stdout;
    assert!(shown.starts_with("ttl\t60s\n"), "{shown}");

    let url = format!("--endpoints=http://{}", env.endpoints());
    env.run_cli(&[&url, "get", "b"]).assert_prints("3\n");
}

#[test]
fn unsupported_etcdctl_commands_get_a_hint_with_the_equivalent() {
    for (line, equivalent) in [
        ("endpoint health", "use `health`"),
        ("endpoint status --cluster", "use `status`"),
        ("auth enable", "use `access close`"),
        ("check perf", "use `bench`"),
        ("role grant-permission r read k", "role allow"),
        ("get a --from-key", "range --from"),
        ("get a --consistency=s", "--stale"),
        ("--cacert ca.crt get a", "--tls-dir"),
        ("--endpoints https://a:1 get a", "--tls-dir"),
        ("lock job echo held", "put -- before it"),
    ] {
        let result = run_without_cluster(&split_words(line));
        result.assert_fails_with(2).assert_stderr_has(equivalent);
        assert!(!result.stderr.contains("similar"), "{}", result.stderr);
    }
}

#[test]
fn etcdctl_hints_do_not_replace_hints_for_other_typos() {
    run_without_cluster(&split_words("range --keys")).assert_stderr_has("--keys-only");
    run_without_cluster(&split_words("export auth")).assert_stderr_has("--prefix auth");
    run_without_cluster(&split_words("export lock")).assert_stderr_has("--prefix lock");
}

#[test]
fn unknown_option_error_does_not_suggest_passing_the_option_as_a_value() {
    let result = run_without_cluster(&split_words("put k v --ignore-lease"));
    assert!(
        !result
            .assert_fails_with(2)
            .stderr
            .contains("-- --ignore-lease"),
        "{}",
        result.stderr
    );
}

#[test]
fn a_transaction_can_report_a_false_condition_by_its_exit_status() {
    let env = TestEnv::new(1);
    let create = r#"{"if":[{"key":"a","exists":false}],"then":[{"put":"a","value":"1"}]}"#;
    for (line, status) in [("txn --exit-code", 0), ("txn --exit-code", 4), ("txn", 0)] {
        env.run_with_input(cli_command().args(split_words(line)), create)
            .assert_exit_code(status);
    }
}
