//! `import --sync`, and directories as input.

use std::fs;
use std::process::Stdio;

use serde_json::json;
use tempfile::TempDir;
use xtask_process::Process;

use crate::common::{Ran, World, command, wait_until, words};
use crate::past::fill;

/// A directory with these files.
fn directory<P: AsRef<str>>(files: impl IntoIterator<Item = (P, impl AsRef<[u8]>)>) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (path, content) in files {
        let path = directory.path().join(path.as_ref());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    directory
}

fn sync(world: &World, directory: &TempDir, options: &str) -> Ran {
    let line = format!("import . --sync --prefix app/ {options}");
    world.run(
        command().args(words(line.trim())).current_dir(directory),
        "",
    )
}

fn sync_piped(world: &World, prefix: &str, input: &str) -> Ran {
    world.run(
        command().args(["import", "--sync", "--yes", "--prefix", prefix]),
        input,
    )
}

fn revision(world: &World) -> u64 {
    world.cli(&words("-o json range --count")).json()[0]["revision"]
        .as_u64()
        .unwrap()
}

#[test]
fn a_directory_is_applied_in_one_revision_and_only_once() {
    let world = World::new(1);
    let before = "put app/old 1\nput app/conf $'a\\x0ab\\x0a'\nput app/same 3\nput app-dev/a 4";
    world.shell(&[], before).exits(0);
    let config = directory([
        ("conf", "a\nc\n"),
        ("db/url", "x"),
        ("same", "3"),
        (".git/config", "secret"),
        ("db/.gitignore", "*~"),
    ]);

    let preview = "change\tapp/conf\n--- app/conf\n+++ app/conf\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n\
                   create\tapp/db/url\tx\ndelete\tapp/old\t1\n";
    assert!(
        sync(&world, &config, "--dry-run")
            .exits(4)
            .out
            .starts_with(preview)
    );
    sync(&world, &config, "").exits(2).says("--yes");
    assert_eq!(revision(&world), 5);

    let synced = sync(&world, &config, "--yes");
    assert!(synced.exits(0).out.starts_with(&format!("{preview}OK 6;")));
    world
        .cli(&["ls"])
        .ok("app-dev/a\napp/conf\napp/db/url\napp/same\n");

    sync(&world, &config, "--yes").ok("nothing to change\n");
    sync(&world, &config, "--dry-run").ok("nothing to change\n");
    assert_eq!(revision(&world), 6);
}

#[test]
fn a_log_gets_no_control_characters_and_can_do_without_values() {
    let world = World::new(1);
    let config = directory([("a", "\x1b[2K\n")]);
    let preview = |options| sync(&world, &config, options).out;

    assert!(preview("--dry-run").starts_with("create\tapp/a\t\\x1b[2K\\x0a\n"));
    assert!(preview("--dry-run --keys-only").starts_with("create\tapp/a\n"));
}

#[test]
fn an_export_brings_a_prefix_back() {
    let world = World::new(1);
    world.shell(&[], "put app/a 1\nput other 2").exits(0);
    let export = world.cli(&["export"]).out;
    world
        .shell(&[], "delete app/a\nput app/b 3\nput other 4")
        .exits(0);

    sync_piped(&world, "app/", &export)
        .exits(0)
        .says("are ignored: 1");
    world.cli(&["range"]).ok("app/a\t1\nother\t4\n");
}

#[test]
fn a_change_after_the_dry_run_stops_the_sync() {
    let world = World::new(1);
    let config = directory([("a", "1")]);
    let dry = sync(&world, &config, "--dry-run -o json");
    assert_eq!(dry.exits(4).json()[1]["preview_revision"], json!(1));

    world.cli(&words("put app/b 2")).exits(0);
    sync(&world, &config, "--yes --if-unchanged-since 1")
        .exits(4)
        .says("nothing was changed");
    world.cli(&["ls"]).ok("app/b\n");
}

#[test]
fn keys_with_a_lease_are_neither_deleted_nor_replaced() {
    let world = World::new(1);
    world.cli(&words("put app/worker up --ttl 1h")).exits(0);

    let synced = sync(&world, &directory([("a", "1")]), "--yes");
    assert!(synced.exits(0).out.contains("skip\tapp/worker\n"));
    sync(&world, &directory([("worker", "down")]), "--yes")
        .exits(9)
        .says("with a lease");
    world.cli(&["range"]).ok("app/a\t1\napp/worker\tup\n");
}

#[test]
fn input_that_would_delete_keys_by_mistake_changes_nothing() {
    let world = World::new(1);
    world.shell(&[], "put app/a 1\nput app/db/b 2").exits(0);
    let narrow = world.cli(&words("export --prefix app/db/")).out;
    let two_narrow = narrow.clone() + &world.cli(&words("export --prefix app/x/")).out;
    let list = world.cli(&words("-o json range --limit 1")).out;
    let truncated = narrow.trim_end().rsplit_once('\n').unwrap().0;

    for (prefix, input, message) in [
        ("app/", "", "is empty"),
        ("app/", "a = 1", "is not valid"),
        ("app/", r#"{"key":"ap/a","value":"1"}"#, "has no key under"),
        ("app/", &narrow, "use --prefix app/db/"),
        ("app/", &two_narrow, "use --prefix app/db/"),
        ("staging/", &narrow, "does not rename them"),
        ("app/", &list, "may be incomplete"),
        ("app/db/", truncated, "is truncated"),
        ("app", r#"{"key":"app/a","value":"1"}"#, "use --prefix app/"),
    ] {
        sync_piped(&world, prefix, input).fails(2).says(message);
    }
    sync(&world, &directory([(".gitkeep", "")]), "--yes")
        .fails(2)
        .says("has no key under");
    assert_eq!(revision(&world), 3);
}

#[test]
#[cfg(unix)]
fn no_secret_is_read_through_a_link_or_from_gits_directory() {
    let world = World::new(1);
    let config = directory([("a", "1"), (".git/config", "secret")]);
    let mut import = command();
    import
        .args(words("import .git --prefix app/"))
        .current_dir(&config);
    world.run(&mut import, "").fails(2).says("Git's own files");

    let secrets = directory([("keys/id", "secret")]);
    std::os::unix::fs::symlink(&secrets, config.path().join("b")).unwrap();
    for path in ["b/", "b/keys"] {
        let mut import = command();
        import
            .args(["import", path, "--prefix", "app/"])
            .current_dir(&config);
        world.run(&mut import, "").fails(2).says("symbolic link");
    }
    sync(&world, &config, "--yes")
        .fails(2)
        .says("symbolic link");
    assert_eq!(revision(&world), 1);
}

#[test]
fn changes_beyond_one_revision_are_rejected() {
    let world = World::new(1);
    let large = vec![0; 1 << 20];
    let config = directory([("a", &large), ("b", &large)]);
    for options in ["--yes", "--dry-run"] {
        sync(&world, &config, options)
            .exits(9)
            .says("one revision takes at most");
    }

    let too_large = directory([("a", vec![0; 2 << 20])]);
    sync(&world, &too_large, "--yes")
        .fails(9)
        .says("larger than a value");
    assert_eq!(revision(&world), 1);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_reader_sees_all_or_none_of_5000_changes_even_if_the_sync_is_killed() {
    let world = World::new(1);
    let before = fill(&world, 5000, 1);
    let config = directory((0..5000).map(|number| (format!("{number:05}"), "new")));
    let changed = || {
        world
            .cli(&words("range --prefix app/"))
            .out
            .matches("new")
            .count()
    };

    // Each attempt is killed one request later, until one has written.
    for requests in 1..1000 {
        let killed_at = world.cluster.requests(1) + requests;
        let mut command = world.command(&words("import . --sync --prefix app/ --yes"));
        let mut process =
            Process::start(command.current_dir(&config).stdout(Stdio::null())).unwrap();
        wait_until("it has sent its requests", || {
            world.cluster.requests(1) >= killed_at || process.reap().unwrap().is_some()
        });
        drop(process);

        match changed() {
            0 => {}
            5000 => break,
            some => panic!("{some} keys have changed"),
        }
    }
    assert_eq!(revision(&world), before + 1);
}
