//! Usage errors, environment variables, and clusters that cannot be reached.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use serde_json::json;
use xtask_process::hermetic_command;
use xtask_testing::free_ports::addresses;

use crate::common::{
    SHORT_TIMEOUT, TestEnv, cli_command, in_parallel, run_with_input, run_without_cluster,
    split_words,
};

/// The longest time that a command may take: much longer than its `--timeout`, and much shorter
/// than its `RAFT_TIMEOUT`.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "slow; use cargo xtask test"]
fn usage_errors_exit_with_2_and_print_only_to_stderr() {
    let wrong: &[&[&str]] = &[
        &[],
        &["frobnicate"],
        &["put", "a"],
        &["get"],
        &["--timeout", "5", "get", "a"],
        &["--timeout", "0s", "get", "a"],
        &["-o", "yaml", "get", "a"],
        &["--endpoints", "nowhere", "get", "a"],
        &["--endpoints", "a:1,b:x", "get", "a"],
        &["range", "a", "--prefix", "b"],
        &["delete", "a", "--prefix", "--if-rev", "2"],
        &["bench", "--value-size", "8"],
        &["bench", "--all-nodes"],
        &["elect", "--observe", "e", "--ttl", "5s"],
        &["certs", "show", "a", "--dir", "b"],
        &["watch", "a", "--"],
        &["put", "a", "1", "--if-lock", "l"],
        &["put", "a", "1", "--lease", "0"],
        &["put", "a", "1", "--lease", "jobs/1f"],
        &["put", "a", "1", "--if-rev", "-1"],
        &["put", "a", "1", "--lease", "7", "--ttl", "5s"],
        &["put", "a", "1", "--ttl", "900ms"],
        &["get", "a", "--rev", "0"],
        &["watch", "a", "b", "--prefix"],
        &["watch", "a", "--count", "0"],
        &["lease", "grant", "0"],
        &["elect", "e"],
        &["compact"],
        &["lock"],
        &["lock", "a", "--try", "--wait", "1s"],
        &["lock", "a", "--ttl", "900ms"],
        &["lock", "a", "--limit", "0"],
        &["lock", "a", "--limit", "201"],
        &["lock", "a", "--release"],
        &["lock", "a", "--lease", "1", "--ttl", "5s"],
        &["lock", "a", "--lease", "1", "--", "true"],
        &["import", "--sync"],
        &["import", "--yes"],
        &["watch", "a", "--batch"],
        &["lock", "a", "true"],
        &["lock", "a", "--"],
        &["elect", "a", "v", "--"],
        &["elect", "a", "--", "true"],
        &["elect", "a", "v", "--observe"],
        &["elect", "a", "--observe", "--", "true"],
        &["elect", "a", "v", "--once"],
        &["put", "", "1"],
        &["put", "a", "1", "--if-lock", ":1"],
        &["get", ""],
        &["cas", "", "1", "2"],
        &["delete"],
        &["delete", ""],
        &["delete", "--prefix"],
        &["rm", ""],
        &["watch", ""],
        &["lock", "", "--", "true"],
        &["elect", "", "v"],
        &["lease", "revoke", "0"],
        &["lease", "keep-alive", "1", "--once", "--repeat"],
        &["txn", "{}"],
    ];
    for arguments in wrong {
        let result = run_with_input(cli_command().args(*arguments), "");
        result.assert_fails_with(2);
        assert!(!result.stderr.is_empty());
    }
    let result = run_without_cluster(&["--endpoints", "nowhere", "get", "a"]);
    result.assert_stderr_starts_with("error: \"nowhere\" is not an endpoint");
    let result = run_without_cluster(&["--endpoints", "http://u:secret@a:1", "get", "a"]);
    result.assert_stderr_starts_with("error: \"***@a:1\" is not an endpoint");
}

#[test]
fn common_mistakes_get_a_hint() {
    for (arguments, message) in [
        (
            &["range", "--prefix"][..],
            "put the prefix after the option",
        ),
        (&["watch", "--", "reload"], "KEY is missing"),
        (&["range", ""], "a key must not be empty"),
    ] {
        run_with_input(cli_command().args(arguments), "")
            .assert_exit_code(2)
            .assert_stderr_has(message);
        // The shell prints the hint on the same line.
        let line = arguments.iter().map(|word| format!("'{word}' "));
        let result = run_with_input(cli_command().arg("shell"), &line.collect::<String>());
        let first = result.stderr.lines().next().unwrap();
        assert!(first.contains(message), "{arguments:?}: {}", result.stderr);
    }
}

#[test]
fn usage_line_omits_options_set_by_environment_variables() {
    let mut put = cli_command();
    put.env("RAFT_ENDPOINTS", "127.0.0.1:1");
    let result = run_with_input(put.args(["put", "a"]), "");
    let usage = "Usage: raft-cli put [OPTIONS] <KEY> <VALUE>\n";
    result.assert_stderr_has(usage);
}

/// There is no server, so the client must check the file first.
#[test]
fn an_invalid_backup_path_is_rejected_before_connecting() {
    let home = tempfile::tempdir().unwrap();
    let save = |file: &std::path::Path| {
        let result = run_with_input(cli_command().args(["snapshot", "save"]).arg(file), "");
        result.assert_exit_code(2);
        result.stderr
    };
    let message = save(&home.path().join("none/x.snap"));
    assert!(message.contains("there is no directory"), "{message}");
    let message = save(home.path());
    assert!(message.contains("is a directory"), "{message}");
    std::fs::write(home.path().join("x.snap"), "mine").unwrap();
    let message = save(&home.path().join("x.snap"));
    assert!(message.contains("already exists"), "{message}");
}

#[test]
fn usage_errors_are_printed_as_json_with_output_json() {
    let wrong: [&[&str]; 6] = [
        &["-o", "json", "bogus"],
        &["-o", "json"],
        &["range", "x", "--limit", "0", "--output=json"],
        &["-ojson", "put", "a"],
        &["-o", "json", "delete", "--prefix", ""],
        &["-o", "json", "--endpoints", "nowhere", "get", "a"],
    ];
    for arguments in wrong {
        let result = run_with_input(cli_command().args(arguments), "");
        result.assert_exit_code(2);
        assert!(!result.stderr.is_empty());
        let objects = result.json_lines();
        assert_eq!(objects.len(), 1, "{arguments:?}");
        let error = &objects[0]["error"];
        assert_eq!(
            (&error["code"], &error["maybe_applied"]),
            (&json!("usage"), &json!(false))
        );
        assert!(!error["message"].as_str().unwrap().is_empty());
    }
}

#[test]
fn an_option_overrides_its_environment_variable() {
    let result = run_with_input(
        cli_command().env("RAFT_TIMEOUT", "soon").args(["get", "a"]),
        "",
    );
    result.assert_exit_code(2).assert_stderr_has("500ms");

    let env = TestEnv::new(1);
    let endpoints = env.endpoints();
    let put = ["--endpoints", &endpoints, "put", "a", "1"];
    let result = run_with_input(
        cli_command().env("RAFT_ENDPOINTS", "nonsense").args(put),
        "",
    );
    result.assert_prints("OK 2\n");
    let result = run_with_input(
        cli_command()
            .env("RAFT_ENDPOINTS", &endpoints)
            .env("RAFT_TIMEOUT", "3s")
            .args(["get", "a"]),
        "",
    );
    result.assert_prints("1\n");
}

#[test]
fn help_lists_all_commands() {
    let help = run_with_input(cli_command().arg("--help"), "");
    help.assert_exit_code(0);
    for command in [
        "put",
        "get",
        "range",
        "ls",
        "delete",
        "txn",
        "watch",
        "lease",
        "elect",
        "export",
        "import",
        "compact",
        "status",
        "health",
        "check",
        "leader",
        "member",
        "snapshot",
        "user",
        "role",
        "access",
        "bench",
        "lock",
        "locks",
        "elect",
        "shell",
        "certs",
        "completions",
    ] {
        assert!(
            help.stdout.contains(&format!("\n  {command} ")),
            "{command}: {}",
            help.stdout
        );
    }
    let completions = run_without_cluster(&["completions", "bash"]);
    assert!(
        completions.stdout.contains("raft-cli"),
        "{}",
        completions.stderr
    );
}

#[test]
fn only_the_top_level_help_lists_the_global_options() {
    let first = run_without_cluster(&["--help"]).stdout;
    assert!(first.contains("\nLocks and leases:\n  lock ") && first.contains("--tls-dir <DIR>"));

    for line in ["put --help", "help lease grant", "member add -h"] {
        let page = run_without_cluster(&split_words(line)).stdout;
        assert!(!page.contains("--tls-dir <DIR>"), "{page}");
        assert!(page.contains("explains the global options"), "{page}");
    }
}

#[test]
fn bash_completes_after_a_subcommand() {
    let script = run_without_cluster(&["completions", "bash"]).stdout;
    let asked = r#"
        COMP_WORDS=(raft-cli member pro) COMP_CWORD=2
        _raft__cli raft-cli pro member
        echo "${COMPREPLY[@]}""#;
    let mut bash = hermetic_command("bash");
    let result = run_with_input(bash.args(["--norc", "-s"]), &format!("{script}\n{asked}\n"));
    assert_eq!(result.stdout, "promote\n", "{}", result.stderr);
}

/// Addresses on which no process listens. The kernel does not give them to the fake cluster of
/// another test.
fn closed_ports() -> Vec<String> {
    addresses(2).into_values().collect()
}

#[test]
fn without_a_server_the_error_names_every_endpoint() {
    let endpoints = closed_ports();
    let cases = [
        ["put", "a", "1"].as_slice(),
        &["get", "a"],
        &["range"],
        &["delete", "a"],
        &["leader"],
    ];
    in_parallel(cases, |arguments| {
        let started_at = Instant::now();
        let result = run_with_input(
            cli_command()
                .env("RAFT_TIMEOUT", "600s")
                .args([
                    "--endpoints",
                    &endpoints.join(","),
                    "--timeout",
                    SHORT_TIMEOUT,
                ])
                .args(arguments),
            "",
        );
        result.assert_fails_with(6);
        assert!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "it has a timeout of its own"
        );
        for endpoint in &endpoints {
            result.assert_stderr_has(endpoint.as_str());
        }
        result
            .assert_stderr_has("refused")
            .assert_stderr_has("\nhint: ");
    });
    let put = format!(
        "--endpoints {} --timeout 300ms -o json put a 1",
        endpoints[0]
    );
    let json = run_without_cluster(&split_words(&put));
    let error = &json.json_lines()[0]["error"];
    assert_eq!(
        (&error["code"], &error["maybe_applied"]),
        (&json!("unavailable"), &json!(false))
    );
}

#[test]
fn the_client_gives_up_on_a_silent_server() {
    // The kernel accepts the connection, but no process reads from it.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let started_at = Instant::now();
    let put = format!("--endpoints {endpoint} --timeout 500ms put a 1");
    let result = run_with_input(
        cli_command()
            .env("RAFT_TIMEOUT", "600s")
            .args(split_words(&put)),
        "",
    );
    result.assert_exit_code(6);
    assert!(
        started_at.elapsed() < WAIT_TIMEOUT,
        "it has a timeout of its own"
    );
    result.assert_stderr_has(&endpoint);

    let result = run_without_cluster(&[
        "--endpoints",
        &endpoint,
        "--timeout",
        SHORT_TIMEOUT,
        "get",
        "a",
    ]);
    result.assert_exit_code(6);
    let message = "connection accepted, but no answer";
    result.assert_stderr_has(message);
    let hint = "hint: the process there may be paused";
    result.assert_stderr_has(hint);
}

#[test]
fn an_unknown_host_name_has_a_clear_error() {
    let result = run_without_cluster(&split_words(
        "--endpoints nohost.invalid:7101 --timeout 2s get a",
    ));
    result.assert_exit_code(6);
    assert!(
        !result.stderr.contains("uncategorized"),
        "{}",
        result.stderr
    );
}

#[test]
fn status_and_health_report_unreachable_endpoints() {
    let endpoints = closed_ports();
    let arguments = ["--endpoints", &endpoints.join(",")].map(str::to_owned);
    let status = run_with_input(
        cli_command()
            .args(&arguments)
            .args(["-o", "json", "status"]),
        "",
    );
    status.assert_exit_code(6);
    let members = &status.json_lines()[0]["members"];
    assert_eq!(members.as_array().unwrap().len(), 2);
    assert_eq!(
        (&members[0]["role"], &members[0]["reachable"]),
        (&json!("unreachable"), &json!(false))
    );
    let health = run_with_input(cli_command().args(&arguments).arg("health"), "");
    health.assert_exit_code(10).assert_stderr_has(&endpoints[1]);
}

#[test]
fn verifying_a_backup_needs_no_certificate_or_token() {
    let backup = "tests/releases/fixtures/0.1.0/store/backup";
    for variable in ["RAFT_TLS_DIR", "RAFT_TOKEN_FILE"] {
        let mut verify = cli_command();
        verify.env(variable, "/no/such/path");
        run_with_input(verify.args(["snapshot", "verify", backup]), "").assert_exit_code(0);
    }
}
