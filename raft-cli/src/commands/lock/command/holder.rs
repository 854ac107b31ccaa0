//! The process that holds the lock: starts the watchdog, tells it when the lock was renewed, and
//! forwards signals.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Stdio};
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal as NixSignal};
use nix::unistd::{getpgrp, getsid};
use rustix::process::{Pid, Signal, kill_current_process_group, kill_process};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::sleep;

use super::deadlines::{Deadlines, Uptime};
use super::descendants::Descendants;
use super::launch::{WATCHDOG_ARG, current_binary};
use super::messages::{
    EndCause, HolderMessage, LineBuffer, WatchdogMessage, parse_message, send_with_descriptor,
    to_line,
};
use super::processes::{CommandProcesses, ProcessStatus, adopt_orphans};
use super::signals::Signals;

/// How often the holder checks whether the watchdog, which may be stopped, has missed the lock's
/// expiry.
const WATCHDOG_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the watchdog may take to end the command after the lock is lost. Then the holder kills
/// both.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether killed processes are gone.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait until killed processes are gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time until which the lock is certainly held. None if the lock is lost.
pub(super) type HeldUntil = Option<Uptime>;

/// The command to run under a lock.
pub(super) struct CommandSpec<'a> {
    /// The executable and its arguments.
    pub(super) argv: &'a [OsString],
    /// Additional environment variables.
    pub(super) environment: Vec<(&'static str, OsString)>,
    /// Time to live of the lock's lease.
    pub(super) ttl: Duration,
}

/// How the command under a lock has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CommandEnd {
    pub(super) reason: EndReason,
    /// Whether no process of the command is left, so that the lock can be released.
    pub(super) are_processes_gone: bool,
}

/// Why a command has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EndReason {
    /// The command exited, or was ended by a signal that the watchdog did not initiate.
    Exited(ProcessStatus),
    /// The command was killed, or never started, because the lock might be lost.
    LockLost,
    /// The command was killed, because its watchdog was killed.
    WatchdogKilled,
    /// The command could not be started. The watchdog has printed the error.
    NotStarted,
}

/// Runs a command while the lock is held, and waits until its processes are gone.
///
/// # Errors
/// If the watchdog cannot be started. Then no process runs.
pub(super) async fn run(
    task: CommandSpec<'_>,
    held_until: watch::Receiver<HeldUntil>,
    signals: Signals,
) -> io::Result<CommandEnd> {
    let descendants = Descendants::before_start();
    let mut holder = LockHolder::start(task, held_until)?;
    let end = match holder.exchange_watchdog_messages(signals).await {
        Some(end) => end,
        None => holder.end_without_watchdog(descendants).await,
    };

    // In a script, the next step may need the terminal that this command had.
    if let (Some(terminal), Some(group)) = (&holder.terminal, holder.group) {
        let had_terminal = terminal.has_foreground(group);
        terminal.reclaim_foreground(group);

        // Ctrl-C has reached only the command. Pass it on to the script around this process.
        let by_sigint = EndReason::Exited(ProcessStatus::Signaled(Signal::INT.as_raw()));
        if had_terminal && end.reason == by_sigint {
            let _ = kill_current_process_group(Signal::INT);
        }
    }
    Ok(end)
}

struct LockHolder {
    held_until: watch::Receiver<HeldUntil>,
    ttl: Duration,
    watchdog: Child,
    socket: UnixStream,
    terminal: Option<Terminal>,
    /// The process group of the command. None until it has started.
    group: Option<Pid>,
    /// When the lock expires, unless it is renewed.
    lock_expiry: Uptime,
}

impl LockHolder {
    fn start(
        task: CommandSpec<'_>,
        mut held_until: watch::Receiver<HeldUntil>,
    ) -> io::Result<LockHolder> {
        // Become the parent of orphans, so that this process can end the command if the watchdog
        // dies.
        adopt_orphans()?;
        let (ours, theirs) = StdUnixStream::pair()?;

        let mut command = current_binary();
        command
            .arg(WATCHDOG_ARG)
            .args(task.argv)
            .envs(task.environment)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            // Ctrl-C at a terminal must not reach the watchdog.
            .process_group(0);
        let watchdog = command.spawn()?;
        // Close our copy of the watchdog's end, so that the socket closes when the watchdog ends.
        drop(command);

        let until = *held_until.borrow_and_update();
        let order = HolderMessage::SetDeadlines(signal_deadlines(until, task.ttl));
        // Ignore a send error: if the watchdog has ended, `exchange_watchdog_messages` notices
        // that.
        let _ = send_with_descriptor(&ours, &to_line(order), io::stdin());
        ours.set_nonblocking(true)?;

        Ok(LockHolder {
            held_until,
            ttl: task.ttl,
            watchdog,
            socket: UnixStream::from_std(ours)?,
            terminal: Terminal::open(),
            group: None,
            lock_expiry: until.unwrap_or_else(Uptime::now),
        })
    }

    /// Exchanges messages with the watchdog until it reports the end of the command. Returns None
    /// if the watchdog exits without that report.
    async fn exchange_watchdog_messages(&mut self, mut signals: Signals) -> Option<CommandEnd> {
        let mut lines = LineBuffer::default();
        let mut is_lost = false;
        loop {
            let mut bytes = [0; 256];
            tokio::select! {
                changed = self.held_until.changed(), if !is_lost => {
                    // Treat a closed channel as a lost lock, because the sender is dropped only
                    // after the loss.
                    let until = changed.ok().and_then(|()| *self.held_until.borrow_and_update());
                    is_lost = until.is_none();
                    // If the lock is lost, move its expiry to now: deleting its key ends it before
                    // its lease expires.
                    self.lock_expiry = until.unwrap_or_else(|| self.lock_expiry.min(Uptime::now()));
                    self.send_to_watchdog(HolderMessage::SetDeadlines(signal_deadlines(until, self.ttl)));
                }
                signal = signals.next() => self.send_to_watchdog(HolderMessage::Forward(signal)),
                read = self.socket.read(&mut bytes) => {
                    let count = read.unwrap_or(0);
                    if count == 0 || lines.push(bytes.get(..count).unwrap_or_default()).is_err() {
                        return None;
                    }
                    while let Some(line) = lines.next_line() {
                        if let Some(end) = self.on_watchdog_message(&line) {
                            return Some(end);
                        }
                    }
                }
                () = sleep(WATCHDOG_CHECK_INTERVAL) => self.check_watchdog(),
            }
        }
    }

    /// Handles a message of the watchdog. Returns how the command ended, if the message reports
    /// that.
    fn on_watchdog_message(&mut self, line: &str) -> Option<CommandEnd> {
        match parse_message(line)? {
            WatchdogMessage::Started(id) => {
                self.group = Pid::from_raw(id);
                None
            }
            WatchdogMessage::Stopped(signal) => {
                if let Some(signal) = Signal::from_named_raw(signal) {
                    self.on_command_stopped(signal);
                }
                None
            }
            WatchdogMessage::Ended {
                status,
                cause,
                gone: are_processes_gone,
            } => {
                let reason = match cause {
                    EndCause::Exit => EndReason::Exited(status),
                    EndCause::Deadline => EndReason::LockLost,
                    // The watchdog has lost its connection to this live holder. Treat that like a
                    // killed watchdog.
                    EndCause::HolderGone => EndReason::WatchdogKilled,
                };
                Some(CommandEnd {
                    reason,
                    are_processes_gone,
                })
            }
        }
    }

    /// Handles a stopped command. For the user of a terminal, the holder and its command are one
    /// job: the command gets the terminal when it reads from it, and both stop and continue
    /// together.
    fn on_command_stopped(&mut self, signal: Signal) {
        // Leave the command stopped if there is no terminal, and so no shell with job control.
        let (Some(terminal), Some(group)) = (&self.terminal, self.group) else {
            return;
        };

        match signal {
            // The command uses the terminal from the background: move it to the foreground.
            Signal::TTIN | Signal::TTOU if terminal.give_foreground(group) => {
                self.send_to_watchdog(HolderMessage::Forward(Signal::CONT.as_raw()));
            }
            // The holder itself is in the background. Stop it too, until `fg` continues both.
            Signal::TTIN | Signal::TTOU => {
                let _ = kill_current_process_group(signal);
            }
            // Ctrl-Z without a shell: nobody could continue the job, so the kernel would ignore it.
            Signal::TSTP if !terminal.has_shell() => {
                self.send_to_watchdog(HolderMessage::Forward(Signal::CONT.as_raw()));
            }
            Signal::TSTP | Signal::STOP
                // A stopped command in the foreground would block the terminal.
                if signal == Signal::TSTP || terminal.has_foreground(group) =>
            {
                terminal.reclaim_foreground(group);
                // SIGCONT for the holder is forwarded to the command. Until then, the lock is not
                // renewed, and the watchdog ends the command in time.
                let _ = kill_current_process_group(Signal::STOP);
            }
            _ => {}
        }
    }

    /// After the lock has expired, makes sure that the command ends: continues a stopped watchdog,
    /// and kills one that does not work.
    fn check_watchdog(&mut self) {
        let now = Uptime::now();
        if now < self.lock_expiry {
            return;
        }

        // The id still belongs to the watchdog, because nobody has waited for it.
        if let Some(id) = self.watchdog_id() {
            let _ = kill_process(id, Signal::CONT);
        }
        if now >= self.lock_expiry.plus(WATCHDOG_TIMEOUT) {
            let _ = self.watchdog.kill();
        }
    }

    fn watchdog_id(&self) -> Option<Pid> {
        Pid::from_raw(self.watchdog.id().try_into().ok()?)
    }

    /// Sends a message to the watchdog without blocking. If the socket is full, the message is
    /// lost, and the watchdog ends the command by the earlier deadlines.
    fn send_to_watchdog(&self, order: HolderMessage) {
        let _ = self.socket.try_write(to_line(order).as_bytes());
    }

    /// Ends the command after the watchdog has ended unexpectedly.
    async fn end_without_watchdog(&mut self, descendants: Descendants) -> CommandEnd {
        let was_killed = self
            .watchdog
            .wait()
            .is_ok_and(|status| status.signal().is_some());
        // A killed watchdog may have started the command without reporting its group. Linux lists
        // all descendants anyway, so the watchdog's own group can stand in.
        let stand_in = self
            .watchdog_id()
            .filter(|_| was_killed && cfg!(target_os = "linux"));
        let Some(group) = self.group.or(stand_in) else {
            // Compute the SIGTERM deadline, after which the watchdog would not have started the
            // command.
            let terminate = signal_deadlines(Some(self.lock_expiry), self.ttl).terminate;
            let reason = if was_killed {
                EndReason::WatchdogKilled
            } else if Uptime::now() >= terminate {
                EndReason::LockLost
            } else {
                EndReason::NotStarted
            };
            // Assume that the command may run if the watchdog was killed before it could report a
            // start.
            let are_processes_gone = !was_killed;
            return CommandEnd {
                reason,
                are_processes_gone,
            };
        };

        let mut processes = CommandProcesses::new(group, descendants.with_daemons());
        let give_up = Uptime::now().plus(KILL_TIMEOUT);
        loop {
            // Send SIGKILL in each round, because a process may have forked in the meantime.
            processes.signal_all(&[Signal::KILL]);
            processes.reap();

            let are_processes_gone = processes.are_gone();
            let now = Uptime::now();
            if are_processes_gone || now >= give_up {
                let reason = if now >= self.lock_expiry {
                    EndReason::LockLost
                } else {
                    EndReason::WatchdogKilled
                };
                return CommandEnd {
                    reason,
                    are_processes_gone,
                };
            }
            sleep(PROCESS_POLL_INTERVAL).await;
        }
    }
}

fn signal_deadlines(held_until: HeldUntil, ttl: Duration) -> Deadlines {
    match held_until {
        Some(until) => Deadlines::new(until, ttl),
        None => Deadlines::PASSED,
    }
}

/// The terminal that controls this process. Only the foreground process group can read from it.
///
/// The command has its own process group, so that all of its processes can be ended together. The
/// holder's group stays in the foreground until the command tries to read from the terminal. So a
/// command that does not read leaves the terminal to others, such as a pager for its output.
struct Terminal {
    device: File,
}

impl Terminal {
    /// Opens the controlling terminal. None if the process has none.
    fn open() -> Option<Terminal> {
        let device = File::options().read(true).write(true).open("/dev/tty");
        Some(Terminal {
            device: device.ok()?,
        })
    }

    /// Moves a group to the foreground, if this process is in the foreground. Returns whether that
    /// worked.
    fn give_foreground(&self, group: Pid) -> bool {
        own_group().is_some_and(|own| self.has_foreground(own))
            && tcsetpgrp(&self.device, group).is_ok()
    }

    /// Whether there may be a shell that can continue a stopped job. There is none if this process
    /// leads the session.
    fn has_shell(&self) -> bool {
        getsid(None).is_ok_and(|session| session != getpgrp())
    }

    /// Moves this process back to the foreground, if `group` is there.
    fn reclaim_foreground(&self, group: Pid) {
        let Some(own) = own_group() else { return };
        if !self.has_foreground(group) {
            return;
        }

        // A background process that changes the foreground group is stopped by SIGTTOU, unless it
        // blocks the signal.
        let mut blocked = SigSet::empty();
        blocked.add(NixSignal::SIGTTOU);
        if blocked.thread_block().is_ok() {
            // This fails if the terminal is closed. Then the foreground group does not matter.
            let _ = tcsetpgrp(&self.device, own);
            let _ = blocked.thread_unblock();
        }
    }

    /// Whether a group is in the foreground.
    fn has_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.device).is_ok_and(|owner| owner == group)
    }
}

/// The process group of this process. None if its leader is outside this PID namespace.
fn own_group() -> Option<Pid> {
    Pid::from_raw(getpgrp().as_raw())
}
