//! `raft-cli` with blocked pipes, signals and as PID 1, and backups and scrubbing on a real node.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use raft_kv::{NodeConfig, Server};
use raft_kv_state::backup::Backup;
use xtask_process::{Process, Signal, hermetic_command};
use xtask_testing::free_ports::port;
use xtask_testing::full_pipe::full_pipe;

use crate::common::{TestEnv, WAIT_TIMEOUT, cli_command, run_with_input, wait_until};

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn keep_alive_renews_the_lease_while_stdout_is_blocked() {
    let env = TestEnv::new(1);
    let id = env.run_cli(&["lease", "grant", "1s"]).stdout;
    let (_reader, stdout) = full_pipe();
    let mut keep_alive = env.cli_command(&["lease", "keep-alive", id.trim_end(), "--repeat"]);
    let _running = Process::start(keep_alive.stdout(stdout)).unwrap();
    // Three renewals take as long as the lease lives without one.
    let before = env.cluster.requests(1);
    wait_until("the lease is renewed 12 times", || {
        env.cluster.requests(1) > before + 12
    });
    assert_eq!(env.cluster.store(|store| store.lease_count()), 1);
}

#[test]
fn sigterm_ends_lock_while_stderr_is_blocked() {
    let env = TestEnv::new(1);
    let _guard = env.runtime.enter();
    let client = env.client();
    let _held = env.runtime.block_on(client.lock("l").acquire()).unwrap();
    for arguments in [&["--", "true"][..], &[]] {
        let (_reader, stderr) = full_pipe();
        let mut lock = env.cli_command(&[&["lock", "l", "--try"], arguments].concat());
        let mut lock = Process::start(lock.stderr(stderr)).unwrap();
        let waits_for = format!("/proc/{}/wchan", lock.id());
        wait_until("it writes the error", || {
            let function = std::fs::read_to_string(&waits_for);
            function.unwrap().contains("pipe_write")
        });
        lock.signal(Signal::TERM).unwrap();
        assert_eq!(
            lock.wait(WAIT_TIMEOUT).unwrap().code(),
            Some(143),
            "{arguments:?}"
        );
    }
}

/// `raft-cli` as process 1 of a PID namespace, where the kernel ignores signals without a handler.
fn cli_as_pid_1() -> Command {
    let mut unshare = hermetic_command("unshare");
    unshare.args(["--map-root-user", "--pid", "--fork", "--kill-child"]);
    unshare.arg(env!("CARGO_BIN_EXE_raft-cli"));
    unshare
}

/// The only child of `unshare`.
fn child_of(unshare: &Process) -> u32 {
    let id = unshare.id();
    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
    children.unwrap().trim().parse().unwrap()
}

#[test]
#[ignore = "needs PID namespaces"]
fn signals_end_the_cli_when_it_runs_as_pid_1() {
    let env = TestEnv::new(1);
    env.run_cli(&["put", "a", "1"]).assert_prints("OK 2\n");
    let lease = env.run_cli(&["lease", "grant", "1h"]).stdout;
    for arguments in [
        &["watch", "a", "--rev", "1"][..],
        &["status", "--watch"],
        &["elect", "--observe", "e"],
        &["lease", "keep-alive", lease.trim_end(), "--repeat"],
        &["lock", "l"],
    ] {
        for (signal, status) in [(Signal::TERM, 143), (Signal::INT, 130)] {
            let mut command = cli_as_pid_1();
            let mut process = Process::start(
                command
                    .env("RAFT_ENDPOINTS", env.endpoints())
                    .args(arguments)
                    .stdout(Stdio::piped()),
            )
            .unwrap();
            let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
            lines.next().unwrap().unwrap();
            xtask_process::signal(child_of(&process), signal).unwrap();
            // `lock` succeeds: the signal asks it to release the lock.
            let status = if arguments[0] == "lock" { 0 } else { status };
            assert_eq!(
                process.wait(WAIT_TIMEOUT).unwrap().code(),
                Some(status),
                "{arguments:?} {signal:?}"
            );
        }
    }
}

/// Runs a test against a real node that has one key, at revision 2. The test gets a directory, and
/// a function that prepares commands.
fn with_real_node(test: impl FnOnce(&Path, &dyn Fn(&[&str]) -> Command)) {
    let home = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", port());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let config = NodeConfig::new(1, home.path().join("n1"), [(1, address.clone())]);
    let server = runtime.block_on(Server::start(config)).unwrap();
    let cli = |arguments: &[&str]| {
        let mut command = cli_command();
        command.args(["--timeout", "30s", "--endpoints", &address]);
        command.args(arguments);
        command
    };
    run_with_input(&mut cli(&["put", "a", "1"]), "").assert_exit_code(0);
    test(home.path(), &cli);
    server.stop();
    runtime.block_on(server.ended());
}

#[test]
fn scrub_reports_a_corrupt_segment_as_repaired() {
    with_real_node(|home, cli| {
        let check = |more: &[&str]| run_with_input(cli(&["check", "--files"]).args(more), "");
        check(&["--last"]).assert_exit_code(6);
        check(&["--node", "2"]).assert_fails_with(3);

        let segment = home.join("n1/00000000000000000001.seg");
        let file = File::options().write(true).open(&segment).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, b"damage", 520).unwrap();

        let text = check(&[]);
        let repaired = format!("1 corrupt, 1 repaired\n  repaired: {}", segment.display());
        assert!(
            text.assert_exit_code(0).stdout.contains(&repaired),
            "{text:?}"
        );

        let last = check(&["--last", "-o", "json"]).json_lines().remove(0);
        assert_eq!(last["intact"], true);
        assert_eq!(last["members"][0]["damaged_files"][0]["kind"], "segment");
    });
}

#[test]
fn status_shows_how_full_the_store_is() {
    with_real_node(|_, cli| {
        let status = run_with_input(&mut cli(&["status"]), "").stdout;
        assert!(status.contains("\n\n1 key, "), "{status}");
        assert!(status.contains(" of 2.0 GiB (0 % full)\n"), "{status}");
    });
}

#[test]
fn snapshot_save_with_keep_deletes_the_oldest_backups() {
    with_real_node(|home, cli| {
        let dir = home.join("backups");
        let save = || {
            let mut save = cli(&["snapshot", "save", "--keep=2"]);
            run_with_input(save.arg(&dir), "")
        };
        save()
            .assert_exit_code(2)
            .assert_stderr_has("name a directory that exists");

        // The last one is from a clock that was ahead.
        let [oldest, old, ahead] = ["2019", "2020", "2999"];
        let name = |year| format!("raft-kv-{year}0101T000000Z.snap");
        std::fs::create_dir(&dir).unwrap();
        let others = ["mine.snap".into(), name(old) + ".17.part"];
        for file in [oldest, old, ahead].map(name).iter().chain(&others) {
            std::fs::write(dir.join(file), "").unwrap();
        }
        save().assert_exit_code(0).assert_stderr_has(&name(oldest));

        let files = std::fs::read_dir(&dir).unwrap();
        let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
        files.sort();
        let [mine, kept, new, later] = &files[..] else {
            panic!("{files:?}");
        };
        assert!(mine.ends_with("mine.snap"));
        assert!(kept.ends_with(name(old)) && later.ends_with(name(ahead)));
        assert_eq!(Backup::read(new).unwrap().summary().keys, Some(1));
    });
}

#[test]
fn snapshot_save_with_keep_spares_the_last_backup_of_another_cluster() {
    with_real_node(|home, cli| {
        let dir = home.join("backups");
        std::fs::create_dir(&dir).unwrap();
        let backup = |year| dir.join(format!("raft-kv-{year}0101T000000Z.snap"));
        let [other_old, other_last, own] = [2019, 2020, 2021].map(backup);

        let fixtures =
            std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures");
        for file in [&other_old, &other_last] {
            std::fs::copy(fixtures.join("0.1.0/store/backup"), file).unwrap();
        }
        run_with_input(cli(&["snapshot", "save"]).arg(&own), "").assert_exit_code(0);

        run_with_input(cli(&["snapshot", "save", "--keep=1"]).arg(&dir), "")
            .assert_exit_code(0)
            .assert_stderr_has(&format!("kept {}, the last backup", other_last.display()));
        assert!(other_last.exists() && !other_old.exists() && !own.exists());
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 2);
    });
}

#[test]
fn snapshot_save_with_keep_does_not_replace_a_backup_of_the_same_second() {
    with_real_node(|home, cli| {
        let dir = home.join("backups");
        std::fs::create_dir(&dir).unwrap();
        // The command starts in one of these seconds.
        let start = time::OffsetDateTime::now_utc();
        let backups = (0..600).map(|seconds| {
            let now = start + time::Duration::seconds(seconds);
            let date = now.date().to_string().replace('-', "");
            let (hour, minute, second) = now.to_hms();
            let name = format!("raft-kv-{date}T{hour:02}{minute:02}{second:02}Z.snap");
            dir.join(name)
        });
        for backup in backups.clone() {
            std::fs::write(backup, "earlier").unwrap();
        }

        run_with_input(cli(&["snapshot", "save", "--keep=1"]).arg(&dir), "")
            .assert_exit_code(2)
            .assert_stderr_has("was saved in this second");
        for backup in backups {
            assert_eq!(std::fs::read_to_string(backup).unwrap(), "earlier");
        }
    });
}

#[test]
fn snapshot_save_to_stdout_writes_only_the_backup() {
    with_real_node(|home, cli| {
        let file = home.join("backup.snap");
        let verified = || Backup::read(&file).unwrap().summary().keys;

        let mut save = cli(&["snapshot", "save", "-"]);
        let saved = run_with_input(save.env("TMPDIR", "/no/such/directory"), "");
        assert_eq!((saved.status, saved.stderr.as_str()), (0, ""));
        std::fs::write(&file, saved.stdout_bytes).unwrap();
        assert_eq!(verified(), Some(1));

        // A backup can be verified from a pipe.
        let mut save = cli(&["snapshot", "save", "-"]);
        save.stdout(Stdio::piped());
        let mut save = save.spawn().unwrap();
        let mut verify = cli(&["snapshot", "verify", "-"]);
        verify.stdin(save.stdout.take().unwrap());
        let checked = verify.output().unwrap();
        assert!(save.wait().unwrap().success());
        assert!(String::from_utf8_lossy(&checked.stdout).contains("keys        1\n"));

        // As with `> backup.snap` in a shell: /dev/stdout is a link to an existing file.
        for json in [false, true] {
            let mut save = cli(&["snapshot", "save", "/dev/stdout", "--force"]);
            if json {
                save.args(["-o", "json"]);
            }
            let status = save.stdout(File::create(&file).unwrap()).status();
            assert!(status.unwrap().success());
            assert_eq!(verified(), Some(1));
        }
    });
}
