//! The watchdog process of `lock` and `elect`. The tests play the holder, so they need no cluster.

use std::fs::File;
use std::io::{BufRead, BufReader, IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;

use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, kill_process, test_kill_process_group};
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tempfile::TempDir;
use xtask_process::{Process, Signal};

use crate::common::{WAIT_TIMEOUT, cli_command, wait_until};

/// A delay that is longer than any test, in milliseconds.
const FAR_FUTURE_MS: u64 = 600_000;

/// Milliseconds since the machine started.
fn boot_time_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

/// A watchdog, and the holder's end of its socket.
struct Watchdog {
    process: Process,
    socket: BufReader<UnixStream>,
    folder: TempDir,
}

impl Watchdog {
    /// Runs a shell script until it has created a file. No deadline is near, so a slow start does
    /// no harm. Returns its process group too.
    fn start_and_wait_for_file(script: &str, file: &str) -> (Watchdog, Pid) {
        let mut watchdog = Watchdog::start(script, FAR_FUTURE_MS, FAR_FUTURE_MS);
        let group = watchdog.wait_for_process_group();
        watchdog.wait_for_file(file);
        (watchdog, group)
    }

    /// Runs a shell script in its own directory. It gets SIGTERM and SIGKILL after these times, in
    /// milliseconds.
    fn start(script: &str, terminate_ms: u64, kill_ms: u64) -> Watchdog {
        let input = File::open("/dev/null").unwrap();
        Watchdog::start_with(script, terminate_ms, kill_ms, input)
    }

    fn start_with(script: &str, terminate_ms: u64, kill_ms: u64, input: impl AsFd) -> Watchdog {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start(
            cli_command()
                .args(["__lock-watchdog", "sh", "-c", script])
                .current_dir(folder.path())
                .stdin(Stdio::from(OwnedFd::from(theirs)))
                .process_group(0),
        )
        .unwrap();
        let line = deadlines_message(terminate_ms, kill_ms);
        let descriptors = [input.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
        let bytes = [IoSlice::new(line.as_bytes())];
        sendmsg(&ours, &bytes, &mut control, SendFlags::empty()).unwrap();
        Watchdog {
            process,
            socket: BufReader::new(ours),
            folder,
        }
    }

    fn send(&mut self, line: &str) {
        self.socket.get_mut().write_all(line.as_bytes()).unwrap();
    }

    fn forward_signal(&mut self, signal: Signal) {
        let signal = signal.as_raw();
        self.send(&format!("{}\n", json!({ "Forward": signal })));
    }

    /// The next message of the watchdog. Null after the last one.
    fn next_report(&mut self) -> Value {
        let mut line = String::new();
        match self.socket.read_line(&mut line).unwrap() {
            0 => Value::Null,
            _ => serde_json::from_str(&line).unwrap(),
        }
    }

    /// Waits until the command has started. Returns its process group.
    fn wait_for_process_group(&mut self) -> Pid {
        let report = self.next_report();
        let id = report["Started"]
            .as_i64()
            .unwrap_or_else(|| panic!("{report}"));
        Pid::from_raw(id.try_into().unwrap()).unwrap()
    }

    fn signal(&self, signal: Signal) {
        self.process.signal(signal).unwrap();
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.folder.path().join(name)
    }

    fn wait_for_file(&self, name: &str) {
        wait_until(name, || self.path(name).exists());
    }
}

/// The message that sets the deadlines.
fn deadlines_message(terminate_ms: u64, kill_ms: u64) -> String {
    absolute_deadlines_message(boot_time_ms() + terminate_ms, boot_time_ms() + kill_ms)
}

fn absolute_deadlines_message(terminate_ms: u64, kill_ms: u64) -> String {
    let deadlines = json!({ "terminate": terminate_ms, "kill": kill_ms });
    format!("{}\n", json!({ "SetDeadlines": deadlines }))
}

/// The last message of a watchdog whose process group is gone.
fn ended_report(status_kind: &str, number: i32, cause: &str) -> Value {
    json!({ "Ended": { "status": { status_kind: number }, "cause": cause, "gone": true } })
}

fn is_group_gone(group: Pid) -> bool {
    test_kill_process_group(group) == Err(Errno::SRCH)
}

fn count_lines(path: &Path) -> usize {
    std::fs::read_to_string(path).map_or(0, |text| text.lines().count())
}

/// A script that ignores SIGTERM, and writes a line every 10 ms.
const SCRIPT_IGNORING_SIGTERM: &str = "trap '' TERM; while :; do echo x >> ticks; sleep 0.01; done";

#[test]
fn the_exit_status_is_reported_and_background_processes_are_ended() {
    let mut watchdog = Watchdog::start(
        "sh -c 'echo > left; exec sleep 1000' & while [ ! -e left ]; do sleep 0.01; done; exit 3",
        FAR_FUTURE_MS,
        FAR_FUTURE_MS,
    );
    let group = watchdog.wait_for_process_group();
    assert_eq!(watchdog.next_report(), ended_report("Exited", 3, "Exit"));
    assert!(is_group_gone(group));
    assert_eq!(watchdog.next_report(), Value::Null);
    assert!(watchdog.process.wait(WAIT_TIMEOUT).unwrap().success());
}

/// The command exits, but another process of its group ignores SIGTERM.
#[test]
fn a_background_process_that_ignores_sigterm_is_killed() {
    let script =
        format!("({SCRIPT_IGNORING_SIGTERM}) & while [ ! -e ticks ]; do sleep 0.01; done; exit 0");
    let mut watchdog = Watchdog::start(&script, FAR_FUTURE_MS, FAR_FUTURE_MS + 200);
    let group = watchdog.wait_for_process_group();
    assert_eq!(watchdog.next_report(), ended_report("Exited", 0, "Exit"));
    assert!(is_group_gone(group));
}

#[test]
fn without_a_renewal_the_command_gets_sigterm() {
    let script = "trap 'echo > asked; exit 7' TERM; echo > ready; while :; do sleep 0.01; done";
    let (mut watchdog, group) = Watchdog::start_and_wait_for_file(script, "ready");
    watchdog.send(&deadlines_message(200, FAR_FUTURE_MS));
    assert_eq!(
        watchdog.next_report(),
        ended_report("Exited", 7, "Deadline")
    );
    assert!(watchdog.path("asked").exists());
    assert!(is_group_gone(group));
}

/// The command must not still run when the next holder starts.
#[test]
fn a_command_that_ignores_sigterm_is_killed_with_its_group() {
    // Both processes must ignore the signal before either creates the file.
    let script = format!("trap '' TERM; ({SCRIPT_IGNORING_SIGTERM}) & {SCRIPT_IGNORING_SIGTERM}");
    let (mut watchdog, group) = Watchdog::start_and_wait_for_file(&script, "ticks");
    let killed = boot_time_ms() + 600;
    watchdog.send(&deadlines_message(200, 600));
    assert_eq!(
        watchdog.next_report(),
        ended_report("Signaled", 9, "Deadline")
    );
    assert!(boot_time_ms() + 100 >= killed, "too early");
    assert!(is_group_gone(group));
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_renewal_postpones_the_deadline_only_before_sigterm() {
    let script = "trap 'echo > told' USR1; trap 'echo > asked' TERM; echo > ready; \
        while :; do sleep 0.01; done";
    let (mut watchdog, group) = Watchdog::start_and_wait_for_file(script, "ready");
    let end = boot_time_ms() + 2000;
    watchdog
        .send(&(deadlines_message(2000, 2000) + &deadlines_message(FAR_FUTURE_MS, FAR_FUTURE_MS)));
    wait_until("its first time is over", || boot_time_ms() > end + 100);
    watchdog.forward_signal(Signal::USR1);
    watchdog.wait_for_file("told");

    // A renewal after SIGTERM does not save the command.
    watchdog.send(&deadlines_message(0, 2000));
    watchdog.wait_for_file("asked");
    watchdog.send(&deadlines_message(FAR_FUTURE_MS, FAR_FUTURE_MS));
    assert_eq!(
        watchdog.next_report(),
        ended_report("Signaled", 9, "Deadline")
    );
    assert!(is_group_gone(group));
}

#[test]
fn a_lost_lock_kills_the_command_at_once() {
    let script = "trap 'echo > asked; sleep 1000' TERM; echo > ready; while :; do sleep 0.01; done";
    let (mut watchdog, group) = Watchdog::start_and_wait_for_file(script, "ready");
    watchdog.send(&absolute_deadlines_message(0, 0));
    assert_eq!(
        watchdog.next_report(),
        ended_report("Signaled", 9, "Deadline")
    );
    assert!(is_group_gone(group));
}

/// The command must not still run when the next holder starts.
#[test]
fn the_command_is_ended_when_the_lock_holder_disconnects() {
    let polite = "trap 'echo > asked; exit 0' TERM; echo > ready; while :; do sleep 0.01; done";
    for (script, grace_period) in [
        (polite.to_owned(), FAR_FUTURE_MS),
        (format!("echo > ready; {SCRIPT_IGNORING_SIGTERM}"), 500),
    ] {
        let mut watchdog = Watchdog::start(&script, FAR_FUTURE_MS, FAR_FUTURE_MS + grace_period);
        let group = watchdog.wait_for_process_group();
        watchdog.wait_for_file("ready");
        watchdog
            .socket
            .get_ref()
            .shutdown(std::net::Shutdown::Both)
            .unwrap();
        wait_until("the group is gone", || is_group_gone(group));
        watchdog.process.wait(WAIT_TIMEOUT).unwrap();
        assert_eq!(watchdog.path("asked").exists(), script.contains("asked"));
    }
}

/// Runs a job that ignores SIGTERM, and writes its process id to the file `job`.
const JOB: &str = r#"sh -c 'trap "" TERM; echo $$ > new; mv new job; exec sleep 1000'"#;

fn job_id(watchdog: &Watchdog) -> Pid {
    let text = std::fs::read_to_string(watchdog.path("job")).unwrap();
    Pid::from_raw(text.trim_end().parse().unwrap()).unwrap()
}

#[test]
fn a_job_in_another_process_group_or_session_ends_before_the_lock_does() {
    for wrapper in [
        "timeout 1000",
        "setsid --wait",
        "timeout 1000 setsid --fork --wait",
    ] {
        for is_lock_lost in [false, true] {
            let script = format!("{wrapper} {JOB}; echo done");
            let mut watchdog = Watchdog::start(&script, FAR_FUTURE_MS, FAR_FUTURE_MS + 200);
            watchdog.wait_for_process_group();
            watchdog.wait_for_file("job");

            if is_lock_lost {
                watchdog.send(&deadlines_message(0, 0));
            } else {
                watchdog.forward_signal(Signal::TERM);
            }

            assert_eq!(watchdog.next_report()["Ended"]["gone"], true);
            // Only a zombie may be left, and it has no command line.
            let job = job_id(&watchdog);
            let command_line = std::fs::read(format!("/proc/{job}/cmdline"));
            assert_eq!(command_line.unwrap_or_default(), b"", "{wrapper}");
        }
    }
}

#[test]
fn a_daemon_outlives_the_command() {
    let script = format!("setsid --fork {JOB}; while [ ! -e job ]; do sleep 0.01; done");
    let (mut watchdog, _) = Watchdog::start_and_wait_for_file(&script, "job");

    assert_eq!(watchdog.next_report(), ended_report("Exited", 0, "Exit"));
    assert_eq!(kill_process(job_id(&watchdog), Signal::KILL), Ok(()));
}

/// A service manager sends signals to every process of a service.
#[test]
fn a_watchdog_ignores_signals_until_the_command_ends() {
    let script = "trap 'exit 6' USR1; echo > ready; while :; do sleep 0.01; done";
    let mut watchdog = Watchdog::start(script, FAR_FUTURE_MS, FAR_FUTURE_MS);
    watchdog.wait_for_process_group();
    watchdog.wait_for_file("ready");
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT] {
        watchdog.signal(signal);
    }
    watchdog.forward_signal(Signal::USR1);
    assert_eq!(watchdog.next_report(), ended_report("Exited", 6, "Exit"));
}

/// As in a paused container: all processes are stopped until the deadline has passed.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_watchdog_paused_past_the_deadline_kills_the_command_on_resuming() {
    let (mut watchdog, group) = Watchdog::start_and_wait_for_file(SCRIPT_IGNORING_SIGTERM, "ticks");
    let end = boot_time_ms() + 1000;
    watchdog.send(&deadlines_message(1000, 1000));
    watchdog.signal(Signal::STOP);
    wait_until("its time is over", || boot_time_ms() > end + 200);
    let before = count_lines(&watchdog.path("ticks"));
    wait_until("the command goes on", || {
        count_lines(&watchdog.path("ticks")) > before
    });
    watchdog.signal(Signal::CONT);
    let continued = boot_time_ms();
    assert_eq!(
        watchdog.next_report(),
        ended_report("Signaled", 9, "Deadline")
    );
    assert!(
        boot_time_ms() - continued < 1000,
        "{} ms",
        boot_time_ms() - continued
    );
    assert!(is_group_gone(group));
}

/// The kernel kills the command. The holder kills the rest of its group.
#[test]
#[cfg(target_os = "linux")]
fn the_command_dies_when_the_watchdog_is_killed() {
    let (watchdog, group) = Watchdog::start_and_wait_for_file(SCRIPT_IGNORING_SIGTERM, "ticks");
    watchdog.signal(Signal::KILL);
    wait_until("the command is gone", || {
        // A zombie counts as gone: the process that waits for orphans here may be slow.
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", group.as_raw_nonzero()));
        stat.map_or(true, |stat| stat.contains(") Z "))
    });
}

#[test]
fn a_stopped_command_is_reported_and_gets_sigterm() {
    // The background process reports that both are ready. Before that, a signal could get lost: a
    // shell cannot stop during vfork, and its child ignores SIGTERM until it runs the program.
    let script = "trap 'exit 5' TERM; sh -c 'echo > ready; exec sleep 100' & wait";
    let (mut watchdog, group) = Watchdog::start_and_wait_for_file(script, "ready");
    watchdog.forward_signal(Signal::TSTP);
    assert_eq!(
        watchdog.next_report(),
        json!({ "Stopped": Signal::TSTP.as_raw() })
    );
    watchdog.send(&deadlines_message(0, FAR_FUTURE_MS));
    assert_eq!(
        watchdog.next_report(),
        ended_report("Exited", 5, "Deadline")
    );
    assert!(is_group_gone(group));
}

#[test]
fn the_command_has_the_standard_input_of_the_holder() {
    let (reads, mut writes) = UnixStream::pair().unwrap();
    let mut watchdog = Watchdog::start_with("cat > got", FAR_FUTURE_MS, FAR_FUTURE_MS, &reads);
    drop(reads);
    watchdog.wait_for_process_group();
    writes.write_all(b"from the holder").unwrap();
    drop(writes);
    assert_eq!(watchdog.next_report(), ended_report("Exited", 0, "Exit"));
    let got = std::fs::read_to_string(watchdog.path("got")).unwrap();
    assert_eq!(got, "from the holder");
}

#[test]
fn after_the_deadline_no_command_is_started() {
    let mut watchdog = Watchdog::start("echo > started", 0, 0);
    assert_eq!(watchdog.next_report(), Value::Null);
    assert!(watchdog.process.wait(WAIT_TIMEOUT).unwrap().success());
    assert!(!watchdog.path("started").exists());
}

#[test]
fn watchdog_ends_the_command_after_an_overlong_holder_message() {
    let mut watchdog = Watchdog::start("exec sleep 1000", FAR_FUTURE_MS, 2 * FAR_FUTURE_MS);
    let group = watchdog.wait_for_process_group();
    watchdog.send(&"x".repeat(10_000));
    assert_eq!(
        watchdog.next_report(),
        ended_report("Signaled", 15, "HolderGone")
    );
    assert!(is_group_gone(group));
}
