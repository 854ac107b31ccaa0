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
use xtask_fixtures::free_ports::port;
use xtask_process::{Process, Signal, hermetic_command};

use crate::common::{
    SHORT_TIMEOUT, WAIT_TIMEOUT, World, alone, command, in_parallel, quoted_program, run,
    wait_until, words,
};

/// A running `raft-cli` in its own directory.
struct Holder {
    process: Process,
    folder: TempDir,
}

impl Holder {
    fn start(world: &World, arguments: &[&str]) -> Holder {
        Holder::start_command(world, command().args(arguments))
    }

    fn start_command(world: &World, command: &mut Command) -> Holder {
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start(
            command
                .env("RAFT_ENDPOINTS", world.endpoints())
                .current_dir(folder.path())
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped()),
        )
        .unwrap();
        Holder { process, folder }
    }

    /// Runs a script, and waits until it has created the file `ready`.
    fn script(world: &World, arguments: &[&str], script: &str) -> Holder {
        let command = ["--", "sh", "-c", script];
        let holder = Holder::start(world, &[arguments, &command].concat());
        holder.wait_for_file("ready");
        holder
    }

    fn wait_for_file(&self, name: &str) {
        let path = self.folder.path().join(name);
        wait_until(name, || path.exists());
    }

    fn line(&mut self) -> String {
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
        // A shell also reports death by a signal as 128 plus the signal.
        let signaled = status.signal().map(|signal| 128 + signal);
        (status.code().or(signaled).unwrap(), text)
    }

    fn ends_without_its_lock(&mut self) {
        let message = "error: the lock was lost, so the command was stopped\n";
        assert_eq!(self.wait(), (125, message.to_owned()));
    }
}

/// The keys in the queue of a lock, the holder's first.
fn queued(world: &World, lock: &str) -> Vec<KeyValue> {
    let query = Query {
        sort_by: SortBy::CreateRevision,
        ..Query::new(KeyRange::Prefix(format!("{lock}/").into()))
    };
    let cluster = &world.cluster;
    cluster.store(|store| store.query(&query, usize::MAX).unwrap().kvs)
}

fn revoke(world: &World, leases: impl IntoIterator<Item = u64>) {
    world.runtime.block_on(async {
        let client = world.client();
        for lease in leases {
            client.revoke(lease).await.unwrap();
        }
    });
}

fn assert_nothing_left(world: &World) {
    assert_eq!(world.cluster.store(|store| store.lease_count()), 0);
    // The client waits only briefly for the end of its session.
    wait_until("no session is left", || {
        world.cluster.store(Sessions::session_count) == 0
    });
}

#[test]
fn the_exit_status_is_that_of_the_command() {
    let world = World::new(1);
    for (script, status) in [
        ("exit 0", 0),
        ("exit 7", 7),
        ("kill -KILL $$", 137),
        ("kill -TERM $$", 143),
    ] {
        let ran = world.cli(&["lock", "job", "--", "sh", "-c", script]);
        assert_eq!(
            (ran.status, ran.out.as_str(), ran.err.as_str()),
            (status, "", ""),
            "{script}"
        );
        assert_nothing_left(&world);
    }
    let ran = world.cli(&["lock", "job", "--", "/nowhere/at/all"]);
    ran.fails(127)
        .says_first("error: cannot run /nowhere/at/all: ");
    world.cli(&["lock", "job", "--", "/"]).fails(126);
    assert_nothing_left(&world);
}

#[test]
fn the_command_has_standard_input_and_the_variables_of_the_lock() {
    let world = World::new(1);
    let own = env!("CARGO_BIN_EXE_raft-cli");
    let revision = || world.cluster.store(|store| store.revision());
    let script = "cat; echo $RAFT_LOCK_NAME $RAFT_LOCK_TOKEN $RAFT_ELECTION_NAME; \
        \"$0\" put done 1 --if-lock \"$RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN\"";
    let lock = ["-o", "json", "lock", "a job", "--", "sh", "-c", script, own];
    let ran = world.run(command().args(lock), "from the pipe\n");
    let token = revision() - 2;
    ran.ok(&format!("from the pipe\na job {token}\nOK {}\n", token + 1));

    let script = "echo $RAFT_ELECTION_NAME $RAFT_ELECTION_VALUE $RAFT_ELECTION_TOKEN; \
        \"$0\" put done 2 --if-lock \"$RAFT_ELECTION_KEY:$RAFT_ELECTION_TOKEN\"";
    let elect = words("elect boss 10.0.0.7:80 -- sh -c");
    let ran = world.cli(&[&elect[..], &[script, own]].concat());
    let token = revision() - 2;
    ran.ok(&format!("boss 10.0.0.7:80 {token}\nOK {}\n", token + 1));
}

/// All keys under the lock's name belong to the lock. A key without a lease would block it forever.
#[test]
fn a_key_that_blocks_a_lock_is_named() {
    let world = World::new(1);
    assert_eq!(world.cli(&["put", "job/log", "1"]).status, 0);
    for (arguments, status) in [
        (&["lock", "job"][..], 1),
        (&["lock", "job", "--try"], 1),
        (&["lock", "job", "--", "true"], 125),
    ] {
        let ran = world.cli(arguments);
        ran.fails(status)
            .says("the key \"job/log\" blocks the lock");
    }
}

/// The lease is still alive, but the lock is lost.
#[test]
fn deleting_the_locks_key_ends_the_command() {
    let world = World::new(1);
    let script = "echo > ready; exec sleep 1000";
    let mut held = Holder::script(&world, &["lock", "job", "--ttl", "1h"], script);
    assert_eq!(world.cli(&["delete", "--prefix", "job/"]).out, "1\n");
    held.ends_without_its_lock();
}

#[test]
fn without_a_command_the_lock_is_held_until_a_signal() {
    let world = World::new(1);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut held = Holder::start(&world, &["lock", "job"]);
        let token: u64 = held.line().parse().unwrap();
        assert_eq!(queued(&world, "job")[0].create_revision, token);
        held.signal(signal);
        assert_eq!(held.wait(), (0, String::new()));
        assert_nothing_left(&world);
    }
    // A script starts `raft-cli lock job &` with SIGINT ignored. The signal still releases the
    // lock.
    let mut script = hermetic_command("sh");
    let ignoring = r#"trap "" INT; exec "$0" lock job"#;
    script.arg("-c").arg(ignoring).arg(command().get_program());
    let mut held = Holder::start_command(&world, &mut script);
    held.line();
    held.signal(Signal::INT);
    assert_eq!(held.wait(), (0, String::new()));
    assert_nothing_left(&world);
    let mut held = Holder::start(&world, &["-o", "json", "elect", "boss", "me"]);
    let printed: Value = serde_json::from_str(&held.line()).unwrap();
    let leader = queued(&world, "boss").remove(0);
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
    let world = World::new(2);
    let endpoints = world.endpoints();
    let script = "echo $RAFT_ENDPOINTS";
    let lock = ["lock", "a", "--", "sh", "-c", script];
    let ran = alone(&[&["--endpoints", &endpoints], &lock[..]].concat());
    ran.ok(&(endpoints + "\n"));
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_client_that_gives_up_names_the_holder() {
    let world = World::new(1);
    let mut held = Holder::start(&world, &["lock", "job"]);
    let token = held.line();
    let holder = queued(&world, "job").remove(0);
    let holder = String::from_utf8(holder.value.to_vec()).unwrap();
    assert!(
        holder.contains(&format!(":{} (", held.process.id())),
        "{holder}"
    );
    let taken = format!("error: the lock is held by {holder}, with token {token}\n");
    let late = "error: timed out waiting for the lock\n".to_owned();
    for (arguments, plain, with_command, message) in [
        (&["--try"][..], 4, 124, &taken),
        (&["--wait", SHORT_TIMEOUT], 5, 124, &late),
    ] {
        let ran = world.cli(&[&["lock", "job"], arguments].concat());
        assert_eq!(
            (ran.status, ran.out.as_str(), &ran.err),
            (plain, "", message)
        );
        let ran = world.cli(&[&["lock", "job"], arguments, &["--", "echo", "never"]].concat());
        assert_eq!(
            (ran.status, ran.out.as_str(), &ran.err),
            (with_command, "", message)
        );
        assert_eq!(queued(&world, "job").len(), 1);
    }
    let ran = world.cli(&["-o", "json", "lock", "job", "--try"]);
    let error = &ran.json()[0]["error"];
    assert_eq!(
        (ran.status, &error["code"]),
        (4, &json!("condition_failed"))
    );
    let ran = world.cli(&["-o", "json", "lock", "job", "--wait", SHORT_TIMEOUT]);
    assert_eq!(
        (ran.status, &ran.json()[0]["error"]["code"]),
        (5, &json!("timed_out"))
    );
    // With a command, standard output belongs to the command.
    let ran = world.cli(&["-o", "json", "lock", "job", "--try", "--", "true"]);
    ran.fails(124);
}

/// A script may ignore that another client holds the lock, but not that the cluster is down.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn without_a_leader_a_client_that_waits_reports_the_outage() {
    let world = World::new(1);
    let mut held = Holder::start(&world, &["lock", "job"]);
    held.line();
    let mut waits = Holder::start(&world, &["lock", "job", "--wait", "5s"]);
    wait_until("it waits", || queued(&world, "job").len() == 2);
    world.cluster.lead(None);
    let (status, message) = waits.wait();
    assert_eq!(status, 6, "{message}");
    assert!(message.contains("knows no leader"), "{message}");

    let cases = [(&[][..], 6), (&["--", "echo", "never"], 125)];
    in_parallel(cases, |(command, status)| {
        let ran = world.cli(&[&["lock", "free", "--wait", SHORT_TIMEOUT], command].concat());
        ran.fails(status).says("knows no leader");
    });
}

#[test]
fn clients_get_the_lock_in_the_order_of_their_requests() {
    let world = World::new(3);
    let mut first = Holder::script(
        &world,
        &["lock", "job"],
        "echo > ready; while [ ! -e done ]; do sleep 0.01; done",
    );
    let log = first.folder.path().join("log");
    let mut waiting = Vec::new();
    for number in 0..4 {
        let script = format!(r#"echo {number} >> "$0""#);
        waiting.push(Holder::start(
            &world,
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
        wait_until("it waits", || queued(&world, "job").len() == number + 2);
    }
    // One waiter is killed, and its lease is revoked. The next waiter moves up in the queue.
    drop(waiting.remove(1));
    revoke(&world, [queued(&world, "job")[2].lease]);
    std::fs::write(first.folder.path().join("done"), "").unwrap();
    assert_eq!(first.wait().0, 0);
    for mut next in waiting {
        assert_eq!(next.wait(), (0, String::new()));
    }
    assert_eq!(std::fs::read_to_string(log).unwrap(), "0\n2\n3\n");
    assert_eq!(world.cluster.store(|store| store.lease_count()), 0);
}

#[test]
fn a_client_that_stops_waiting_leaves_the_queue() {
    let world = World::new(1);
    let mut held = Holder::start(&world, &["lock", "job"]);
    held.line();
    for command in [&[][..], &["--", "true"]] {
        let arguments = [&["lock", "job", "--ttl", "1h"], command].concat();
        let mut waits = Holder::start(&world, &arguments);
        wait_until("it waits", || queued(&world, "job").len() == 2);
        waits.signal(Signal::TERM);
        assert_eq!(waits.wait(), (143, String::new()));
        assert_eq!(queued(&world, "job").len(), 1);
    }
}

#[test]
fn signals_are_forwarded_to_the_process_group() {
    let world = World::new(1);
    let script = "\
        exec 2> /dev/null; \
        (trap 'echo > child-told' USR2; echo > ready-child; while :; do sleep 0.01; done) & \
        trap 'echo > told' USR2; trap 'exit 9' TERM; \
        while [ ! -e ready-child ]; do sleep 0.01; done; echo > ready; while :; do sleep 0.01; done";
    let mut held = Holder::script(&world, &["lock", "job"], script);
    held.signal(Signal::USR2);
    held.wait_for_file("told");
    held.wait_for_file("child-told");
    assert!(held.process.reap().unwrap().is_none());
    held.signal(Signal::TERM);
    assert_eq!(held.wait(), (9, String::new()));
    assert_nothing_left(&world);

    for (signal, status) in [(Signal::INT, 130), (Signal::QUIT, 131), (Signal::HUP, 129)] {
        let mut held = Holder::script(&world, &["lock", "job"], "echo > ready; exec sleep 1000");
        held.signal(signal);
        assert_eq!(held.wait(), (status, String::new()));
    }
}

/// `nohup` relies on the command inheriting an ignored SIGHUP.
#[test]
fn the_command_inherits_ignored_signals() {
    let world = World::new(1);
    let mut command = hermetic_command("sh");
    let script = "trap '' HUP; exec \"$0\" lock job -- sh -c 'echo > ready; kill -HUP $$; while [ ! -e done ]; do sleep 0.01; done'";
    command.args(["-c", script, env!("CARGO_BIN_EXE_raft-cli")]);
    let mut held = Holder::start_command(&world, &mut command);
    held.wait_for_file("ready");
    held.signal(Signal::HUP);
    std::fs::write(held.folder.path().join("done"), "").unwrap();
    assert_eq!(held.wait(), (0, String::new()));
}

#[test]
fn revoking_the_lease_ends_the_command() {
    let world = World::new(1);
    let script = "trap '' TERM; echo > ready; while :; do sleep 0.01; done";
    let mut held = Holder::script(&world, &["lock", "job", "--ttl", "10s"], script);
    let mut plain = Holder::start(&world, &["lock", "other", "--ttl", "10s"]);
    plain.line();
    let leases: Vec<u64> = world
        .cluster
        .store(|store| store.leases(0).map(|(lease, _)| lease).collect());
    revoke(&world, leases);
    held.ends_without_its_lock();
    let (status, message) = plain.wait();
    assert_eq!(status, 1);
    assert_eq!(
        message,
        "error: the lock was lost; another client may hold it now\n"
    );
}

/// The inner lock is still held. Without the outer lock, its command would get ten seconds after
/// SIGTERM. F-C11.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_nested_lock_ends_with_the_outer_one() {
    let world = World::new(1);
    let script = "trap '' TERM; echo $$ > pid; echo > ready; while :; do sleep 0.01; done";
    let inner = ["lock", "inner", "--ttl", "600s", "--", "sh", "-c", script];
    let own = env!("CARGO_BIN_EXE_raft-cli");
    let mut held = Holder::start(
        &world,
        &[&["lock", "outer", "--ttl", "3s", "--", own], &inner[..]].concat(),
    );
    held.wait_for_file("ready");
    let pid = std::fs::read_to_string(held.folder.path().join("pid")).unwrap();
    let group = Pid::from_raw(pid.trim_end().parse().unwrap()).unwrap();
    let outer = queued(&world, "outer")[0].lease;
    // The holder of the outer lock notices the loss at the next renewal, after at most a second.
    let ended = Instant::now();
    revoke(&world, [outer]);
    assert_eq!(held.wait().0, 125);
    wait_until("the inner command is gone", || {
        test_kill_process_group(group).is_err()
    });
    assert!(
        ended.elapsed() < Duration::from_secs(9),
        "{:?}",
        ended.elapsed()
    );
}

/// The holder learns from its own clock that the lock may be lost. F-C11.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_silent_cluster_ends_the_command_in_time() {
    let world = World::new(1);
    let script = "exec 2> /dev/null; trap 'echo > asked; exit 0' TERM; echo > ready; while :; do sleep 0.01; done";
    let mut held = Holder::script(&world, &["lock", "job", "--ttl", "2s"], script);
    world.cluster.silence(1, true);
    let silenced = Instant::now();
    held.wait_for_file("asked");
    assert!(
        silenced.elapsed() < Duration::from_secs(2),
        "the lease ended first"
    );
    held.ends_without_its_lock();
}

/// A command that reads from the terminal is moved to the foreground.
#[test]
#[ignore = "needs script"]
#[cfg(target_os = "linux")]
fn a_command_can_read_from_the_terminal() {
    let world = World::new(1);
    let line = format!(
        "{} lock job -- sh -c 'read word; echo got $word; kill -TERM $$'; echo ended with $?; read word; echo then $word",
        quoted_program()
    );
    let mut script = hermetic_command("script");
    script.args(["--quiet", "--command", &line, "/dev/null"]);
    let folder = tempfile::tempdir().unwrap();
    let typed = folder.path().join("typed");
    std::fs::write(&typed, "one\ntwo\n").unwrap();
    script
        .env("RAFT_ENDPOINTS", world.endpoints())
        .stdin(std::fs::File::open(&typed).unwrap())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut process = Process::start(&mut script).unwrap();
    let mut stdout = process.stdout.take().unwrap();
    let mut terminal = Holder { process, folder };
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
        let ran = run(command().args(common).args(arguments), "");
        ran.fails(status).says(&endpoint);
    });
}
