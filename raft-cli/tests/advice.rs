//! The commands that `raft-cli` suggests in hints work when they are pasted into a shell.
#![cfg(unix)]

use xtask_process::hermetic_command;

use crate::common::{Ran, World, quoted_program, run, words};

/// Runs a line in bash, where no environment variable names the cluster.
fn paste(line: &str) -> Ran {
    let program = quoted_program();
    let script = format!("raft-cli() {{ {program} --timeout 60s \"$@\"; }}; {line}");
    run(hermetic_command("bash").args(["-c", &script]), "")
}

/// Returns the text between the first occurrence of `words` and the end of that line.
fn after<'a>(text: &'a str, words: &str) -> &'a str {
    text.split_once(words)
        .expect(text)
        .1
        .lines()
        .next()
        .unwrap()
}

#[test]
fn a_revert_and_its_undo_can_be_pasted_for_any_key() {
    for (key, selection) in [
        ("-a", "-- -a"),
        ("-a", "--prefix=-"),
        (r#""it's *""#, r#""it's *""#),
        (r"$'\xff\x0a'", r"--prefix $'\xff\x0a'"),
    ] {
        let world = World::new(1);
        let cli = format!("raft-cli --endpoints {}", world.endpoints());
        world.shell(&[], &format!("put -- {key} 1")).exits(0);

        let dry = paste(&format!("{cli} revert --to 1 --dry-run {selection}"));
        let reverted = paste(after(&dry.err, "exactly these changes: "));
        world.cli(&["ls"]).ok("");

        let undo = after(&reverted.out, "to undo this revert: ");
        paste(&undo.replace("--to", "--yes --to")).exits(0);
        world.cli(&words("diff --all --from 2")).ok("");

        let dry = world.shell(&[], &format!("revert --to 1 --dry-run {selection}"));
        world
            .shell(&[], after(&dry.err, "exactly these changes: "))
            .exits(0);
        world.cli(&["ls"]).ok("");
    }
}

#[test]
fn a_hint_names_the_cluster() {
    let world = World::new(1);
    world.cluster.set_user("admin");
    world.shell(&[], "role add r\nuser add u --role r").exits(0);

    let refused = world.cli(&words("role remove r"));
    paste(refused.err.split('`').nth(1).unwrap()).exits(0);
    world.cli(&words("role remove r")).exits(0);

    let refused = world.cli(&["txn", r#"{"then":[{"put":"a","value":"'"}]}"#]);
    paste(after(&refused.err, "type: ")).exits(0);
    world.cli(&words("get a")).ok("'\n");
}

#[test]
fn a_failed_watch_names_the_whole_command_that_continues() {
    let world = World::new(1);
    world.shell(&[], "put a 1\nput -- -a 1").exits(0);

    for keys in ["a --", "a b --", "-- -a"] {
        let line = format!("watch --rev 1 --count 1 {keys} printenv IS_REPAIRED");
        let failed = world.cli(&words(&line));
        paste(&format!(
            "IS_REPAIRED=yes {}",
            after(&failed.err, "to continue: ")
        ))
        .ok("yes\n");
    }
}
