//! Catches the signals that the holder of a lock handles.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, Waker};

use rustix::process::Signal;

use crate::system::catch_signal;

/// The signals that the holder forwards to its command.
const FORWARDED_SIGNALS: [Signal; 9] = [
    Signal::INT,
    Signal::TERM,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
    Signal::WINCH,
    Signal::TSTP,
    Signal::CONT,
];

/// The signals that ask the holder to release the lock.
const TERMINATING_SIGNALS: [Signal; 4] = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT];

/// A stream of caught signals. Dropping it does not restore the kernel's default actions.
pub(crate) struct Signals {
    caught: Vec<(i32, tokio::signal::unix::Signal)>,
}

impl Signals {
    /// Catches the signals that end the holder, unless they are ignored.
    ///
    /// Without a command, SIGINT is caught even if it is ignored. A script starts processes with
    /// `&` that way, and they must still release the lock. With a command, the signal stays
    /// ignored, because the command inherits that. An ignored SIGHUP always stays ignored, so that
    /// `nohup` works.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub(crate) fn catch_terminating(with_command: bool) -> io::Result<Signals> {
        Signals::catch(
            &TERMINATING_SIGNALS,
            if with_command { &[] } else { &[Signal::INT] },
        )
    }

    /// Catches the signals to forward. Ignored ones stay ignored, because the command inherits
    /// that.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub(super) fn catch_forwarded() -> io::Result<Signals> {
        Signals::catch(&FORWARDED_SIGNALS, &[])
    }

    fn catch(signals: &[Signal], even_if_ignored: &[Signal]) -> io::Result<Signals> {
        let caught = signals
            .iter()
            .filter(|signal| even_if_ignored.contains(signal) || !is_ignored(signal.as_raw()))
            .map(|signal| signal.as_raw())
            .map(|number| Ok((number, catch_signal(number)?)));
        Ok(Signals {
            caught: caught.collect::<io::Result<_>>()?,
        })
    }

    /// Waits for a signal, and returns its number.
    pub(crate) async fn next(&mut self) -> i32 {
        poll_fn(|cx| self.poll(cx)).await
    }

    /// Returns the number of a pending signal, without waiting.
    pub(crate) fn try_next(&mut self) -> Option<i32> {
        match self.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(number) => Some(number),
            Poll::Pending => None,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<i32> {
        for (number, caught) in &mut self.caught {
            if caught.poll_recv(cx).is_ready() {
                return Poll::Ready(*number);
            }
        }
        Poll::Pending
    }
}

/// Whether this process ignores a signal. Always false on systems without `/proc`.
pub(super) fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    parse_ignored_signal_mask(&status) >> (signal - 1) & 1 == 1
}

/// Parses the mask of ignored signals in `/proc/PID/status`, one bit each.
fn parse_ignored_signal_mask(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_status_of_a_process() {
        let status =
            "Name:\tx\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\tff\n";
        let mask = parse_ignored_signal_mask(status);
        assert_eq!(mask, 0x1001);
        assert_eq!(mask >> (Signal::HUP.as_raw() - 1) & 1, 1);
        assert_eq!(parse_ignored_signal_mask(""), 0);
    }
}
