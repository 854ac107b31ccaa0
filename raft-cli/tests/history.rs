//! The commands that use older revisions: `history`, `diff` and `revert`.

use std::io::Read;
use std::process::{Child, Stdio};

use raft_kv::client::api::{KeyRange, Put, STEPS_MAX, Step, Transaction};
use raft_kv::fake::Fault;
use serde_json::json;
use xtask_process::hermetic_command;

use crate::common::{CliOutput, TestEnv, run_without_cluster, split_words};

/// Runs a command line without quotes. The timeout is long, because commands with much data are
/// slow on a busy machine.
fn cli(env: &TestEnv, line: &str) -> CliOutput {
    env.run_cli(&split_words(&format!("--timeout=30s {line}")))
}

fn run_shell_lines(env: &TestEnv, lines: &[&str]) {
    env.run_shell(&[], &lines.join("\n")).assert_exit_code(0);
}

/// A cluster in which revision 4 is good, and revisions 5 to 7 create, change and delete a key.
fn env_with_mistaken_writes() -> TestEnv {
    let env = TestEnv::new(1);
    let good = ["put app/a 1", "put app/b 2", "put app/same 3"];
    let bad = ["put app/new 4", "put app/a 5", "delete app/b"];
    run_shell_lines(&env, &[&good[..], &bad, &["put other 6"]].concat());
    env
}

/// Puts the keys `app/00000` and so on, with values of this size. Returns the last revision.
pub(crate) fn put_numbered_keys(env: &TestEnv, count: usize, value_bytes: usize) -> u64 {
    let put = |number| {
        Step::Put(Put::new(
            format!("app/{number:05}"),
            "v".repeat(value_bytes),
        ))
    };
    let puts: Vec<Step> = (0..count).map(put).collect();
    let client = env.client();

    for puts in puts.chunks((1 << 20) / (value_bytes + 200)) {
        let mut transaction = client.transaction();
        for chunk in puts.chunks(STEPS_MAX) {
            transaction = transaction.then(Step::Transaction(Transaction {
                then: chunk.to_vec(),
                ..Transaction::default()
            }));
        }
        assert!(env.runtime.block_on(transaction.send()).unwrap().succeeded);
    }
    current_revision(env)
}

/// Deletes the keys that [`put_numbered_keys`] has put.
fn delete_numbered_keys(env: &TestEnv) {
    let deletion = env.client().delete(KeyRange::Prefix("app/".into()));
    env.runtime.block_on(deletion.send()).unwrap();
}

fn current_revision(env: &TestEnv) -> u64 {
    env.cluster.store(|store| store.revision())
}

#[test]
fn history_lists_past_changes_and_exits() {
    let env = env_with_mistaken_writes();

    cli(&env, "history app/b --values").assert_prints("3\tput\tapp/b\t2\n7\tdelete\tapp/b\n");
    cli(&env, "history --prefix app/ --from 5 --to 6 --values")
        .assert_prints("5\tput\tapp/new\t4\n6\tput\tapp/a\t5\n");
    cli(&env, "history --all --from 7 --summary")
        .assert_prints("7\t0 put\t1 deleted\tapp/b\n8\t1 put\t0 deleted\tother\n");

    let changes = cli(&env, "-o json history app/a --prev").json_lines();
    assert_eq!(changes.len(), 2);
    assert_eq!(changes[1]["previous"]["value"], "1");

    let no_key = cli(&env, "history app/");
    no_key
        .assert_only_note("no changes")
        .assert_stderr_has("--prefix app/");
    cli(&env, "history app/a --from 9")
        .assert_fails_with(9)
        .assert_stderr_has("8 is the newest");
}

#[test]
fn history_limit_counts_whole_revisions_and_names_the_next_revision() {
    let env = TestEnv::new(1);
    put_numbered_keys(&env, 2, 1);
    run_shell_lines(&env, &["put other 1", "put app/later 2"]);

    let first = cli(&env, "history --prefix app/ --limit 1 --values");
    first
        .assert_exit_code(0)
        .assert_stderr_has("continue with --from 4");
    assert_eq!(first.stdout, "2\tput\tapp/00000\tv\n2\tput\tapp/00001\tv\n");

    cli(&env, "history --prefix app/ --limit 1 --from 4 --values")
        .assert_prints("4\tput\tapp/later\t2\n");
}

#[test]
fn history_starts_at_the_oldest_uncompacted_revision() {
    let env = env_with_mistaken_writes();
    cli(&env, "compact 6").assert_exit_code(0);

    let listed = cli(&env, "history --prefix app/ --values");
    listed
        .assert_exit_code(0)
        .assert_stderr_has("before revision 6 is compacted");
    assert_eq!(listed.stdout, "6\tput\tapp/a\t5\n7\tdelete\tapp/b\n");

    cli(&env, "history app/a --from 5")
        .assert_fails_with(8)
        .assert_stderr_has("--from 6");
    cli(&env, "history app/a --to 5").assert_fails_with(8);
}

#[test]
fn diff_compares_two_revisions() {
    let env = env_with_mistaken_writes();

    cli(&env, "diff --prefix app/ --from 4 --values")
        .assert_prints("change\tapp/a\t1\t5\ndelete\tapp/b\t2\ncreate\tapp/new\t4\n");
    cli(&env, "diff --all --from 7 --to 6 --keys-only").assert_prints("create\tapp/b\n");
    assert_eq!(
        cli(&env, "-o json diff app/b --from 4 --values").json_lines(),
        [json!({"type": "delete", "key": "app/b", "old": "2", "new": null})]
    );

    cli(&env, "diff app/same --from 4 --exit-code").assert_prints("");
    cli(&env, "diff app/a --from 4 --exit-code").assert_exit_code(4);
    cli(&env, "compact 5").assert_exit_code(0);
    cli(&env, "diff app/a --from 4").assert_fails_with(8);
}

#[test]
fn a_revert_without_changes_hints_at_a_wrong_revision_or_prefix() {
    let env = env_with_mistaken_writes();

    let revision = cli(&env, "revert --prefix app/ --to 7");
    revision
        .assert_exit_code(0)
        .assert_stderr_has("name the one before it");
    let prefix = cli(&env, "revert --prefix apps/ --to 4");
    prefix
        .assert_exit_code(0)
        .assert_stderr_has("no such key, now or at revision 4");
}

#[test]
fn revert_restores_the_keys_at_one_revision_and_can_be_undone() {
    let env = env_with_mistaken_writes();
    let preview = "change\tapp/a\t5\t1\ncreate\tapp/b\t2\ndelete\tapp/new\t4\n";

    let reverted = cli(&env, "revert --prefix app/ --to 4 --yes --values");
    reverted
        .assert_exit_code(0)
        .assert_stderr_has("this also undoes later writes");
    let result = format!(
        "OK 9; to undo this revert: raft-cli revert --prefix app/ --to 8 --endpoints {}\n",
        env.endpoints()
    );
    assert_eq!(reverted.stdout, format!("{preview}{result}"));
    cli(&env, "range --prefix app/").assert_prints("app/a\t1\napp/b\t2\napp/same\t3\n");
    cli(&env, "get other").assert_prints("6\n");
    // Watchers of a key that already had the old value see no change.
    cli(&env, "history app/same --values").assert_prints("4\tput\tapp/same\t3\n");

    let again = cli(&env, "revert --prefix app/ --to 4");
    assert_eq!(again.assert_exit_code(0).stdout, "nothing to revert\n");

    cli(&env, "revert --prefix app/ --to 8 --yes").assert_exit_code(0);
    cli(&env, "diff --all --from 8 --values").assert_prints("");
}

#[test]
fn importing_an_old_export_with_skip_existing_restores_only_deleted_keys() {
    let env = env_with_mistaken_writes();
    let old = cli(&env, "export --prefix app/ --rev 4").stdout;

    let mut import = env.cli_command(&split_words("import --skip-existing"));
    env.run_with_input(&mut import, &old).assert_exit_code(0);
    cli(&env, "diff --all --from 8 --values").assert_prints("create\tapp/b\t2\n");
}

#[test]
fn revert_changes_nothing_without_confirmation_or_at_an_unavailable_revision() {
    let env = env_with_mistaken_writes();

    let unconfirmed = cli(&env, "revert --prefix app/ --to 4");
    assert_eq!(
        unconfirmed
            .assert_exit_code(2)
            .assert_stderr_has("add --yes")
            .stdout
            .lines()
            .count(),
        3
    );

    let dry = cli(&env, "revert --prefix app/ --to 4 --dry-run --yes");
    dry.assert_exit_code(0)
        .assert_stderr_has("--if-unchanged-since 8");
    assert!(
        dry.stdout
            .ends_with("would create 1 key, change 1 key, delete 1 key\n")
    );

    cli(&env, "revert --all --to 9 --yes").assert_fails_with(9);
    cli(&env, "compact 5").assert_exit_code(0);
    cli(&env, "revert --all --to 4 --yes")
        .assert_fails_with(8)
        .assert_stderr_has("5 is the oldest");
    assert_eq!(current_revision(&env), 8);
}

#[test]
fn revert_with_if_unchanged_since_fails_after_a_later_change() {
    let env = env_with_mistaken_writes();
    let revert = |since| {
        let line = format!("revert --prefix app/ --to 4 --yes --if-unchanged-since {since}");
        cli(&env, &line)
    };

    revert(6)
        .assert_fails_with(4)
        .assert_stderr_has(r#""app/b" was deleted at revision 7"#);
    revert(7).assert_exit_code(0);
    assert_eq!(current_revision(&env), 9);
}

#[test]
fn invalid_key_and_revision_arguments_are_usage_errors() {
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
        run_without_cluster(&split_words(line)).assert_fails_with(2);
    }
    run_without_cluster(&split_words("export app/"))
        .assert_fails_with(2)
        .assert_stderr_has("use --prefix app/");
}

#[test]
fn revert_skips_keys_that_could_be_locks() {
    let env = TestEnv::new(1);
    run_shell_lines(
        &env,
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

    let reverted = cli(&env, "-o json revert --prefix app/ --to 5 --yes").json_lines();
    let skipped = reverted.iter().filter(|line| line["type"] == "skip");
    let skipped: Vec<_> = skipped.map(|line| &line["key"]).collect();
    assert_eq!(skipped, ["app/held", "app/plain-now", "app/released"]);
    cli(&env, "diff --all --from 10 --values")
        .assert_prints("change\tapp/leased-now\t2\t1\ncreate\tapp/plain\t1\n");

    cli(&env, "revert --prefix app/ --to 5 --yes").assert_exit_code(0);

    // A key that was created again may be a lock, whatever it was before.
    run_shell_lines(&env, &["delete app/plain", "put app/plain 2 --ttl 1h"]);
    cli(&env, "revert app/plain --to 5 --yes")
        .assert_exit_code(9)
        .assert_stderr_has("nothing was reverted");
}

#[test]
fn revert_detaches_a_key_from_a_lease_that_was_added_later() {
    let env = TestEnv::new(1);
    run_shell_lines(&env, &["put a 1", "put a 1 --ttl 1h"]);

    let reverted = cli(&env, "revert a --to 2 --yes");

    assert!(
        reverted
            .assert_exit_code(0)
            .assert_stderr_has("cannot undo")
            .stdout
            .ends_with("OK 4\n")
    );
    assert!(cli(&env, "-o json get a").json_lines()[0]["lease"].is_null());
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_change_too_large_for_the_history_warns_and_suggests_no_revert() {
    let record = |number| format!(r#"{{"key":"app/{number:05}","value":""}}"#);
    let records: String = (0..18).map(record).collect();

    for line in [
        "revert --all --to 1 --yes",
        "import --overwrite",
        "delete --all",
    ] {
        let env = TestEnv::new(1);
        let before = put_numbered_keys(&env, 18, 1_000_000);

        let result = env.run_with_input(&mut env.cli_command(&split_words(line)), &records);

        result
            .assert_exit_code(0)
            .assert_stderr_has("too large for the history");
        assert!(!result.stdout.contains("revert"), "{line}");
        cli(&env, &format!("get app/00000 --rev {before}")).assert_fails_with(8);
    }
}

#[test]
fn a_small_deletion_warns_about_the_history_only_if_its_size_is_unknown() {
    let env = TestEnv::new(1);
    put_numbered_keys(&env, 20, 1);
    cli(&env, "delete --prefix app/").assert_prints("20\n");

    put_numbered_keys(&env, 20, 1);
    env.cluster.reject_queries();
    let result = cli(&env, "delete --prefix app/");

    result
        .assert_stderr_has("cannot measure")
        .assert_stderr_has("too large for the history");
    assert_eq!(result.assert_exit_code(0).stdout, "20\n");
}

/// A revert that is blocked in its preview, because the test does not read its long output.
struct BlockedRevert(Child);

impl BlockedRevert {
    /// Deletes some keys by mistake, but not `app/same`, and starts a revert that restores them.
    fn start(env: &TestEnv) -> BlockedRevert {
        put_numbered_keys(env, 100, 10_000);
        cli(env, "put app/same 1").assert_exit_code(0);
        let good = current_revision(env);
        let deletion = env.client().delete(KeyRange::Prefix("app/0".into()));
        env.runtime.block_on(deletion.send()).unwrap();

        let line = format!("--timeout=30s revert --prefix app/ --to {good} --yes --values");
        let mut child = env
            .cli_command(&split_words(&line))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        BlockedRevert(child)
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
        let env = TestEnv::new(1);
        let revert = BlockedRevert::start(&env);
        run_shell_lines(&env, changes);
        let before = current_revision(&env);

        let (status, err) = revert.finish();
        assert!(status == 4 && err.contains(reason), "{changes:?}: {err}");
        assert_eq!(current_revision(&env), before);
    }
}

#[test]
fn revert_fails_only_if_a_compaction_after_the_preview_could_hide_a_change() {
    for (writes, expected) in [(1, 0), (2, 8)] {
        let env = TestEnv::new(1);
        let revert = BlockedRevert::start(&env);
        run_shell_lines(&env, &vec!["put other 1"; writes]);
        cli(&env, &format!("compact {}", current_revision(&env))).assert_exit_code(0);

        let (status, err) = revert.finish();
        assert_eq!(status, expected, "{err}");
        let keys = if status == 0 { "101\n" } else { "1\n" };
        cli(&env, "range --prefix app/ --count").assert_prints(keys);
    }
}

#[test]
fn revert_fails_if_stdout_is_closed_during_the_preview() {
    let env = TestEnv::new(1);
    let mut revert = BlockedRevert::start(&env);
    drop(revert.0.stdout.take());

    let (status, err) = revert.finish();
    assert!(status == 1 && err.contains("nothing was changed"), "{err}");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn revert_restores_or_deletes_ten_thousand_keys_in_one_revision() {
    let env = TestEnv::new(1);
    // With their keys, the values have nearly 1.5 MiB.
    let good = put_numbered_keys(&env, 10_000, 148);
    delete_numbered_keys(&env);

    let reverted = cli(&env, &format!("revert --prefix app/ --to {good} --yes"));
    assert_eq!(reverted.assert_exit_code(0).stderr, "");
    cli(
        &env,
        &format!("history --all --from {} --summary", good + 1),
    )
    .assert_prints(&format!(
        "{}\t0 put\t10000 deleted\tapp/00000 …\n{}\t10000 put\t0 deleted\tapp/00000 …\n",
        good + 1,
        good + 2
    ));
    cli(&env, &format!("diff --all --from {good}")).assert_prints("");

    cli(&env, "revert --prefix app/ --to 1 --yes").assert_exit_code(0);
    cli(&env, "range --count").assert_prints("0\n");
    assert_eq!(current_revision(&env), good + 3);
}

#[test]
fn a_large_revert_warns_that_it_is_not_atomic_and_can_be_resumed() {
    let env = TestEnv::new(1);
    let good = put_numbered_keys(&env, 7, 500_000);
    delete_numbered_keys(&env);
    let line = format!("revert --prefix app/ --to {good} --yes");

    // The permission check and the first transaction succeed.
    env.cluster.inject_faults([Fault::Nothing; 2]);
    env.cluster
        .inject_faults([Fault::LostAndUnknown, Fault::EndSession]);
    let stopped = cli(&env, &line);
    stopped
        .assert_exit_code(7)
        .assert_stderr_has("not atomic: it takes 3 transactions");
    stopped.assert_stderr_has("stopped after at least 3 of 7 keys");

    cli(&env, &line)
        .assert_exit_code(0)
        .assert_stderr_has("it takes 2 transactions");
    cli(&env, &format!("diff --all --from {good}")).assert_prints("");
}

#[test]
fn a_large_revert_does_not_start_without_permission_for_all_keys() {
    let env = TestEnv::new(1);
    let good = put_numbered_keys(&env, 4, 500_000);
    delete_numbered_keys(&env);
    env.cluster.set_user("admin");
    let user = "user add web --allow r:app/* --allow w:[app/,app/00003)";
    run_shell_lines(&env, &[user, "access close"]);

    env.cluster.set_user("web");
    let rejected = cli(&env, &format!("revert --prefix app/ --to {good} --yes"));
    rejected
        .assert_exit_code(9)
        .assert_stderr_has("user allow web 'rw:app/*'");
    assert_eq!(current_revision(&env), good + 1);
    cli(&env, "history --all").assert_fails_with(9);
}

/// Follows the advice of `history`, as a new user would.
#[test]
#[ignore = "needs script"]
#[cfg(target_os = "linux")]
fn at_a_terminal_history_suggests_a_revert_and_revert_asks_for_confirmation() {
    let env = TestEnv::new(1);
    put_numbered_keys(&env, 12, 50);
    delete_numbered_keys(&env);
    cli(&env, "put app/later 1").assert_exit_code(0);
    let at_terminal = |arguments: &str, typed_input: &str| {
        let line = format!("{} {arguments}", crate::common::quoted_binary_path());
        let mut script = hermetic_command("script");
        script.args(["--quiet", "/dev/null", "--command", &line]);
        // At such a terminal, the line editor does not discard what was typed ahead.
        env.run_with_input(script.env("TERM", "dumb"), typed_input)
            .stdout
    };

    let listed = at_terminal("history --prefix app/ --summary", "");
    let advice = listed
        .lines()
        .filter_map(|line| line.split_once(": raft-cli "));
    let advice: Vec<&str> = advice.map(|(_, command)| command).collect();
    let revert = |to| {
        format!(
            "revert --prefix app/ --to {to} --endpoints {}",
            env.endpoints()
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
    assert_eq!(current_revision(&env), 4);

    at_terminal(advice, "y\n");
    cli(&env, "diff --all --from 2").assert_prints("");
}

#[test]
fn diff_and_revert_of_few_changes_do_not_read_the_other_keys() {
    let env = TestEnv::new(1);
    // Each state has 20 pages.
    let before = put_numbered_keys(&env, 200, 100_000);
    let changes = [
        "put app/00001 first",
        "put app/00001 second",
        "delete app/00002",
        "put app/new 1",
        "put app/brief 1",
        "delete app/brief",
        "put other 1",
    ];
    run_shell_lines(&env, &changes);
    let after = current_revision(&env);
    let requests_before = env.cluster.requests(1);

    cli(&env, &format!("diff --prefix app/ --from {before}"))
        .assert_prints("change\tapp/00001\ndelete\tapp/00002\ncreate\tapp/new\n");

    let requests = env.cluster.requests(1) - requests_before;
    assert!(requests < 25, "{requests}");
    cli(
        &env,
        &format!("diff --prefix app/ --from {after} --to {before}"),
    )
    .assert_prints("change\tapp/00001\ncreate\tapp/00002\ndelete\tapp/new\n");
    cli(&env, &format!("revert --prefix app/ --to {before} --yes")).assert_exit_code(0);
    cli(
        &env,
        &format!("diff --prefix app/ --from {before} --exit-code"),
    )
    .assert_exit_code(0);

    // This revision can still be watched, but the one before it cannot be read.
    cli(&env, &format!("compact {}", before + 1)).assert_exit_code(0);
    cli(&env, &format!("diff --prefix app/ --from {before}")).assert_stderr_has("compacted");
}
