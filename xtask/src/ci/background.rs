//! Programs that run while other parts of the checks run.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;
use xtask_process::{Process, Signal, signal_group};

/// Runs each program in a process group of its own. So the program can be ended together with the
/// compilers and simulators that it has started.
#[derive(Clone, Default)]
pub(super) struct Background(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    groups: Vec<u32>,
    is_stopped: bool,
}

/// A program that has ended.
pub(super) struct Ended {
    /// The part of the checks that it ran.
    pub(super) name: &'static str,
    pub(super) time: Duration,
    /// Collected, so that it does not mix with that of other parts.
    pub(super) output: io::Result<Output>,
}

impl Ended {
    pub(super) fn has_passed(&self) -> bool {
        let output = self.output.as_ref();
        output.is_ok_and(|output| output.status.success())
    }
}

impl Background {
    /// Ctrl-C does not reach other process groups. So from now on, a signal that ends this process
    /// also ends the programs in the background.
    pub(super) fn ended_by_signals() -> Result<Self> {
        let background = Self::default();
        let mut signals =
            Signals::new([SIGHUP, SIGINT, SIGTERM]).context("cannot watch for signals")?;
        let other = background.clone();
        thread::spawn(move || {
            for signal in signals.forever() {
                other.stop();
                let _ = emulate_default_handler(signal);
            }
        });
        Ok(background)
    }

    /// Starts to run the programs that it receives, one after the other. If one fails, those of
    /// other queues end too.
    pub(super) fn start(
        &self,
        programs: Receiver<(&'static str, Command)>,
    ) -> JoinHandle<Vec<Ended>> {
        let background = self.clone();
        thread::spawn(move || {
            let mut ended = Vec::new();
            for (name, program) in programs {
                println!("── {name}, in the background");
                let begun = Instant::now();
                let output = background.output(program);
                let time = begun.elapsed();
                // The output of a program that was stopped explains nothing.
                if background.state().is_stopped {
                    break;
                }
                ended.push(Ended { name, time, output });
                if !ended.last().is_some_and(Ended::has_passed) {
                    background.stop();
                    break;
                }
            }
            ended
        })
    }

    fn output(&self, mut program: Command) -> io::Result<Output> {
        // In a group of its own, so that `stop` also ends what the program has started.
        program.process_group(0).stdin(Stdio::null());
        program.stdout(Stdio::piped()).stderr(Stdio::piped());

        let process = {
            // Started under the lock, so that `stop` cannot miss it.
            let mut state = self.state();
            if state.is_stopped {
                return Err(io::Error::other("it was not started"));
            }
            let process = Process::start(&mut program)?;
            state.groups.push(process.id());
            process
        };

        let group = process.id();
        let output = process.finish(Duration::MAX);
        self.state().groups.retain(|other| *other != group);
        output
    }

    /// Ends the running programs, and starts no other one.
    pub(super) fn stop(&self) {
        let mut state = self.state();
        state.is_stopped = true;
        for &group in &state.groups {
            // It may have ended by itself just now.
            let _ = signal_group(group, Signal::TERM);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    /// Runs scripts in the background.
    fn start(background: &Background, scripts: &[&str]) -> JoinHandle<Vec<Ended>> {
        let (queue, programs) = channel();
        for script in scripts {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            queue.send(("test", command)).unwrap();
        }
        background.start(programs)
    }

    #[test]
    fn programs_run_until_one_fails() {
        let scripts = ["echo 1", "exit 3", "echo 2"];
        let ended = start(&Background::default(), &scripts).join().unwrap();
        let passed: Vec<bool> = ended.iter().map(Ended::has_passed).collect();
        assert_eq!(passed, [true, false]);
        assert_eq!(ended[0].output.as_ref().unwrap().stdout, b"1\n");
    }

    #[test]
    fn a_stopped_program_ends_with_all_that_it_started() {
        let background = Background::default();
        let folder = tempfile::tempdir().unwrap();
        let started = folder.path().join("started");
        // The inner program keeps standard output open, which `join` waits for.
        let script = format!("(touch {}; sleep 3600); true", started.display());
        let thread = start(&background, &[&script, "true"]);
        while !started.exists() {
            thread::sleep(Duration::from_millis(10));
        }
        background.stop();
        assert!(thread.join().unwrap().is_empty());
    }
}
