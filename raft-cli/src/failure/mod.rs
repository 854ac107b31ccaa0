//! How a command fails: its exit status, its message, and whether it may have changed something.

mod client_errors;
mod conditions;
mod unavailable;
mod unreadable_input;

use std::borrow::Cow;
use std::io::{self, Write};

use serde_json::{Value, json};

pub(crate) use self::client_errors::rejected_write_failure;
pub(crate) use self::conditions::WriteConditions;
pub(crate) use self::unavailable::{
    BOOTSTRAP_HINT, COPIED_NODE_HINT, FULL_DISK_HINT, no_response_hint, rejects_credentials,
};
pub(crate) use self::unreadable_input::read_failure;
use crate::output::{Output, add_json_field};

/// The exit statuses that `raft-cli --help` lists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    Done = 0,
    Other = 1,
    Usage = 2,
    NotFound = 3,
    ConditionFailed = 4,
    TimedOut = 5,
    Unavailable = 6,
    Unknown = 7,
    Compacted = 8,
    Rejected = 9,
    Unhealthy = 10,
}

impl Exit {
    /// Returns the name of the exit status, for the field `code` of an error in JSON.
    fn json_code(self) -> &'static str {
        match self {
            Exit::Done => "done",
            Exit::Other => "other",
            Exit::Usage => "usage",
            Exit::NotFound => "not_found",
            Exit::ConditionFailed => "condition_failed",
            Exit::TimedOut => "timed_out",
            Exit::Unavailable => "unavailable",
            Exit::Unknown => "unknown",
            Exit::Compacted => "compacted",
            Exit::Rejected => "refused",
            Exit::Unhealthy => "unhealthy",
        }
    }
}

/// The error of a command: its exit status, its message, and an optional hint.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    /// A suggested fix, such as a command to run.
    pub(crate) hint: Option<Cow<'static, str>>,
    /// Whether the hint ends with a command for an admin, who has other credentials.
    is_hint_for_admin: bool,
    /// The user who lacks the permission to read or write a key, if that is the failure.
    denied_user: Option<String>,
    /// The name and value of an additional field of the error object in JSON.
    extra_json_field: Option<(&'static str, Value)>,
    /// Whether the command has already printed its result in JSON, so that no error object follows.
    has_printed_json_result: bool,
    /// The number of keys that the command has written before it failed.
    keys_written: u64,
}

/// The result of a command.
pub(crate) type Outcome = Result<(), Failure>;

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: message.into(),
            hint: None,
            is_hint_for_admin: false,
            denied_user: None,
            extra_json_field: None,
            has_printed_json_result: false,
            keys_written: 0,
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    pub(crate) fn hint(mut self, hint: impl Into<Cow<'static, str>>) -> Failure {
        self.hint = Some(hint.into());
        self.is_hint_for_admin = false;
        self
    }

    fn hint_for_admin(self, hint: String) -> Failure {
        Failure {
            is_hint_for_admin: true,
            ..self.hint(hint)
        }
    }

    /// Prefixes the message with the number of the input line that failed.
    pub(crate) fn with_line_number(mut self, number: u64) -> Failure {
        self.message = format!("line {number}: {}", self.message);
        self
    }

    /// Records how many keys the earlier transactions of a command have written.
    pub(crate) fn with_keys_written(mut self, keys: u64) -> Failure {
        self.keys_written = keys;
        // After a partial write, exit as "unknown", because "unavailable" promises that nothing
        // changed.
        if keys > 0 && self.exit == Exit::Unavailable {
            self.exit = Exit::Unknown;
        }
        self
    }

    /// Leaves out the error object in JSON, because the command has printed its result.
    pub(crate) fn without_json_error(mut self) -> Failure {
        self.has_printed_json_result = true;
        self
    }

    /// Whether the reader of standard output has closed it. That is how `| head` ends a command, so
    /// it is no error.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.exit == Exit::Done
    }

    /// Turns a broken pipe into a real error, for a command that leaves work undone if standard
    /// output is closed.
    pub(crate) fn broken_pipe_as_error(self, consequence: &str) -> Failure {
        if !self.is_broken_pipe() {
            return self;
        }
        Failure::new(Exit::Other, format!("the output was closed; {consequence}"))
            .hint("send the output to a file")
    }

    /// Prints the failure on standard error and, with `-o json`, on standard output too.
    pub(crate) fn print(&self, output: &mut Output) -> io::Result<()> {
        let printed = if output.is_json() && !self.has_printed_json_result {
            output.write_json(&self.json())
        } else {
            Ok(())
        };
        // Flush the results of the command before the error. The error is printed even if the flush
        // fails.
        let printed = printed.and_then(|()| output.flush());

        // If standard error cannot be written, there is no other place to report that.
        let mut stderr = io::stderr().lock();
        let _ = writeln!(stderr, "error: {}", output.format_advice(&self.message));
        if let Some(hint) = &self.hint {
            let hint = if self.is_hint_for_admin {
                &output.cluster_options.append_address_to(hint)
            } else {
                &**hint
            };
            let _ = writeln!(stderr, "hint: {}", output.format_advice(hint));
        }
        printed
    }

    /// Returns the error object that `-o json` prints.
    pub(crate) fn json(&self) -> Value {
        let mut error = json!({
            "code": self.exit.json_code(),
            "message": self.message,
            "maybe_applied": self.exit == Exit::Unknown || self.keys_written > 0,
        });
        if self.keys_written > 0 {
            add_json_field(&mut error, "written", json!(self.keys_written));
        }
        if let Some((field, value)) = &self.extra_json_field {
            add_json_field(&mut error, field, value.clone());
        }
        json!({ "error": error })
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // `is_broken_pipe` recognizes a broken pipe by `Exit::Done`.
            return Failure::new(Exit::Done, "");
        }
        Failure::new(Exit::Other, format!("cannot write the output: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_pipe_is_not_an_error() {
        assert!(Failure::from(io::Error::from(io::ErrorKind::BrokenPipe)).is_broken_pipe());
        assert!(!Failure::from(io::Error::from(io::ErrorKind::StorageFull)).is_broken_pipe());
    }
}
