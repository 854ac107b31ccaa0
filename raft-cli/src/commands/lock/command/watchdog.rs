//! The watchdog: starts the command as its child, and ends it before the lock can be lost.
//!
//! It has one thread and never waits for the holder. It knows when the lock expires, and checks the
//! clock. If the holder is silent, the last deadlines apply. If the holder ends, the command ends
//! too.
//!
//! By the last deadline, the command has ended or was sent SIGKILL. The exception is a watchdog
//! that is stopped: it kills the command as soon as it continues. If it is killed, the kernel kills
//! the command.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::low_level::pipe;

use super::EXIT_FAILED;
use super::deadlines::{Deadlines, Uptime};
use super::descendants::Descendants;
use super::launch::launcher_command;
use super::messages::{
    EndCause, HolderMessage, LineBuffer, WatchdogMessage, parse_message, receive_with_descriptor,
    to_line,
};
use super::processes::{CommandProcesses, ProcessChange, ProcessStatus, adopt_orphans};
use super::signals::is_ignored;

/// The longest time between two checks of the clock. The time limit of `poll` does not include the
/// time that the machine was suspended.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether the processes of an ending command are gone. No event reports that.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a killed process. If it still exists then, it hangs in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

struct Watchdog {
    holder: UnixStream,
    lines: LineBuffer,
    is_holder_gone: bool,
    /// A socket that becomes readable when the watchdog receives a signal.
    signals: UnixStream,
    processes: CommandProcesses,
    deadlines: Deadlines,
    /// How the command has ended. None while it runs.
    status: Option<ProcessStatus>,
    /// The progress of terminating the command. None until its processes get SIGTERM.
    termination: Option<Termination>,
}

/// The state of a command that has been sent SIGTERM.
struct Termination {
    cause: EndCause,
    /// When to send SIGKILL.
    kill_at: Uptime,
    /// When SIGKILL was sent. None until then.
    killed_at: Option<Uptime>,
}

/// Runs the watchdog of a command. Its standard input is the socket to the holder.
pub(super) fn run(argv: &[OsString]) -> ExitCode {
    match start(argv) {
        Ok(Some(watchdog)) => {
            watchdog.supervise();
            ExitCode::SUCCESS
        }
        // Exit quietly if the command was not started. The holder notices the missing start
        // message.
        Ok(None) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: cannot start the command: {error}");
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Starts the command. Returns None if the holder is gone, or the lock is about to expire.
fn start(argv: &[OsString]) -> io::Result<Option<Watchdog>> {
    let holder = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Catch signals before the command starts, because its end is reported by a signal too.
    let signals = catch_signals()?;
    adopt_orphans()?;

    let mut lines = LineBuffer::default();
    let Some((deadlines, input)) = receive_first_message(&holder, &mut lines)? else {
        return Ok(None);
    };
    holder.set_nonblocking(true)?;

    // Do not start the command after its SIGTERM deadline, which passes if the holder was paused.
    if Uptime::now() >= deadlines.terminate {
        return Ok(None);
    }

    let descendants = Descendants::before_start();
    let child = launcher_command(argv).stdin(Stdio::from(input)).spawn()?;
    let id = i32::try_from(child.id())
        .ok()
        .and_then(Pid::from_raw)
        .ok_or_else(|| io::Error::other("it has no process id"))?;

    let mut watchdog = Watchdog {
        holder,
        lines,
        is_holder_gone: false,
        signals,
        processes: CommandProcesses::new(id, descendants),
        deadlines,
        status: None,
        termination: None,
    };
    watchdog.send_to_holder(WatchdogMessage::Started(id.as_raw_nonzero().get()));
    Ok(Some(watchdog))
}

/// Returns a socket that becomes readable after a signal.
///
/// Signals that end a process have no effect on the watchdog, because it ends with its command.
/// They are caught and not ignored, because the command would inherit ignored signals. Those that
/// are ignored already stay ignored.
fn catch_signals() -> io::Result<UnixStream> {
    let (readable, written) = UnixStream::pair()?;
    readable.set_nonblocking(true)?;
    let terminating = [SIGTERM, SIGINT, SIGHUP, SIGQUIT]
        .into_iter()
        .filter(|signal| !is_ignored(*signal));
    for signal in terminating.chain([SIGCHLD]) {
        pipe::register(signal, written.try_clone()?)?;
    }
    Ok(readable)
}

/// Waits for the first message. Returns the deadlines, and the standard input for the command. None
/// if the holder is gone.
fn receive_first_message(
    holder: &UnixStream,
    lines: &mut LineBuffer,
) -> io::Result<Option<(Deadlines, OwnedFd)>> {
    let mut input = None;
    loop {
        let mut bytes = [0; 256];
        let (count, descriptor) = receive_with_descriptor(holder, &mut bytes)?;
        // The descriptor comes with the first bytes, but the line may arrive in several reads.
        input = descriptor.or(input);
        if count == 0 {
            return Ok(None);
        }

        lines.push(bytes.get(..count).unwrap_or_default())?;
        if let Some(line) = lines.next_line() {
            return match (parse_message(&line), input) {
                (Some(HolderMessage::SetDeadlines(deadlines)), Some(input)) => {
                    Ok(Some((deadlines, input)))
                }
                _ => Err(io::Error::from(io::ErrorKind::InvalidData)),
            };
        }
    }
}

impl Watchdog {
    /// Runs until all processes of the command are gone.
    fn supervise(mut self) {
        loop {
            match self.processes.reap() {
                Some(ProcessChange::Stopped(signal)) => {
                    self.send_to_holder(WatchdogMessage::Stopped(signal));
                }
                Some(ProcessChange::Ended(status)) => {
                    self.status = Some(status);
                    // End the processes that the command has left behind.
                    self.terminate(EndCause::Exit);
                }
                None => {}
            }

            let now = Uptime::now();
            if now >= self.deadlines.terminate {
                self.terminate(EndCause::Deadline);
            }
            self.kill_if_due(now);

            if let Some(cause) = self.end_cause_if_finished(now) {
                let killed = ProcessStatus::Signaled(Signal::KILL.as_raw());
                let gone = self.processes.are_gone();
                return self.send_to_holder(WatchdogMessage::Ended {
                    // Report SIGKILL if there is no exit status, because the killed command still
                    // hangs.
                    status: self.status.unwrap_or(killed),
                    cause,
                    gone,
                });
            }
            self.wait_for_event(now);
        }
    }

    /// Sends SIGTERM to all processes of the command, unless that was done before.
    fn terminate(&mut self, cause: EndCause) {
        if self.termination.is_some() {
            return;
        }

        // A stopped process handles SIGTERM only when it continues.
        self.processes.signal_all(&[Signal::TERM, Signal::CONT]);
        self.termination = Some(Termination {
            cause,
            kill_at: self.deadlines.kill_after_sigterm(Uptime::now()),
            killed_at: None,
        });
    }

    fn kill_if_due(&mut self, now: Uptime) {
        if let Some(termination) = &mut self.termination
            // Use the earlier of the two SIGKILL times, so that a renewal cannot postpone the kill.
            && now >= termination.kill_at.min(self.deadlines.kill)
        {
            // This repeats until the end, because a process may have forked in the meantime.
            self.processes.signal_all(&[Signal::KILL]);
            termination.killed_at.get_or_insert(now);
        }
    }

    /// Returns why the command has ended, once its processes are gone or hang despite SIGKILL.
    fn end_cause_if_finished(&mut self, now: Uptime) -> Option<EndCause> {
        let termination = self.termination.as_ref()?;
        // While the lock is held, a process that hangs does no harm. Keep waiting for it until the
        // lock expires.
        let hangs = |killed: Uptime| now >= killed.max(self.deadlines.kill).plus(KILL_TIMEOUT);
        let gone = self.status.is_some() && self.processes.are_gone();
        (gone || termination.killed_at.is_some_and(hangs)).then_some(termination.cause)
    }

    /// Waits for a signal, a message, or the next check of the clock.
    fn wait_for_event(&mut self, now: Uptime) {
        let time = match &self.termination {
            None => self
                .deadlines
                .terminate
                .since(now)
                .min(CLOCK_CHECK_INTERVAL),
            Some(_) => PROCESS_POLL_INTERVAL,
        };
        let timeout = Timespec {
            // Leave the seconds at 0, because both check intervals are shorter than a second.
            tv_sec: 0,
            tv_nsec: time.as_nanos().try_into().unwrap_or(0),
        };

        let mut sources = vec![PollFd::new(&self.signals, PollFlags::IN)];
        // Poll the holder's socket only while it is open, because a closed socket is always
        // readable.
        if !self.is_holder_gone {
            sources.push(PollFd::new(&self.holder, PollFlags::IN));
        }
        // The result of `poll` does not matter, because the loop checks every source anyway.
        let _ = poll(&mut sources, Some(&timeout));

        while matches!(self.signals.read(&mut [0; 64]), Ok(1..)) {}
        self.read_holder_messages();
        if self.is_holder_gone {
            // An outer lock may be about to pass on. Only on Linux can it end this command itself.
            if !cfg!(target_os = "linux") {
                self.deadlines = Deadlines::PASSED;
            }
            self.terminate(EndCause::HolderGone);
        }
    }

    /// Reads the messages that have arrived, and notices if the holder is gone.
    fn read_holder_messages(&mut self) {
        while !self.is_holder_gone {
            let mut bytes = [0; 256];
            match self.holder.read(&mut bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(count) if count > 0 => {
                    let pushed = self.lines.push(bytes.get(..count).unwrap_or_default());
                    while let Some(line) = self.lines.next_line() {
                        self.on_holder_message(&line);
                    }
                    // Treat an overlong line, which no holder sends, like a closed socket.
                    self.is_holder_gone = pushed.is_err();
                }
                Ok(_) | Err(_) => self.is_holder_gone = true,
            }
        }
    }

    fn on_holder_message(&mut self, line: &str) {
        match parse_message(line) {
            // New deadlines do not cancel a termination that has begun. SIGKILL still follows.
            Some(HolderMessage::SetDeadlines(deadlines)) => self.deadlines = deadlines,
            // Forward signals only before the SIGTERM deadline, so that SIGCONT cannot resume the
            // command later.
            Some(HolderMessage::Forward(signal)) if Uptime::now() < self.deadlines.terminate => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    self.processes.forward(signal);
                }
            }
            _ => {}
        }
    }

    /// Sends a message to the holder, and never waits for it.
    fn send_to_holder(&mut self, report: WatchdogMessage) {
        // The write fails if the holder is gone, or does not read.
        let _ = self.holder.write_all(to_line(report).as_bytes());
    }
}
