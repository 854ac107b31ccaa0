//! Signals and reaps the processes of a command that runs under a lock.
//!
//! A signal must never reach unrelated processes. When a group is gone, the kernel can use its id
//! again. But it does not as long as the group has a child of this process that was not waited for.
//! So a signal is only sent if there is such a child, and only this file waits for children.

use std::io;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, kill_process, kill_process_group,
    test_kill_process_group, wait, waitid,
};
use serde::{Deserialize, Serialize};

use super::descendants::Descendants;

/// How a process ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum ProcessStatus {
    /// The process exited with this status.
    Exited(i32),
    /// The process was terminated by the signal with this number.
    Signaled(i32),
}

impl ProcessStatus {
    /// The exit status as a shell reports it: 128 + N if signal N ended the process.
    pub(super) fn code(self) -> u8 {
        let code = match self {
            ProcessStatus::Exited(code) => code,
            ProcessStatus::Signaled(signal) => 128 + signal,
        };
        u8::try_from(code & 0xff).unwrap_or(u8::MAX)
    }
}

/// A state change of the process group's leader, which is the command itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProcessChange {
    /// The command was stopped by the signal with this number.
    Stopped(i32),
    Ended(ProcessStatus),
}

/// The processes of a command: its process group, and all other [descendants](Descendants). They are
/// children of this process, or become that when their parents end (see [`adopt_orphans`]).
#[derive(Debug)]
pub(super) struct CommandProcesses {
    /// The id of the command, which is also that of its process group.
    id: Pid,
    descendants: Descendants,
}

impl CommandProcesses {
    pub(super) fn new(id: Pid, descendants: Descendants) -> CommandProcesses {
        CommandProcesses { id, descendants }
    }

    /// Sends a signal to the command's process group, as a terminal would.
    pub(super) fn forward(&mut self, signal: Signal) {
        // The signal may end a parent, whose child would then look like a daemon.
        self.descendants.find();
        self.signal_group(signal);
    }

    /// Sends signals to all processes of the command.
    pub(super) fn signal_all(&mut self, signals: &[Signal]) {
        let mut others = self.descendants.find();
        others.retain(|process| process.group != self.id.as_raw_pid());

        for &signal in signals {
            self.signal_group(signal);
            for id in others.iter().filter_map(|other| Pid::from_raw(other.id)) {
                // The process may have ended, or belong to another user. `are_gone` tells.
                let _ = kill_process(id, signal);
            }
        }
    }

    /// Sends a signal to the command's process group. Returns false if it was not sent.
    fn signal_group(&self, signal: Signal) -> bool {
        // `waitid` fails if no process of the group is a child of this one. NOWAIT leaves the
        // status of an ended child to `reap`.
        let peek_options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pgid(Some(self.id)), peek_options).is_ok()
            && kill_process_group(self.id, signal).is_ok()
    }

    /// Reaps all children that have ended, including those outside the group. Returns the state
    /// change of the group's leader, if any.
    pub(super) fn reap(&self) -> Option<ProcessChange> {
        let mut change = None;
        // One signal can report several children, so wait until none is left.
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if pid != self.id {
                continue;
            }
            let exited = status.exit_status().map(ProcessStatus::Exited);
            let ended = exited.or_else(|| status.terminating_signal().map(ProcessStatus::Signaled));
            let stopped = status.stopping_signal().map(ProcessChange::Stopped);
            change = ended.map(ProcessChange::Ended).or(stopped).or(change);
        }
        change
    }

    /// Whether all processes of the command have ended.
    pub(super) fn are_gone(&mut self) -> bool {
        // With any other result, the group still has processes, perhaps of another user.
        test_kill_process_group(self.id) == Err(Errno::SRCH) && self.descendants.find().is_empty()
    }
}

/// Makes this process the parent of all descendants whose own parents end, so that it can wait for
/// them. Only Linux supports this.
pub(super) fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_is_128_plus_the_signal_as_in_a_shell() {
        let cases = [
            (ProcessStatus::Exited(0), 0),
            (ProcessStatus::Exited(255), 255),
            (ProcessStatus::Signaled(15), 143),
            (ProcessStatus::Signaled(9), 137),
            (ProcessStatus::Signaled(64), 192),
        ];
        for (status, code) in cases {
            assert_eq!(status.code(), code, "{status:?}");
        }
    }

    /// The group of process 1 exists, but has no child of this process.
    #[test]
    fn process_group_without_our_child_is_not_signalled() {
        let init = CommandProcesses::new(Pid::INIT, Descendants::before_start());
        assert!(!init.signal_group(Signal::WINCH));
    }
}
