//! The commands that use older revisions: `history`, `diff` and `revert`.

use std::io::Read;
use std::process::{Child, Stdio};

use raft_kv::client::api::{KeyRange, Put, STEPS_MAX, Step, Transaction};
use raft_kv::fake::Fault;
use serde_json::json;
use xtask_process::hermetic_command;

use crate::common::{Ran, World, alone, words};

/// Runs a command line without quotes. The timeout is long, because commands with much data are
/// slow on a busy machine.
fn cli(world: &World, line: &str) -> Ran {
    world.cli(&words(&format!("--timeout=30s {line}")))
}

fn run_all(world: &World, lines: &[&str]) {
    world.shell(&[], &lines.join("\n")).exits(0);
}

/// A cluster in which revision 4 is good, and revisions 5 to 7 create, change and delete a key.
fn after_a_mistake() -> World {
    let world = World::new(1);
    let good = ["put app/a 1", "put app/b 2", "put app/same 3"];
    let bad = ["put app/new 4", "put app/a 5", "delete app/b"];
    run_all(&world, &[&good[..], &bad, &["put other 6"]].concat());
    world
}

/// Puts the keys `app/00000` and so on, with values of this size. Returns the last revision.
pub(crate) fn fill(world: &World, count: usize, value_bytes: usize) -> u64 {
    let put = |number| {
        Step::Put(Put::new(
            format!("app/{number:05}"),
            "v".repeat(value_bytes),
        ))
    };
    let puts: Vec<Step> = (0..count).map(put).collect();
    let client = world.client();

    for puts in puts.chunks((1 << 20) / (value_bytes + 200)) {
        let mut transaction = client.transaction();
        for chunk in puts.chunks(STEPS_MAX) {
            transaction = transaction.then(Step::Transaction(Transaction {
                then: chunk.to_vec(),
                ..Transaction::default()
            }));
        }
        world.runtime.block_on(transaction.send()).unwrap();
    }
    revision(world)
}

/// Deletes the keys that [`fill`] has put.
fn delete_all(world: &World) {
    let deletion = world.client().delete(KeyRange::Prefix("app/".into()));
    world.runtime.block_on(deletion.send()).unwrap();
}

fn revision(world: &World) -> u64 {
    world.cluster.store(|store| store.revision())
}

#[test]
fn history_lists_the_changes_and_ends() {
    let world = after_a_mistake();

    cli(&world, "history app/b").ok("3\tput\tapp/b\t2\n7\tdelete\tapp/b\n");
    cli(&world, "history --prefix app/ --from 5 --to 6")
        .ok("5\tput\tapp/new\t4\n6\tput\tapp/a\t5\n");
    cli(&world, "history --all --from 7 --summary")
        .ok("7\t0 put\t1 deleted\tapp/b\n8\t1 put\t0 deleted\tother\n");

    let changes = cli(&world, "-o json history app/a --prev").json();
    assert_eq!(changes.len(), 2);
    assert_eq!(changes[1]["previous"]["value"], "1");

    let no_key = cli(&world, "history app/");
    no_key.only_notes("no changes").says("--prefix app/");
    cli(&world, "history app/a --from 9")
        .fails(9)
        .says("8 is the newest");
}

#[test]
fn a_limit_counts_whole_revisions_and_names_the_next_one() {
    let world = World::new(1);
    fill(&world, 2, 1);
    run_all(&world, &["put other 1", "put app/later 2"]);

    let first = cli(&world, "history --prefix app/ --limit 1");
    first.exits(0).says("continue with --from 4");
    assert_eq!(first.out, "2\tput\tapp/00000\tv\n2\tput\tapp/00001\tv\n");

    cli(&world, "history --prefix app/ --limit 1 --from 4").ok("4\tput\tapp/later\t2\n");
}

#[test]
fn history_starts_after_a_compaction() {
    let world = after_a_mistake();
    cli(&world, "compact 6").exits(0);

    let listed = cli(&world, "history --prefix app/");
    listed.exits(0).says("before revision 6 is compacted");
    assert_eq!(listed.out, "6\tput\tapp/a\t5\n7\tdelete\tapp/b\n");

    cli(&world, "history app/a --from 5")
        .fails(8)
        .says("--from 6");
    cli(&world, "history app/a --to 5").fails(8);
}

#[test]
fn diff_compares_two_revisions() {
    let world = after_a_mistake();

    cli(&world, "diff --prefix app/ --from 4")
        .ok("change\tapp/a\t1\t5\ndelete\tapp/b\t2\ncreate\tapp/new\t4\n");
    cli(&world, "diff --all --from 7 --to 6 --keys-only").ok("create\tapp/b\n");
    assert_eq!(
        cli(&world, "-o json diff app/b --from 4").json(),
        [json!({"type": "delete", "key": "app/b", "old": "2", "new": null})]
    );

    cli(&world, "diff app/same --from 4 --exit-code").ok("");
    cli(&world, "diff app/a --from 4 --exit-code").exits(4);
    cli(&world, "compact 5").exits(0);
    cli(&world, "diff app/a --from 4").fails(8);
}

#[test]
fn diff_compares_with_a_file_in_any_order() {
    let world = after_a_mistake();
    let diff = |input: &str| {
        let mut command = world.command(&words("diff --prefix app/ --file -"));
        world.run(&mut command, input)
    };

    let old = cli(&world, "-o json range --prefix app/ --rev 4").out;
    diff(&old).ok("change\tapp/a\t1\t5\ndelete\tapp/b\t2\ncreate\tapp/new\t4\n");

    diff(
        r#"{"key":"app/same","value":"3"}
        {"key":"outside","value":"1"}
        {"key":"app/a","value":"5"}"#,
    )
    .ok("create\tapp/new\t4\n");
    diff(&old.repeat(2)).fails(2).says("more than once");

    // A truncated file must not look as if keys were new.
    diff(&old[..old.len() / 2]).fails(2).says("truncated");
}

#[test]
fn diff_warns_if_the_export_has_fewer_keys_than_are_selected() {
    let world = after_a_mistake();
    let export = cli(&world, "export --prefix app/").out;
    let diff = |line| world.run(&mut world.command(&words(line)), &export);

    diff("diff --prefix app/a --file -").ok("");
    let wider = diff("diff --all --file -");
    wider.exits(0).says(r#"only keys that start with "app/""#);
    assert_eq!(wider.out, "create\tother\t6\n");
}

#[test]
fn a_revert_without_changes_says_what_may_be_mistyped() {
    let world = after_a_mistake();

    let revision = cli(&world, "revert --prefix app/ --to 7");
    revision.exits(0).says("name the one before it");
    let prefix = cli(&world, "revert --prefix apps/ --to 4");
    prefix.exits(0).says("no such key, now or at revision 4");
}

#[test]
fn revert_restores_the_keys_at_one_revision_and_can_be_undone() {
    let world = after_a_mistake();
    let preview = "change\tapp/a\t5\t1\ncreate\tapp/b\t2\ndelete\tapp/new\t4\n";

    let reverted = cli(&world, "revert --prefix app/ --to 4 --yes");
    reverted.exits(0).says("this also undoes later writes");
    let result = format!(
        "OK 9; to undo this revert: raft-cli revert --prefix app/ --to 8 --endpoints {}\n",
        world.endpoints()
    );
    assert_eq!(reverted.out, format!("{preview}{result}"));
    cli(&world, "range --prefix app/").ok("app/a\t1\napp/b\t2\napp/same\t3\n");
    cli(&world, "get other").ok("6\n");
    // Watchers of a key that already had the old value see no change.
    cli(&world, "history app/same").ok("4\tput\tapp/same\t3\n");

    let again = cli(&world, "revert --prefix app/ --to 4");
    assert_eq!(again.exits(0).out, "nothing to revert\n");

    cli(&world, "revert --prefix app/ --to 8 --yes").exits(0);
    cli(&world, "diff --all --from 8").ok("");
}

#[test]
fn an_export_of_an_old_revision_brings_back_only_the_deleted_keys() {
    let world = after_a_mistake();
    let old = cli(&world, "export --prefix app/ --rev 4").out;

    let mut import = world.command(&words("import --skip-existing"));
    world.run(&mut import, &old).exits(0);
    cli(&world, "diff --all --from 8").ok("create\tapp/b\t2\n");
}

#[test]
fn revert_changes_nothing_without_consent_or_history() {
    let world = after_a_mistake();

    let unasked = cli(&world, "revert --prefix app/ --to 4");
    assert_eq!(unasked.exits(2).says("add --yes").out.lines().count(), 3);

    let dry = cli(&world, "revert --prefix app/ --to 4 --dry-run --yes");
    dry.exits(0).says("--if-unchanged-since 8");
    assert!(
        dry.out
            .ends_with("would create 1 key, change 1 key, delete 1 key\n")
    );

    cli(&world, "revert --all --to 9 --yes").fails(9);
    cli(&world, "compact 5").exits(0);
    cli(&world, "revert --all --to 4 --yes")
        .fails(8)
        .says("5 is the oldest");
    assert_eq!(revision(&world), 8);
}

#[test]
fn a_script_can_apply_exactly_its_dry_run() {
    let world = after_a_mistake();
    let revert = |since| {
        let line = format!("revert --prefix app/ --to 4 --yes --if-unchanged-since {since}");
        cli(&world, &line)
    };

    revert(6)
        .fails(4)
        .says(r#""app/b" was deleted at revision 7"#);
    revert(7).exits(0);
    assert_eq!(revision(&world), 9);
}

#[test]
fn wrong_selections_are_refused() {
    for line in [
        "history",
        "history a --prefix b",
        "history a --from 3 --to 2",
        "history a --prev",
        "diff a",
        "diff a --from 2 --file f",
        "revert --to 2",
        "revert a",
        "revert a --to 0",
        "revert --prefix= --to 2 --yes",
    ] {
        alone(&words(line)).fails(2);
    }
    alone(&words("export app/"))
        .fails(2)
        .says("use --prefix app/");
}

#[test]
fn revert_skips_keys_that_could_be_locks() {
    let world = World::new(1);
    run_all(
        &world,
        &[
            "put app/released 1 --ttl 1h",
            "put app/plain-now 1 --ttl 1h",
            "put app/leased-now 1",
            "put app/plain 1",
            "delete app/released",
            "put app/plain-now 2",
            "put app/leased-now 2 --ttl 1h",
            "put app/held 2 --ttl 1h",
            "delete app/plain",
        ],
    );

    let reverted = cli(&world, "-o json revert --prefix app/ --to 5 --yes").json();
    let skipped = reverted.iter().filter(|line| line["type"] == "skip");
    let skipped: Vec<_> = skipped.map(|line| &line["key"]).collect();
    assert_eq!(skipped, ["app/held", "app/plain-now", "app/released"]);
    cli(&world, "diff --all --from 10").ok("change\tapp/leased-now\t2\t1\ncreate\tapp/plain\t1\n");

    cli(&world, "revert --prefix app/ --to 5 --yes").exits(0);

    // A key that was created again may be a lock, whatever it was before.
    run_all(&world, &["delete app/plain", "put app/plain 2 --ttl 1h"]);
    cli(&world, "revert app/plain --to 5 --yes")
        .exits(9)
        .says("nothing was reverted");
}

#[test]
fn revert_takes_back_a_mistaken_lease() {
    let world = World::new(1);
    run_all(&world, &["put a 1", "put a 1 --ttl 1h"]);

    let reverted = cli(&world, "revert a --to 2 --yes");

    assert!(
        reverted
            .exits(0)
            .says("cannot undo")
            .out
            .ends_with("OK 4\n")
    );
    assert!(cli(&world, "-o json get a").json()[0]["lease"].is_null());
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_change_that_exceeds_the_history_warns_and_promises_no_way_back() {
    let record = |number| format!(r#"{{"key":"app/{number:05}","value":""}}"#);
    let records: String = (0..18).map(record).collect();

    for line in [
        "revert --all --to 1 --yes",
        "import --overwrite",
        "delete --all",
    ] {
        let world = World::new(1);
        let before = fill(&world, 18, 1_000_000);

        let ran = world.run(&mut world.command(&words(line)), &records);

        ran.exits(0).says("too large for the history");
        assert!(!ran.out.contains("revert"), "{line}");
        cli(&world, &format!("get app/00000 --rev {before}")).fails(8);
    }
}

#[test]
fn a_small_deletion_warns_only_if_it_cannot_be_measured() {
    let world = World::new(1);
    fill(&world, 20, 1);
    cli(&world, "delete --prefix app/").ok("20\n");

    fill(&world, 20, 1);
    world.cluster.refuse_queries();
    let ran = cli(&world, "delete --prefix app/");

    ran.says("cannot measure").says("too large for the history");
    assert_eq!(ran.exits(0).out, "20\n");
}

/// A revert that is blocked in its preview, because the test does not read its long output.
struct HeldRevert(Child);

impl HeldRevert {
    /// Deletes some keys by mistake, but not `app/same`, and starts a revert that restores them.
    fn start(world: &World) -> HeldRevert {
        fill(world, 100, 10_000);
        cli(world, "put app/same 1").exits(0);
        let good = revision(world);
        let deletion = world.client().delete(KeyRange::Prefix("app/0".into()));
        world.runtime.block_on(deletion.send()).unwrap();

        let line = format!("--timeout=30s revert --prefix app/ --to {good} --yes");
        let mut child = world
            .command(&words(&line))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        HeldRevert(child)
    }

    /// Returns the exit status and standard error.
    fn finish(self) -> (i32, String) {
        let output = self.0.wait_with_output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        (output.status.code().unwrap(), err)
    }
}

#[test]
fn revert_fails_if_a_key_changes_after_the_preview() {
    for (changes, reason) in [
        (&["put app/00007 x"][..], r#""app/00007" was created"#),
        (&["put app/same 2"], r#""app/same" was changed"#),
        // These changes leave no trace in the current keys.
        (&["delete app/same"], r#""app/same" was deleted"#),
        (&["put app/x 1", "delete app/x"], r#""app/x" was created"#),
    ] {
        let world = World::new(1);
        let revert = HeldRevert::start(&world);
        run_all(&world, changes);
        let before = revision(&world);

        let (status, err) = revert.finish();
        assert!(status == 4 && err.contains(reason), "{changes:?}: {err}");
        assert_eq!(revision(&world), before);
    }
}

#[test]
fn a_compaction_after_the_preview_matters_only_if_it_could_hide_a_change() {
    for (writes, expected) in [(1, 0), (2, 8)] {
        let world = World::new(1);
        let revert = HeldRevert::start(&world);
        run_all(&world, &vec!["put other 1"; writes]);
        cli(&world, &format!("compact {}", revision(&world))).exits(0);

        let (status, err) = revert.finish();
        assert_eq!(status, expected, "{err}");
        let keys = if status == 0 { "101\n" } else { "1\n" };
        cli(&world, "range --prefix app/ --count").ok(keys);
    }
}

#[test]
fn a_closed_output_is_not_a_successful_revert() {
    let world = World::new(1);
    let mut revert = HeldRevert::start(&world);
    drop(revert.0.stdout.take());

    let (status, err) = revert.finish();
    assert!(status == 1 && err.contains("nothing was changed"), "{err}");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn ten_thousand_keys_come_back_or_go_at_one_revision() {
    let world = World::new(1);
    // With their keys, the values have nearly 1.5 MiB.
    let good = fill(&world, 10_000, 148);
    delete_all(&world);

    let reverted = cli(&world, &format!("revert --prefix app/ --to {good} --yes"));
    assert_eq!(reverted.exits(0).err, "");
    cli(
        &world,
        &format!("history --all --from {} --summary", good + 1),
    )
    .ok(&format!(
        "{}\t0 put\t10000 deleted\tapp/00000 …\n{}\t10000 put\t0 deleted\tapp/00000 …\n",
        good + 1,
        good + 2
    ));
    cli(&world, &format!("diff --all --from {good}")).ok("");

    cli(&world, "revert --prefix app/ --to 1 --yes").exits(0);
    cli(&world, "range --count").ok("0\n");
    assert_eq!(revision(&world), good + 3);
}

#[test]
fn a_large_revert_says_that_it_is_not_atomic_and_can_be_continued() {
    let world = World::new(1);
    let good = fill(&world, 7, 500_000);
    delete_all(&world);
    let line = format!("revert --prefix app/ --to {good} --yes");

    // The permission check and the first transaction succeed.
    world.cluster.fault([Fault::Nothing; 2]);
    world
        .cluster
        .fault([Fault::LostAndUnknown, Fault::EndSession]);
    let stopped = cli(&world, &line);
    stopped.exits(7).says("not atomic: it takes 3 transactions");
    stopped.says("stopped after at least 3 of 7 keys");

    cli(&world, &line).exits(0).says("it takes 2 transactions");
    cli(&world, &format!("diff --all --from {good}")).ok("");
}

#[test]
fn a_large_revert_does_not_start_without_the_right_to_finish() {
    let world = World::new(1);
    let good = fill(&world, 4, 500_000);
    delete_all(&world);
    world.cluster.set_user("admin");
    let user = "user add web --allow r:app/* --allow w:[app/,app/00003)";
    run_all(&world, &[user, "access close"]);

    world.cluster.set_user("web");
    let refused = cli(&world, &format!("revert --prefix app/ --to {good} --yes"));
    refused.exits(9).says("user allow web 'rw:app/*'");
    assert_eq!(revision(&world), good + 1);
    cli(&world, "history --all").fails(9);
}

/// Follows the advice of `history`, as a new user would.
#[test]
#[ignore = "needs script"]
#[cfg(target_os = "linux")]
fn at_a_terminal_history_names_the_revert_and_revert_asks() {
    let world = World::new(1);
    fill(&world, 12, 50);
    delete_all(&world);
    cli(&world, "put app/later 1").exits(0);
    let at_terminal = |arguments: &str, answer: &str| {
        let line = format!("{} {arguments}", crate::common::quoted_program());
        let mut script = hermetic_command("script");
        script.args(["--quiet", "/dev/null", "--command", &line]);
        // At such a terminal, the line editor does not discard what was typed ahead.
        world.run(script.env("TERM", "dumb"), answer).out
    };

    let listed = at_terminal("history --prefix app/ --summary", "");
    let advice = listed
        .lines()
        .filter_map(|line| line.split_once(": raft-cli "));
    let advice: Vec<&str> = advice.map(|(_, command)| command).collect();
    let revert = |to| {
        format!(
            "revert --prefix app/ --to {to} --endpoints {}",
            world.endpoints()
        )
    };
    assert_eq!(advice, [revert(2), revert(3)]);
    let advice = advice[0];

    let declined = at_terminal(advice, "n\n");
    assert!(declined.contains("… and 2 more"), "{declined}");
    assert!(
        declined.contains("create 12 keys, delete 1 key? [y/N]"),
        "{declined}"
    );
    assert_eq!(revision(&world), 4);

    at_terminal(advice, "y\n");
    cli(&world, "diff --all --from 2").ok("");
}
