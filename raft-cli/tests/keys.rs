//! How commands select keys by name or prefix, and the hints for a probably mistaken selection.

use serde_json::json;

use crate::common::{World, words};

/// A cluster with two keys under `app/`, and one key under `billing/`.
pub(crate) fn world() -> World {
    let world = World::new(1);
    let lines = "put app/a 1\nput app/b 2\nput billing/secret 3\n";
    world.shell(&[], lines).exits(0);
    world
}

#[test]
fn a_key_is_one_key() {
    let world = world();
    world.cli(&["range", "app/a"]).ok("app/a\t1\n");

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
        let ran = world.cli(&words(line));
        assert_eq!(ran.exits(status).out, out, "{line}");
        ran.says("use --prefix app/\n");
    }
    world.cli(&["range", "app"]).only_notes("--prefix app\n");
    world.cli(&["range", "--count"]).ok("3\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_prefix_means_the_same_in_every_command() {
    let world = world();
    for (command, out) in [
        ("get", "app/a\t1\napp/b\t2\n"),
        ("range", "app/a\t1\napp/b\t2\n"),
        ("ls", "app/a\napp/b\n"),
        ("delete --dry-run", "app/a\napp/b\n"),
        ("watch --rev 3 --count 1", "3\tput\tapp/b\t2\n"),
        ("history --from 3", "3\tput\tapp/b\t2\n"),
        ("diff --from 2", "create\tapp/b\t2\n"),
        (
            "revert --to 2 --dry-run",
            "delete\tapp/b\t2\nwould delete 1 key\n",
        ),
        ("locks", ""),
    ] {
        for prefix in ["--prefix app/", "--prefix=app/", "app/ --prefix"] {
            let line = format!("{command} {prefix}");
            assert_eq!(world.cli(&words(&line)).exits(0).out, out, "{line}");
        }
    }

    world
        .shell(&[], "raft-cli delete app/ --prefix --yes\n")
        .ok("2\n");
    world.cli(&["ls"]).ok("billing/secret\n");
}

#[test]
fn a_dry_run_deletes_nothing() {
    let world = world();
    let all = world.cli(&words("delete --all --dry-run"));
    all.exits(0).says("3 keys would be deleted");
    let one = world.cli(&words("delete app/a --dry-run --prev"));
    assert_eq!(one.out, "app/a\t1\n");
    let listed = world.cli(&words("-o json delete --prefix app/ --dry-run"));
    assert_eq!(listed.json()[0]["count"], json!(2));

    world.cli(&["range", "--count"]).ok("3\n");
}

#[test]
fn a_value_can_start_with_an_at_sign() {
    let world = World::new(1);
    let refused = world.cli(&words("put mail @home"));
    refused.fails(2).says("the text @home, add --literal");

    let lines = "put mail @home --literal\ncas mail @home - --literal\nget mail\n";
    world.shell(&[], lines).ok("OK 2\nOK 3\n-\n");
}

#[test]
fn the_shell_stores_json_as_it_was_typed() {
    let world = World::new(1);
    let ran = world.shell(&[], "put j {\"a\": 1}\nput j {\"a\":2,}\nget j\n");
    assert_eq!(ran.exits(2).out, "OK 2\n{\"a\": 1}\n");
    ran.says("line 2: ").says("not valid JSON");
}
