//! `user`, `role` and `access`, against a fake cluster that treats all clients as one user.

use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use crate::common::{World, alone, command, run};

#[test]
#[ignore = "slow; use cargo xtask test"]
fn an_admin_manages_users_and_closes_access() {
    let world = World::new(3);
    world.cluster.set_user("admin");
    let cli = |arguments: &[&str]| world.cli(arguments);
    let open = "open: every client with a certificate or a token has full access\n";
    let shown = cli(&["access", "show"]);
    assert!(
        shown.out.starts_with(open) && shown.out.contains("no users"),
        "{shown:?}"
    );
    // Authentication without users would lock out all applications.
    let refused = cli(&["access", "close"]);
    refused.exits(9).says("no users");
    let web = [
        "user",
        "add",
        "web",
        "--allow",
        "rw:/app/web/*",
        "--allow",
        "r:/shared",
    ];
    cli(&web).ok("added user web\n");
    cli(&["role", "add", "backend", "--allow", "rw:/app/*"]).ok("added role backend\n");
    cli(&["user", "add", "worker", "--role", "backend"]).ok("added user worker\n");
    cli(&["user", "deny", "web", "w:/app/web/*"])
        .ok("user web still has: r:/app/web/*  r:/shared\n");
    let token = cli(&["user", "token", "worker", "--days", "90"]);
    assert!(token.out.starts_with("rkv_worker_"), "{token:?}");
    let users = "\
NAME    ROLES    GRANTS                   TOKENS                 DATA  LIMIT
admin   –        everything               0                      0 B   –
web     –        r:/app/web/*  r:/shared  0                      0 B   60 %
worker  backend  –                        1, expires in 90 days  0 B   20 %
";
    cli(&["user", "limit", "web", "60"]).ok("changed user web\n");
    cli(&["role", "limit", "backend", "20"]).ok("changed role backend\n");
    cli(&["user", "list"]).ok(users);
    cli(&["role", "list"]).ok("\
NAME     GRANTS     LIMIT
backend  rw:/app/*  20 %
");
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
        cli(arguments).exits(status).says(hint);
    }
    let closed = "closed: authentication is enabled, and permissions are enforced\n";
    cli(&["access", "close"]).ok(closed);
    cli(&["access", "show"]).ok(closed);

    // The users and roles can be saved in a file, and set from it.
    let file = tempfile::NamedTempFile::new().unwrap();
    let shown = cli(&["-o", "json", "access", "show"]);
    assert_eq!(
        shown.json()[0]["users"]["web"]["grants"],
        json!(["r:/app/web/*", "r:/shared"])
    );
    std::fs::write(file.path(), &shown.out).unwrap();
    let path = file.path().to_str().unwrap();
    cli(&["access", "open"]).ok(open);
    // An outdated file must not silently restore revoked permissions and tokens.
    let outdated = cli(&["access", "set", path]);
    outdated.exits(9).says("remove `version`");
    let mut document: Value = serde_json::from_str(&shown.out).unwrap();
    document.as_object_mut().unwrap().remove("version");
    std::fs::write(file.path(), document.to_string()).unwrap();
    cli(&["access", "set", path]).ok(&format!("2 users, 1 role\n{closed}"));
    // A file that equals the current settings can be set again, even with its old version.
    std::fs::write(file.path(), &shown.out).unwrap();
    cli(&["access", "set", path]).ok(&format!("2 users, 1 role\n{closed}"));
    document.as_object_mut().unwrap().remove("closed");
    std::fs::write(file.path(), document.to_string()).unwrap();
    cli(&["access", "set", path]).ok(&format!("2 users, 1 role\n{closed}"));
    cli(&["access", "show"]).ok(closed);

    // A removed name stays reserved.
    cli(&["user", "remove", "web"]).ok("removed user web\n");
    cli(&["user", "add", "web"]).exits(9);
    document["users"].as_object_mut().unwrap().remove("worker");
    document["users"].as_object_mut().unwrap().remove("web");
    std::fs::write(file.path(), document.to_string()).unwrap();
    let forgotten = cli(&["access", "set", path]);
    forgotten.exits(9).says("lacks the user");
    let users = cli(&["-o", "json", "user", "list"]).json();
    let id = users[0]["users"][1]["tokens"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let revoked = cli(&["user", "token", "worker", "--revoke", &id]);
    revoked.exits(0);
    assert_eq!(cli(&["user", "token", "worker", "--revoke", &id]).status, 3);
}

#[test]
fn a_refusal_names_the_command_that_allows_it() {
    let world = World::new(1);
    world.cluster.set_user("admin");
    world
        .cli(&["user", "add", "web", "--allow", "r:/a"])
        .ok("added user web\n");
    assert_eq!(world.cli(&["access", "close"]).status, 0);
    world.cluster.set_user("web");
    let refused = world.cli(&["-o", "json", "put", "/secret/a b", "1"]);
    refused.exits(9);
    assert_eq!(refused.json()[0]["error"]["code"], "refused");
    assert_eq!(
        refused.err,
        format!(
            "error: user web may not write \"/secret/a b\"\n\
         hint: an admin can allow it: raft-cli user allow web 'w:/secret/a b' --endpoints {}\n",
            world.endpoints()
        )
    );
    // The key `*` is not the pattern for all keys.
    let refused = world.cli(&["put", "*", "1"]);
    assert_eq!(
        refused.err,
        format!(
            "error: user web may not write \"\\x2a\"\n\
         hint: an admin can allow it: raft-cli user allow web 'w:\\x2a' --endpoints {}\n",
            world.endpoints()
        )
    );
    world.cluster.set_user("admin");
    world.cli(&["user", "allow", "web", r"w:\x2a"]).exits(0);
    world.cluster.set_user("web");
    assert_eq!(world.cli(&["put", "*", "1"]).status, 0);
    assert_eq!(world.cli(&["put", "/b", "1"]).status, 9);
    // Only an admin can disable authentication.
    world.cli(&["access", "open"]).exits(9);
}

/// NATS CVE-2026-33247: credentials from arguments. No option takes a secret.
#[test]
fn a_token_comes_from_a_file_and_needs_tls() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    std::fs::write(file.path(), "rkv_web_short").unwrap();
    let ran = alone(&["--token-file", path, "get", "a"]);
    ran.exits(2);
    assert!(!ran.err.contains("short"), "{ran:?}");
    std::fs::write(file.path(), format!("rkv_web_{}\n", "x".repeat(43))).unwrap();
    let readable = |mode| std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(file.path(), readable(0o644)).unwrap();
    let ran = alone(&["--token-file", path, "get", "a"]);
    ran.exits(2).says("chmod 600");
    std::fs::set_permissions(file.path(), readable(0o600)).unwrap();
    let ran = run(
        command().args(["get", "a"]).env("RAFT_TOKEN_FILE", path),
        "",
    );
    ran.exits(2).says("a token needs TLS");
}
