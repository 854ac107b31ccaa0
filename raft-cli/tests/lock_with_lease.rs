//! Locks that use an existing lease (`lock --lease`), and semaphores (`lock --limit`).

use std::process::Stdio;

use serde_json::json;
use xtask_process::{Process, Signal};

use crate::common::{CliOutput, TestEnv, WAIT_TIMEOUT, split_words, wait_until};

fn cli(env: &TestEnv, line: &str) -> CliOutput {
    env.run_cli(&split_words(line))
}

fn grant_lease(env: &TestEnv, ttl: &str) -> String {
    env.run_cli(&["lease", "grant", ttl])
        .stdout
        .trim()
        .to_owned()
}

fn queue_length(env: &TestEnv) -> String {
    cli(env, "range --prefix job/ --count")
        .stdout
        .trim()
        .to_owned()
}

#[test]
fn a_lock_with_a_lease_outlives_the_process_and_acquire_and_release_are_idempotent() {
    let env = TestEnv::new(1);
    let lease = grant_lease(&env, "1h");
    let lock = format!("lock job --lease {lease}");
    let fenced = format!("put a 1 --if-lock job/{lease}:2");

    cli(&env, &lock).assert_prints("2\n");
    cli(&env, &format!("{lock} --try")).assert_prints("2\n");
    cli(&env, "lock job --try -- true")
        .assert_fails_with(124)
        .assert_stderr_has("asked at 2");
    cli(&env, &fenced).assert_exit_code(0);

    cli(&env, &format!("{lock} --release")).assert_prints("released\n");
    cli(&env, &format!("{lock} --release")).assert_prints("not held\n");
    cli(&env, &fenced).assert_exit_code(4);

    cli(&env, &format!("lease revoke {lease}")).assert_prints("0\n");
    cli(&env, &lock)
        .assert_fails_with(3)
        .assert_stderr_has("there is no lease");
    cli(&env, &format!("{lock} --release")).assert_prints("not held\n");
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_waiter_that_gives_up_leaves_the_queue_and_keeps_its_lease() {
    let env = TestEnv::new(1);
    cli(
        &env,
        &format!("lock job --lease {}", grant_lease(&env, "1h")),
    )
    .assert_exit_code(0);
    let lease = grant_lease(&env, "1h");
    let lock = format!("lock job --lease {lease}");

    cli(&env, &format!("{lock} --try")).assert_fails_with(4);
    // Without a response within the wait, the status would say that the cluster is unavailable.
    cli(&env, &format!("{lock} --wait 5s")).assert_fails_with(5);
    assert_eq!(queue_length(&env), "1");

    let mut waiter = Process::start(&mut env.cli_command(&split_words(&lock))).unwrap();
    wait_until("it waits", || queue_length(&env) == "2");
    waiter.signal(Signal::TERM).unwrap();
    assert_eq!(waiter.wait(WAIT_TIMEOUT).unwrap().code(), Some(143));
    assert_eq!(queue_length(&env), "1");
    cli(&env, &format!("lease keep-alive {lease}")).assert_exit_code(0);
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_waiter_renews_its_lease() {
    let env = TestEnv::new(1);
    let first = format!("lock job --lease {}", grant_lease(&env, "1h"));
    cli(&env, &first).assert_exit_code(0);

    let second = format!("lock job --lease {}", grant_lease(&env, "3s"));
    let mut waiter =
        Process::start(env.cli_command(&split_words(&second)).stdout(Stdio::null())).unwrap();
    wait_until("it waits", || queue_length(&env) == "2");
    let before = env.cluster.requests(1);
    wait_until("it renews", || env.cluster.requests(1) > before + 3);

    cli(&env, &format!("{first} --release")).assert_exit_code(0);
    assert!(waiter.wait(WAIT_TIMEOUT).unwrap().success());
}

#[test]
fn a_semaphore_admits_holders_up_to_its_limit_and_rejects_a_different_limit() {
    let env = TestEnv::new(1);
    for _ in 0..2 {
        let lock = format!("lock job --limit 2 --lease {}", grant_lease(&env, "1h"));
        cli(&env, &lock).assert_exit_code(0);
    }

    cli(&env, "lock job --limit 2 --try")
        .assert_fails_with(4)
        .assert_stderr_has("all 2 slots are held");
    cli(&env, "lock job")
        .assert_fails_with(9)
        .assert_stderr_has("with the limit 2, not 1");
    cli(&env, "lock job --limit 3 -- true").assert_fails_with(125);

    assert_eq!(cli(&env, "locks").stdout.matches("job   holds").count(), 2);
    let listed = &cli(&env, "-o json locks").json_lines()[0]["locks"][0];
    assert_eq!(listed["limit"], json!(2));
    assert_eq!(listed["holders"][1]["token"], json!(3));
    assert_eq!(listed["waiting_count"], json!(0));
}

#[test]
fn permission_error_of_a_lock_hints_at_a_sufficient_grant() {
    let env = TestEnv::new(1);
    env.cluster.set_user("admin");
    env.run_shell(&[], "user add ci --allow rw:job\naccess close")
        .assert_exit_code(0);

    env.cluster.set_user("ci");
    for line in ["lock job -- true", "lock job --limit 2 --try -- true"] {
        cli(&env, line)
            .assert_fails_with(125)
            .assert_stderr_has("user allow ci 'rw:job/*'");
    }

    env.cluster.set_user("admin");
    cli(&env, "user allow ci rw:job/*").assert_exit_code(0);
    env.cluster.set_user("ci");
    cli(&env, "lock job -- true").assert_prints("");
    cli(&env, "lock job --limit 2 --try -- true").assert_prints("");
}

#[test]
fn the_log_of_a_waiting_job_names_the_holder() {
    let env = TestEnv::new(1);
    let lock = |options| format!("lock job --lease {} {options}", grant_lease(&env, "1h"));
    cli(&env, &lock("--try")).assert_exit_code(0);

    let log = tempfile::NamedTempFile::new().unwrap();
    let mut waiter = env.cli_command(&split_words(&lock("--wait 1h")));
    let _waiter = Process::start(waiter.stderr(log.reopen().unwrap())).unwrap();
    wait_until("it names the holder", || {
        let log = std::fs::read_to_string(&log).unwrap();
        log.contains("waiting for job: the lock is held by")
    });
}
