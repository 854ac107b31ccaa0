//! `user`, `role` and `access`, against a fake cluster that treats all clients as one user.

use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::common::{TestEnv, cli_command, run_with_input, run_without_cluster};

#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_admin_manages_users_and_enables_authentication() {
    let env = TestEnv::new(3);
    env.cluster.set_user("admin");
    let cli = |arguments: &[&str]| env.run_cli(arguments);
    let open = "open: every client with a certificate or a token has full access\n";
    let shown = cli(&["access", "show"]);
    assert!(
        shown.stdout.starts_with(open) && shown.stdout.contains("no users"),
        "{shown:?}"
    );
    // Authentication without users would lock out all applications.
    let rejected = cli(&["access", "close"]);
    rejected.assert_exit_code(9).assert_stderr_has("no users");
    let web = [
        "user",
        "add",
        "web",
        "--allow",
        "rw:/app/web/*",
        "--allow",
        "r:/shared",
    ];
    cli(&web).assert_prints("added user web\n");
    cli(&["role", "add", "backend", "--allow", "rw:/app/*"]).assert_prints("added role backend\n");
    cli(&["user", "add", "worker", "--role", "backend"]).assert_prints("added user worker\n");
    cli(&["user", "deny", "web", "w:/app/web/*"])
        .assert_prints("user web still has: r:/app/web/*  r:/shared\n");
    let token = cli(&["user", "token", "worker", "--days", "90"]);
    assert!(token.stdout.starts_with("rkv_worker_"), "{token:?}");
    let users = "\
NAME    ROLES    GRANTS                   TOKENS                 DATA  LIMIT
admin   –        everything               0                      0 B   –
web     –        r:/app/web/*  r:/shared  0                      0 B   60 %
worker  backend  –                        1, expires in 90 days  0 B   20 %
";
    cli(&["user", "limit", "web", "60"]).assert_prints("changed user web\n");
    cli(&["role", "limit", "backend", "20"]).assert_prints("changed role backend\n");
    cli(&["user", "list"]).assert_prints(users);
    cli(&["role", "list"]).assert_prints(
        "\
NAME     GRANTS     LIMIT
backend  rw:/app/*  20 %
",
    );
    // Each of these commands is rejected, some with a hint.
    for (arguments, status, hint) in [
        (&["user", "add", "web"][..], 9, "user allow"),
        (
            &["role", "remove", "backend"],
            9,
            "user deny worker --role backend",
        ),
        (&["user", "allow", "other", "r:a"], 3, ""),
        (&["user", "remove", "admin"], 9, ""),
        (&["user", "add", "a b"], 2, ""),
        (&["user", "allow", "web", "x:a"], 2, ""),
        (&["user", "allow", "web"], 2, ""),
    ] {
        cli(arguments)
            .assert_exit_code(status)
            .assert_stderr_has(hint);
    }
    let closed = "closed: authentication is enabled, and permissions are enforced\n";
    cli(&["access", "close"]).assert_prints(closed);
    cli(&["access", "show"]).assert_prints(closed);

    // The users and roles can be saved in a file, and set from it.
    let file = tempfile::NamedTempFile::new().unwrap();
    let shown = cli(&["-o", "json", "access", "show"]);
    assert_eq!(
        shown.json_lines()[0]["users"]["web"]["grants"],
        json!(["r:/app/web/*", "r:/shared"])
    );
    std::fs::write(file.path(), &shown.stdout).unwrap();
    let path = file.path().to_str().unwrap();
    cli(&["access", "open"]).assert_prints(open);
    // An outdated file must not silently restore revoked permissions and tokens.
    let outdated = cli(&["access", "set", path]);
    outdated
        .assert_exit_code(9)
        .assert_stderr_has("remove `version`");
    let mut document: Value = serde_json::from_str(&shown.stdout).unwrap();
    document.as_object_mut().unwrap().remove("version");
    std::fs::write(file.path(), document.to_string()).unwrap();
    cli(&["access", "set", path]).assert_prints(&format!("2 users, 1 role\n{closed}"));
    // A file that equals the current settings can be set again, even with its old version.
    std::fs::write(file.path(), &shown.stdout).unwrap();
    cli(&["access", "set", path]).assert_prints(&format!("2 users, 1 role\n{closed}"));
    document.as_object_mut().unwrap().remove("closed");
    std::fs::write(file.path(), document.to_string()).unwrap();
    cli(&["access", "set", path]).assert_prints(&format!("2 users, 1 role\n{closed}"));
    cli(&["access", "show"]).assert_prints(closed);

    // A removed name stays reserved.
    cli(&["user", "remove", "web"]).assert_prints("removed user web\n");
    cli(&["user", "add", "web"]).assert_exit_code(9);
    document["users"].as_object_mut().unwrap().remove("worker");
    document["users"].as_object_mut().unwrap().remove("web");
    std::fs::write(file.path(), document.to_string()).unwrap();
    let forgotten = cli(&["access", "set", path]);
    forgotten
        .assert_exit_code(9)
        .assert_stderr_has("lacks the user");
    let users = cli(&["-o", "json", "user", "list"]).json_lines();
    let id = users[0]["users"][1]["tokens"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let revoked = cli(&["user", "token", "worker", "--revoke", &id]);
    revoked.assert_exit_code(0);
    assert_eq!(cli(&["user", "token", "worker", "--revoke", &id]).status, 3);
}

#[test]
fn permission_error_hints_at_the_command_that_grants_the_permission() {
    let env = TestEnv::new(1);
    env.cluster.set_user("admin");
    env.run_cli(&["user", "add", "web", "--allow", "r:/a"])
        .assert_prints("added user web\n");
    assert_eq!(env.run_cli(&["access", "close"]).status, 0);
    env.cluster.set_user("web");
    let rejected = env.run_cli(&["-o", "json", "put", "/secret/a b", "1"]);
    rejected.assert_exit_code(9);
    assert_eq!(rejected.json_lines()[0]["error"]["code"], "refused");
    assert_eq!(
        rejected.stderr,
        format!(
            "error: user web may not write \"/secret/a b\"\n\
         hint: an admin can allow it: raft-cli user allow web 'w:/secret/a b' --endpoints {}\n",
            env.endpoints()
        )
    );
    // The key `*` is not the pattern for all keys.
    let rejected = env.run_cli(&["put", "*", "1"]);
    assert_eq!(
        rejected.stderr,
        format!(
            "error: user web may not write \"\\x2a\"\n\
         hint: an admin can allow it: raft-cli user allow web 'w:\\x2a' --endpoints {}\n",
            env.endpoints()
        )
    );
    env.cluster.set_user("admin");
    env.run_cli(&["user", "allow", "web", r"w:\x2a"])
        .assert_exit_code(0);
    env.cluster.set_user("web");
    assert_eq!(env.run_cli(&["put", "*", "1"]).status, 0);
    assert_eq!(env.run_cli(&["put", "/b", "1"]).status, 9);
    // Only an admin can disable authentication.
    env.run_cli(&["access", "open"]).assert_exit_code(9);
}

/// NATS CVE-2026-33247: credentials from arguments. No option takes a secret.
#[test]
fn a_token_needs_a_private_file_and_tls() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(file.path(), "rkv_web_short").unwrap();
    let result = run_without_cluster(&["--token-file", path, "get", "a"]);
    result.assert_exit_code(2);
    assert!(!result.stderr.contains("short"), "{result:?}");
    std::fs::write(file.path(), format!("rkv_web_{}\n", "x".repeat(43))).unwrap();
    let readable = |mode| std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(file.path(), readable(0o644)).unwrap();
    let result = run_without_cluster(&["--token-file", path, "get", "a"]);
    result.assert_exit_code(2).assert_stderr_has("chmod 600");
    std::fs::set_permissions(file.path(), readable(0o600)).unwrap();
    let result = run_with_input(
        cli_command()
            .args(["get", "a"])
            .env("RAFT_TOKEN_FILE", path),
        "",
    );
    result
        .assert_exit_code(2)
        .assert_stderr_has("a token needs TLS");
}
