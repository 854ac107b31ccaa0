//! The `locks` command, which lists holders and waiters.

use serde_json::json;

use crate::common::{World, words};

/// Puts the key with which a client holds or waits for a lock. Returns the key.
fn enter(world: &World, name: &str, lease: &str, value: &str) -> String {
    let key = format!("{name}/{lease}");
    world.cli(&["put", &key, value, "--lease", lease]).exits(0);
    key
}

fn grant(world: &World) -> String {
    world.cli(&words("lease grant 1h")).out.trim().to_owned()
}

#[test]
fn holders_and_queues_are_listed_in_order() {
    let world = World::new(1);
    world.cli(&["locks"]).only_notes("no lock is held");

    // Make the queue order differ from the key order.
    let mut leases = [grant(&world), grant(&world)];
    leases.sort();
    let holder = enter(&world, "jobs/a", &leases[1], "web1:7");
    let waiter = enter(&world, "jobs/a", &leases[0], "web2:\n");
    world.cli(&words("put jobs/a/stray x")).exits(0);
    // A lease alone makes no lock.
    world.cli(&words("put workers/x up --ttl 1h")).exits(0);

    let text = world.cli(&["locks"]).out;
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
fn a_name_or_a_prefix_selects_locks() {
    let world = World::new(1);
    let _guard = world.runtime.enter();
    let client = world.client();
    let held = ["jobs/a", "jobs/b", "other"]
        .map(|name| world.runtime.block_on(client.lock(name).acquire()).unwrap());

    let locks = |line| world.cli(&words(line)).json().remove(0)["locks"].clone();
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
fn a_folder_of_ordinary_keys_is_not_shown_as_a_lock() {
    let world = World::new(1);
    world.shell(&[], "put app/a 1\nput app/b 2\n").exits(0);

    let listed = world.cli(&words("locks app"));
    listed.only_notes(r#"2 other keys would block it, first "app/a""#);
    world
        .cli(&words("locks --all"))
        .only_notes("no lock is held");
}
