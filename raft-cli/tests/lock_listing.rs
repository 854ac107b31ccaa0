//! The `locks` command, which lists holders and waiters.

use serde_json::json;

use crate::common::{TestEnv, split_words};

/// Puts the key with which a client holds or waits for a lock. Returns the key.
fn put_lock_key(env: &TestEnv, name: &str, lease: &str, value: &str) -> String {
    let key = format!("{name}/{lease}");
    env.run_cli(&["put", &key, value, "--lease", lease])
        .assert_exit_code(0);
    key
}

fn grant_lease(env: &TestEnv) -> String {
    env.run_cli(&split_words("lease grant 1h"))
        .stdout
        .trim()
        .to_owned()
}

#[test]
fn locks_lists_holders_and_waiters_in_queue_order() {
    let env = TestEnv::new(1);
    env.run_cli(&["locks"]).assert_only_note("no lock is held");

    // Make the queue order differ from the key order.
    let mut leases = [grant_lease(&env), grant_lease(&env)];
    leases.sort();
    let holder = put_lock_key(&env, "jobs/a", &leases[1], "web1:7");
    let waiter = put_lock_key(&env, "jobs/a", &leases[0], "web2:\n");
    env.run_cli(&split_words("put jobs/a/stray x"))
        .assert_exit_code(0);
    // A lease alone makes no lock.
    env.run_cli(&split_words("put workers/x up --ttl 1h"))
        .assert_exit_code(0);

    let text = env.run_cli(&["locks"]).stdout;
    let rows = text.lines().map(|row| row.split_whitespace().collect());
    assert_eq!(
        rows.collect::<Vec<Vec<&str>>>(),
        [
            ["LOCK", "STATE", "TOKEN", "KEY", "VALUE"],
            ["jobs/a", "holds", "2", &holder, "web1:7"],
            ["jobs/a", "waits", "3", &waiter, r"web2:\x0a"],
            ["jobs/a", "blocks", "4", "jobs/a/stray", "x"],
        ]
    );
}

#[test]
fn locks_filters_by_name_or_prefix() {
    let env = TestEnv::new(1);
    let _guard = env.runtime.enter();
    let client = env.client();
    let held = ["jobs/a", "jobs/b", "other"]
        .map(|name| env.runtime.block_on(client.lock(name).acquire()).unwrap());

    let locks = |line| env.run_cli(&split_words(line)).json_lines().remove(0)["locks"].clone();
    let count = |line| locks(line).as_array().unwrap().len();
    assert_eq!(count("-o json locks"), 3);
    assert_eq!(count("-o json locks --prefix jobs/"), 2);
    assert_eq!(count("-o json locks free"), 0);

    let other = &locks("-o json locks other")[0];
    assert_eq!(other["name"], json!("other"));
    assert_eq!(other["holder"]["token"], json!(held[2].token()));
    assert_eq!(other["waiting_count"], json!(0));
}

#[test]
fn a_prefix_with_ordinary_keys_is_not_shown_as_a_lock() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put app/a 1\nput app/b 2\n")
        .assert_exit_code(0);

    let listed = env.run_cli(&split_words("locks app"));
    listed.assert_only_note(r#"2 other keys would block it, first "app/a""#);
    env.run_cli(&split_words("locks --all"))
        .assert_only_note("no lock is held");
}
