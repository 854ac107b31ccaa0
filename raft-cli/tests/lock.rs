//! `lock` and `elect` against a fake cluster: output, exit statuses, signals and the queue.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use raft_kv::api::{KeyRange, KeyValue, Query, SortBy};
use raft_node_machine::Sessions;
use rustix::process::{Pid, test_kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;
use xtask_process::{Process, Signal, hermetic_command};
use xtask_testing::free_ports::port;

use crate::common::{
    SHORT_TIMEOUT, TestEnv, WAIT_TIMEOUT, cli_command, in_parallel, quoted_binary_path,
    run_with_input, run_without_cluster, split_words, wait_until,
};

/// A running `raft-cli` in its own directory.
struct LockProcess {
    process: Process,
    folder: TempDir,
}

impl LockProcess {
    fn start(env: &TestEnv, arguments: &[&str]) -> LockProcess {
        LockProcess::start_command(env, cli_command().args(arguments))
    }

    fn start_command(env: &TestEnv, command: &mut Command) -> LockProcess {
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start(
            command
                .env("RAFT_ENDPOINTS", env.endpoints())
                .current_dir(folder.path())
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped()),
        )
        .unwrap();
        LockProcess { process, folder }
    }

    /// Runs a script, and waits until it has created the file `ready`.
    fn start_script(env: &TestEnv, arguments: &[&str], script: &str) -> LockProcess {
        let command = ["--", "sh", "-c", script];
        let holder = LockProcess::start(env, &[arguments, &command].concat());
        holder.wait_for_file("ready");
        holder
    }

    fn wait_for_file(&self, name: &str) {
        let path = self.folder.path().join(name);
        wait_until(name, || path.exists());
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        let stdout = self.process.stdout.as_mut().unwrap();
        // This may lose output after the line, which no test needs.
        BufReader::new(stdout).read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }

    /// Waits until the process exits. Returns the exit status and the text on standard error.
    fn wait(&mut self) -> (i32, String) {
        let status = self.process.wait(WAIT_TIMEOUT).unwrap();
        let mut text = String::new();
        let mut stderr = self.process.stderr.take().unwrap();
        stderr.read_to_string(&mut text).unwrap();

        // Leave out the note that names the holder. It appears only if the wait was long.
        let lines = text.split_inclusive('\n');
        let text = lines
            .filter(|line| !line.starts_with("note: waiting for "))
            .collect();

        // A shell also reports death by a signal as 128 plus the signal.
        let signaled = status.signal().map(|signal| 128 + signal);
        (status.code().or(signaled).unwrap(), text)
    }

    fn assert_exits_after_lock_loss(&mut self) {
        let message = "error: the lock was lost, so the command was stopped\n";
        assert_eq!(self.wait(), (125, message.to_owned()));
    }
}

/// The keys in the queue of a lock, the holder's first.
fn queued_keys(env: &TestEnv, lock: &str) -> Vec<KeyValue> {
    let query = Query {
        sort_by: SortBy::CreateRevision,
        ..Query::new(KeyRange::Prefix(format!("{lock}/").into()))
    };
    let cluster = &env.cluster;
    cluster.store(|store| store.query(&query, usize::MAX).unwrap().kvs)
}

fn revoke_leases(env: &TestEnv, leases: impl IntoIterator<Item = u64>) {
    env.runtime.block_on(async {
        let client = env.client();
        for lease in leases {
            client.revoke(lease).await.unwrap();
        }
    });
}

fn assert_no_lease_or_session_left(env: &TestEnv) {
    assert_eq!(env.cluster.store(|store| store.lease_count()), 0);
    // The client waits only briefly for the end of its session.
    wait_until("no session is left", || {
        env.cluster.store(Sessions::session_count) == 0
    });
}

#[test]
fn lock_exits_with_the_status_of_its_command() {
    let env = TestEnv::new(1);
    for (script, status) in [
        ("exit 0", 0),
        ("exit 7", 7),
        ("kill -KILL $$", 137),
        ("kill -TERM $$", 143),
    ] {
        let result = env.run_cli(&["lock", "job", "--", "sh", "-c", script]);
        assert_eq!(
            (
                result.status,
                result.stdout.as_str(),
                result.stderr.as_str()
            ),
            (status, "", ""),
            "{script}"
        );
        assert_no_lease_or_session_left(&env);
    }
    let result = env.run_cli(&["lock", "job", "--", "/nowhere/at/all"]);
    result
        .assert_fails_with(127)
        .assert_stderr_starts_with("error: cannot run /nowhere/at/all: ");
    env.run_cli(&["lock", "job", "--", "/"])
        .assert_fails_with(126);
    assert_no_lease_or_session_left(&env);
}

#[test]
fn the_command_gets_stdin_and_the_lock_environment_variables() {
    let env = TestEnv::new(1);
    let cli_path = env!("CARGO_BIN_EXE_raft-cli");
    let revision = || env.cluster.store(|store| store.revision());
    let script = "cat; echo $RAFT_LOCK_NAME $RAFT_LOCK_TOKEN $RAFT_ELECTION_NAME; \
        \"$0\" put done 1 --if-lock \"$RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN\"";
    let lock = [
        "-o", "json", "lock", "a job", "--", "sh", "-c", script, cli_path,
    ];
    let result = env.run_with_input(cli_command().args(lock), "from the pipe\n");
    let token = revision() - 2;
    result.assert_prints(&format!("from the pipe\na job {token}\nOK {}\n", token + 1));

    let script = "echo $RAFT_ELECTION_NAME $RAFT_ELECTION_VALUE $RAFT_ELECTION_TOKEN; \
        \"$0\" put done 2 --if-lock \"$RAFT_ELECTION_KEY:$RAFT_ELECTION_TOKEN\"";
    let elect = split_words("elect boss 10.0.0.7:80 -- sh -c");
    let result = env.run_cli(&[&elect[..], &[script, cli_path]].concat());
    let token = revision() - 2;
    result.assert_prints(&format!("boss 10.0.0.7:80 {token}\nOK {}\n", token + 1));
}

/// All keys under the lock's name belong to the lock. A key without a lease would block it forever.
#[test]
fn lock_reports_a_key_without_a_lease_that_blocks_the_queue() {
    let env = TestEnv::new(1);
    assert_eq!(env.run_cli(&["put", "job/log", "1"]).status, 0);
    for (arguments, status) in [
        (&["lock", "job"][..], 1),
        (&["lock", "job", "--try"], 1),
        (&["lock", "job", "--", "true"], 125),
    ] {
        let result = env.run_cli(arguments);
        result
            .assert_fails_with(status)
            .assert_stderr_has("the key \"job/log\" blocks the lock");
    }
}

/// The lease is still alive, but the lock is lost.
#[test]
fn deleting_the_locks_key_ends_the_command() {
    let env = TestEnv::new(1);
    let script = "echo > ready; exec sleep 1000";
    let mut lock_holder = LockProcess::start_script(&env, &["lock", "job", "--ttl", "1h"], script);
    assert_eq!(env.run_cli(&["delete", "--prefix", "job/"]).stdout, "1\n");
    lock_holder.assert_exits_after_lock_loss();
}

#[test]
fn without_a_command_the_lock_is_held_until_a_signal() {
    let env = TestEnv::new(1);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut lock_holder = LockProcess::start(&env, &["lock", "job"]);
        let token: u64 = lock_holder.read_line().parse().unwrap();
        assert_eq!(queued_keys(&env, "job")[0].create_revision, token);
        lock_holder.signal(signal);
        assert_eq!(lock_holder.wait(), (0, String::new()));
        assert_no_lease_or_session_left(&env);
    }
    // A script starts `raft-cli lock job &` with SIGINT ignored. The signal still releases the
    // lock.
    let mut script = hermetic_command("sh");
    let ignoring = r#"trap "" INT; exec "$0" lock job"#;
    script
        .arg("-c")
        .arg(ignoring)
        .arg(cli_command().get_program());
    let mut lock_holder = LockProcess::start_command(&env, &mut script);
    lock_holder.read_line();
    lock_holder.signal(Signal::INT);
    assert_eq!(lock_holder.wait(), (0, String::new()));
    assert_no_lease_or_session_left(&env);
    let mut lock_holder = LockProcess::start(&env, &["-o", "json", "elect", "boss", "me"]);
    let printed: Value = serde_json::from_str(&lock_holder.read_line()).unwrap();
    let leader = queued_keys(&env, "boss").remove(0);
    let key = format!("boss/{:x}", leader.lease);
    let token = leader.create_revision;
    let lease = format!("{:x}", leader.lease);
    assert_eq!(
        printed,
        json!({"name": "boss", "value": "me", "key": key, "token": token, "lease": lease})
    );
    assert_eq!((leader.key, leader.value), (key.into(), "me".into()));
}

#[test]
fn the_command_gets_the_endpoints() {
    let env = TestEnv::new(2);
    let endpoints = env.endpoints();
    let script = "echo $RAFT_ENDPOINTS";
    let lock = ["lock", "a", "--", "sh", "-c", script];
    let result = run_without_cluster(&[&["--endpoints", &endpoints], &lock[..]].concat());
    result.assert_prints(&(endpoints + "\n"));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_held_lock_makes_try_name_the_holder_and_wait_time_out() {
    let env = TestEnv::new(1);
    let mut lock_holder = LockProcess::start(&env, &["lock", "job"]);
    let token = lock_holder.read_line();
    let holder = queued_keys(&env, "job").remove(0);
    let holder = String::from_utf8(holder.value.to_vec()).unwrap();
    assert!(
        holder.contains(&format!(":{} (", lock_holder.process.id())),
        "{holder}"
    );
    let taken = format!("error: the lock is held by {holder}, with token {token}\n");
    let late = "error: timed out waiting for the lock\nhint: `raft-cli locks job";
    for (arguments, without_command, with_command, message) in [
        (&["--try"][..], 4, 124, taken.as_str()),
        (&["--wait", SHORT_TIMEOUT], 5, 124, late),
    ] {
        for (command, status) in [
            (&[][..], without_command),
            (&["--", "echo", "never"], with_command),
        ] {
            let result = env.run_cli(&[&["lock", "job"], arguments, command].concat());
            assert_eq!((result.status, result.stdout.as_str()), (status, ""));
            result.assert_stderr_has(message);
        }
        assert_eq!(queued_keys(&env, "job").len(), 1);
    }
    let result = env.run_cli(&["-o", "json", "lock", "job", "--try"]);
    let error = &result.json_lines()[0]["error"];
    assert_eq!(
        (result.status, &error["code"]),
        (4, &json!("condition_failed"))
    );
    let result = env.run_cli(&["-o", "json", "lock", "job", "--wait", SHORT_TIMEOUT]);
    assert_eq!(
        (result.status, &result.json_lines()[0]["error"]["code"]),
        (5, &json!("timed_out"))
    );
    // With a command, standard output belongs to the command.
    let result = env.run_cli(&["-o", "json", "lock", "job", "--try", "--", "true"]);
    result.assert_fails_with(124);
}

/// A script may ignore that another client holds the lock, but not that the cluster is down.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn without_a_leader_a_client_that_waits_reports_the_outage() {
    let env = TestEnv::new(1);
    let mut lock_holder = LockProcess::start(&env, &["lock", "job"]);
    lock_holder.read_line();
    let mut waiter = LockProcess::start(&env, &["lock", "job", "--wait", "5s"]);
    wait_until("it waits", || queued_keys(&env, "job").len() == 2);
    env.cluster.set_leader(None);
    let (status, message) = waiter.wait();
    assert_eq!(status, 6, "{message}");
    assert!(message.contains("knows no leader"), "{message}");

    let cases = [(&[][..], 6), (&["--", "echo", "never"], 125)];
    in_parallel(cases, |(command, status)| {
        let result = env.run_cli(&[&["lock", "free", "--wait", SHORT_TIMEOUT], command].concat());
        result
            .assert_fails_with(status)
            .assert_stderr_has("knows no leader");
    });
}

#[test]
fn clients_get_the_lock_in_the_order_of_their_requests() {
    let env = TestEnv::new(3);
    let mut first = LockProcess::start_script(
        &env,
        &["lock", "job"],
        "echo > ready; while [ ! -e done ]; do sleep 0.01; done",
    );
    let log = first.folder.path().join("log");
    let mut waiting = Vec::new();
    for number in 0..4 {
        let script = format!(r#"echo {number} >> "$0""#);
        waiting.push(LockProcess::start(
            &env,
            &[
                "lock",
                "job",
                "--",
                "sh",
                "-c",
                &script,
                log.to_str().unwrap(),
            ],
        ));
        wait_until("it waits", || queued_keys(&env, "job").len() == number + 2);
    }
    // One waiter is killed, and its lease is revoked. The next waiter moves up in the queue.
    drop(waiting.remove(1));
    revoke_leases(&env, [queued_keys(&env, "job")[2].lease]);
    std::fs::write(first.folder.path().join("done"), "").unwrap();
    assert_eq!(first.wait().0, 0);
    for mut next in waiting {
        assert_eq!(next.wait(), (0, String::new()));
    }
    assert_eq!(std::fs::read_to_string(log).unwrap(), "0\n2\n3\n");
    assert_eq!(env.cluster.store(|store| store.lease_count()), 0);
}

#[test]
fn a_waiter_whose_lease_has_ended_exits_with_not_found() {
    let env = TestEnv::new(1);
    let mut lock_holder = LockProcess::start(&env, &["lock", "job"]);
    lock_holder.read_line();
    let lease = env.run_cli(&["lease", "grant", "1h"]).stdout;

    for options in [["--ttl", "1h"], ["--lease", lease.trim()]] {
        let mut waiter = LockProcess::start(&env, &[&["lock", "job"][..], &options].concat());
        wait_until("it waits", || queued_keys(&env, "job").len() == 2);
        let queue = queued_keys(&env, "job");
        let newest = queue.iter().max_by_key(|kv| kv.create_revision).unwrap();
        revoke_leases(&env, [newest.lease]);

        let (status, message) = waiter.wait();
        assert_eq!(status, 3, "{message}");
    }
}

#[test]
fn a_client_that_stops_waiting_leaves_the_queue() {
    let env = TestEnv::new(1);
    let mut lock_holder = LockProcess::start(&env, &["lock", "job"]);
    lock_holder.read_line();
    for command in [&[][..], &["--", "true"]] {
        let arguments = [&["lock", "job", "--ttl", "1h"], command].concat();
        let mut waiter = LockProcess::start(&env, &arguments);
        wait_until("it waits", || queued_keys(&env, "job").len() == 2);
        waiter.signal(Signal::TERM);
        assert_eq!(waiter.wait(), (143, String::new()));
        assert_eq!(queued_keys(&env, "job").len(), 1);
    }
}

#[test]
fn signals_are_forwarded_to_the_process_group() {
    let env = TestEnv::new(1);
    let script = "\
        exec 2> /dev/null; \
        (trap 'echo > child-told' USR2; echo > ready-child; while :; do sleep 0.01; done) & \
        trap 'echo > told' USR2; trap 'exit 9' TERM; \
        while [ ! -e ready-child ]; do sleep 0.01; done; echo > ready; while :; do sleep 0.01; done";
    let mut lock_holder = LockProcess::start_script(&env, &["lock", "job"], script);
    lock_holder.signal(Signal::USR2);
    lock_holder.wait_for_file("told");
    lock_holder.wait_for_file("child-told");
    assert!(lock_holder.process.reap().unwrap().is_none());
    lock_holder.signal(Signal::TERM);
    assert_eq!(lock_holder.wait(), (9, String::new()));
    assert_no_lease_or_session_left(&env);

    for (signal, status) in [(Signal::INT, 130), (Signal::QUIT, 131), (Signal::HUP, 129)] {
        let mut lock_holder =
            LockProcess::start_script(&env, &["lock", "job"], "echo > ready; exec sleep 1000");
        lock_holder.signal(signal);
        assert_eq!(lock_holder.wait(), (status, String::new()));
    }
}

/// `nohup` relies on the command inheriting an ignored SIGHUP.
#[test]
fn the_command_inherits_ignored_signals() {
    let env = TestEnv::new(1);
    let mut command = hermetic_command("sh");
    let script = "trap '' HUP; exec \"$0\" lock job -- sh -c 'echo > ready; kill -HUP $$; while [ ! -e done ]; do sleep 0.01; done'";
    command.args(["-c", script, env!("CARGO_BIN_EXE_raft-cli")]);
    let mut lock_holder = LockProcess::start_command(&env, &mut command);
    lock_holder.wait_for_file("ready");
    lock_holder.signal(Signal::HUP);
    std::fs::write(lock_holder.folder.path().join("done"), "").unwrap();
    assert_eq!(lock_holder.wait(), (0, String::new()));
}

#[test]
fn revoking_the_lease_ends_the_command() {
    let env = TestEnv::new(1);
    let script = "trap '' TERM; echo > ready; while :; do sleep 0.01; done";
    let mut lock_holder = LockProcess::start_script(&env, &["lock", "job", "--ttl", "10s"], script);
    let mut without_command = LockProcess::start(&env, &["lock", "other", "--ttl", "10s"]);
    without_command.read_line();
    let leases: Vec<u64> = env
        .cluster
        .store(|store| store.leases(0).map(|(lease, _)| lease).collect());
    revoke_leases(&env, leases);
    lock_holder.assert_exits_after_lock_loss();
    let (status, message) = without_command.wait();
    assert_eq!(status, 1);
    assert_eq!(
        message,
        "error: the lock was lost; another client may hold it now\n"
    );
}

/// The kernel kills `setsid` with the watchdog, and leaves its job in a session of its own.
#[cfg(target_os = "linux")]
#[test]
fn killing_the_watchdog_also_ends_a_job_in_another_session() {
    let env = TestEnv::new(1);
    let script = "echo $PPID > watchdog; \
        exec setsid --fork --wait sh -c 'echo $$ > job; echo > ready; exec sleep 600'";
    let mut holder = LockProcess::start_script(&env, &["lock", "l"], script);
    let [watchdog, job] = ["watchdog", "job"].map(|name| {
        let pid = std::fs::read_to_string(holder.folder.path().join(name)).unwrap();
        Pid::from_raw(pid.trim_end().parse().unwrap()).unwrap()
    });

    rustix::process::kill_process(watchdog, Signal::KILL).unwrap();

    // The job would keep standard error open, which `wait` reads to its end.
    wait_until("the job is gone", || test_kill_process_group(job).is_err());
    let (_, message) = holder.wait();
    assert!(message.contains("so the command was stopped"), "{message}");
}

/// The inner lock is still held. Without the outer lock, its command would get ten seconds after
/// SIGTERM.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn losing_the_outer_lock_kills_the_command_of_a_nested_lock() {
    let env = TestEnv::new(1);
    let script = "trap '' TERM; echo $$ > pid; echo > ready; while :; do sleep 0.01; done";
    let inner = ["lock", "inner", "--ttl", "600s", "--", "sh", "-c", script];
    let cli_path = env!("CARGO_BIN_EXE_raft-cli");
    let mut lock_holder = LockProcess::start(
        &env,
        &[
            &["lock", "outer", "--ttl", "3s", "--", cli_path],
            &inner[..],
        ]
        .concat(),
    );
    lock_holder.wait_for_file("ready");
    let pid = std::fs::read_to_string(lock_holder.folder.path().join("pid")).unwrap();
    let group = Pid::from_raw(pid.trim_end().parse().unwrap()).unwrap();
    let outer = queued_keys(&env, "outer")[0].lease;
    // The holder of the outer lock notices the loss at the next renewal, after at most a second.
    let ended = Instant::now();
    revoke_leases(&env, [outer]);
    assert_eq!(lock_holder.wait().0, 125);
    wait_until("the inner command is gone", || {
        test_kill_process_group(group).is_err()
    });
    assert!(
        ended.elapsed() < Duration::from_secs(9),
        "{:?}",
        ended.elapsed()
    );
}

/// The holder learns from its own clock that the lock may be lost.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn an_unresponsive_cluster_ends_the_command_before_the_lease_expires() {
    let env = TestEnv::new(1);
    let script = "exec 2> /dev/null; trap 'echo > asked; exit 0' TERM; echo > ready; while :; do sleep 0.01; done";
    let mut lock_holder = LockProcess::start_script(&env, &["lock", "job", "--ttl", "2s"], script);
    env.cluster.silence(1, true);
    let silenced = Instant::now();
    lock_holder.wait_for_file("asked");
    assert!(
        silenced.elapsed() < Duration::from_secs(2),
        "the lease ended first"
    );
    lock_holder.assert_exits_after_lock_loss();
}

/// A command that reads from the terminal is moved to the foreground.
#[test]
#[ignore = "needs script"]
#[cfg(target_os = "linux")]
fn a_command_can_read_from_the_terminal() {
    let env = TestEnv::new(1);
    let line = format!(
        "{} lock job -- sh -c 'read word; echo got $word; kill -TERM $$'; echo ended with $?; read word; echo then $word",
        quoted_binary_path()
    );
    let mut script = hermetic_command("script");
    script.args(["--quiet", "--command", &line, "/dev/null"]);
    let folder = tempfile::tempdir().unwrap();
    let typed = folder.path().join("typed");
    std::fs::write(&typed, "one\ntwo\n").unwrap();
    script
        .env("RAFT_ENDPOINTS", env.endpoints())
        .stdin(std::fs::File::open(&typed).unwrap())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut process = Process::start(&mut script).unwrap();
    let mut stdout = process.stdout.take().unwrap();
    let mut terminal = LockProcess { process, folder };
    let (status, _) = terminal.wait();
    let mut message = String::new();
    stdout.read_to_string(&mut message).unwrap();
    assert_eq!(status, 0, "{message:?}");
    assert!(
        message.contains("got one\r\nended with 143\r\nthen two\r\n"),
        "{message:?}"
    );
}

#[test]
fn without_a_cluster_the_command_is_not_run() {
    let endpoint = format!("127.0.0.1:{}", port());
    let cases = [
        (&["lock", "job"][..], 6),
        (&["lock", "job", "--", "echo", "ran"], 125),
    ];
    in_parallel(cases, |(arguments, status)| {
        let common = ["--endpoints", &endpoint, "--timeout", SHORT_TIMEOUT];
        let result = run_with_input(cli_command().args(common).args(arguments), "");
        result
            .assert_fails_with(status)
            .assert_stderr_has(&endpoint);
    });
}

/// The leader of the session is outside the namespace, so the session has the id 0 inside it.
#[test]
#[ignore = "needs PID namespaces"]
fn command_runs_and_its_orphan_is_ended_in_a_session_without_an_id() {
    let env = TestEnv::new(1);
    let script = "timeout 600 sh -c 'trap \": > ended\" TERM; sleep 600 & : > ready; wait' & \
                  until [ -e ready ]; do sleep 0.01; done";
    let mut command = hermetic_command("unshare");
    command
        .args(["--map-root-user", "--pid", "--mount-proc", "--kill-child"])
        .arg(env!("CARGO_BIN_EXE_raft-cli"))
        .args(["lock", "job", "--", "sh", "-c", script]);
    let mut holder = LockProcess::start_command(&env, &mut command);

    assert_eq!(holder.wait(), (0, String::new()));
    assert!(holder.folder.path().join("ended").exists());
}
