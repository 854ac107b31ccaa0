//! The messages between the holder of a lock and the watchdog of its command.
//!
//! Each is a line of JSON, sent over a pair of sockets. The first one also carries the command's
//! standard input.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::deadlines::Deadlines;
use super::processes::ProcessStatus;

/// Limit on the length of a line. All messages are shorter.
const LINE_BYTES_MAX: usize = 256;

/// A message from the lock's holder to the watchdog.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum HolderMessage {
    /// Replaces the deadlines of the command. The first such message starts the command.
    SetDeadlines(Deadlines),
    /// Forwards a signal to the command.
    Forward(i32),
}

/// A message from the watchdog to the lock's holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum WatchdogMessage {
    /// The command has started. Its process id is also that of its process group.
    Started(i32),
    /// The command was stopped by the signal with this number.
    Stopped(i32),
    /// The command has ended. This is the last message.
    Ended {
        status: ProcessStatus,
        cause: EndCause,
        /// Whether no process of the command is left.
        gone: bool,
    },
}

/// Why a command has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum EndCause {
    /// The command exited, or was ended by a signal that the watchdog did not initiate.
    Exit,
    /// The watchdog ended the command, because the lock might be lost.
    Deadline,
    /// The watchdog ended the command, because the holder is gone.
    HolderGone,
}

/// Formats a message as a line of JSON.
pub(super) fn to_line(message: impl Serialize) -> String {
    format!("{}\n", json!(message))
}

/// Parses a line of JSON as a message. None if the line is malformed.
pub(super) fn parse_message<T: DeserializeOwned>(line: &str) -> Option<T> {
    serde_json::from_str(line).ok()
}

/// Splits the received bytes into lines.
#[derive(Debug, Default)]
pub(super) struct LineBuffer {
    unread: Vec<u8>,
}

impl LineBuffer {
    /// Adds received bytes. Returns an error if a line is too long.
    pub(super) fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.unread.extend_from_slice(bytes);
        let last = self.unread.rsplit(|&byte| byte == b'\n').next();
        if last.is_some_and(|rest| rest.len() > LINE_BYTES_MAX) {
            Err(io::Error::from(io::ErrorKind::InvalidData))
        } else {
            Ok(())
        }
    }

    /// Takes the next complete line, without its newline.
    pub(super) fn next_line(&mut self) -> Option<String> {
        let end = self.unread.iter().position(|&byte| byte == b'\n')?;
        let line: Vec<u8> = self.unread.drain(..=end).take(end).collect();
        Some(String::from_utf8_lossy(&line).into_owned())
    }
}

/// Sends a line together with a file descriptor.
pub(super) fn send_with_descriptor(
    socket: &UnixStream,
    line: &str,
    descriptor: impl AsFd,
) -> io::Result<()> {
    let descriptors = [descriptor.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let pushed = control.push(SendAncillaryMessage::ScmRights(&descriptors));
    assert!(pushed, "the control buffer has capacity for one descriptor");

    let bytes = [IoSlice::new(line.as_bytes())];
    let sent = sendmsg(socket, &bytes, &mut control, SendFlags::empty())?;
    // Treat a partial send as an error, because a short line always fits a new socket's buffer.
    if sent == line.len() {
        Ok(())
    } else {
        Err(io::Error::from(io::ErrorKind::WriteZero))
    }
}

/// Waits for data. Returns the number of bytes, and the file descriptor that came with them, if
/// any. Zero bytes mean that the other side is gone.
pub(super) fn receive_with_descriptor(
    socket: &UnixStream,
    bytes: &mut [u8],
) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut parts = [IoSliceMut::new(bytes)];
    #[cfg(target_os = "linux")]
    let flags = RecvFlags::CMSG_CLOEXEC;
    // Other systems do not have `CMSG_CLOEXEC`. The command gets another standard input anyway.
    #[cfg(not(target_os = "linux"))]
    let flags = RecvFlags::empty();
    let received = recvmsg(socket, &mut parts, &mut control, flags)?;

    let mut descriptor = None;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            descriptor = descriptors.last().or(descriptor);
        }
    }
    Ok((received.bytes, descriptor))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::super::deadlines::Uptime;
    use super::*;

    #[test]
    fn watchdog_messages_round_trip_within_the_line_limit() {
        fn check<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(message: T) {
            let line = to_line(&message);
            assert!(line.len() < LINE_BYTES_MAX, "{line}");
            assert_eq!(parse_message(line.trim_end()), Some(message));
        }
        let latest = Uptime(u64::MAX);
        check(HolderMessage::SetDeadlines(Deadlines {
            terminate: latest,
            kill: latest,
        }));
        check(HolderMessage::Forward(i32::MIN));
        check(WatchdogMessage::Started(i32::MIN));
        check(WatchdogMessage::Stopped(20));
        check(WatchdogMessage::Ended {
            status: ProcessStatus::Signaled(i32::MIN),
            cause: EndCause::HolderGone,
            gone: false,
        });
        assert_eq!(parse_message::<HolderMessage>("{\"Forward\": \"x\"}"), None);
    }

    #[test]
    fn line_buffer_joins_partial_lines_and_rejects_overlong_ones() {
        let mut lines = LineBuffer::default();
        lines.push(b"forward 1\nfor").unwrap();
        assert_eq!(lines.next_line().as_deref(), Some("forward 1"));
        assert_eq!(lines.next_line(), None);
        lines.push(b"ward 2\n").unwrap();
        assert_eq!(lines.next_line().as_deref(), Some("forward 2"));
        assert!(lines.push(&[b'a'; LINE_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn a_line_can_carry_a_file_descriptor() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (mut kept, sent) = UnixStream::pair().unwrap();
        send_with_descriptor(&ours, "forward 1\n", sent).unwrap();
        let mut bytes = [0; 64];
        let (count, descriptor) = receive_with_descriptor(&theirs, &mut bytes).unwrap();
        assert_eq!(&bytes[..count], b"forward 1\n");
        UnixStream::from(descriptor.unwrap())
            .write_all(b"hello")
            .unwrap();
        let mut text = String::new();
        kept.read_to_string(&mut text).unwrap();
        assert_eq!(text, "hello");
        drop(ours);
        assert!(matches!(
            receive_with_descriptor(&theirs, &mut bytes),
            Ok((0, None))
        ));
    }
}
