//! How a command fails: its exit status, its message, and whether it may have changed something.

mod client_errors;
mod conditions;
mod unavailable;

use std::borrow::Cow;
use std::io::{self, Write};

use serde_json::{Value, json};

pub(crate) use self::client_errors::refused_write;
pub(crate) use self::conditions::Conditions;
pub(crate) use self::unavailable::{FORMING_HINT, no_answer_hint, rejects_credentials};
use crate::output::{Output, add};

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
    Refused = 9,
    Unhealthy = 10,
}

impl Exit {
    /// Returns the name of the exit status, for the field `code` of an error in JSON.
    fn code(self) -> &'static str {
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
            Exit::Refused => "refused",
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
    is_for_admin: bool,
    /// The user who lacks the permission to read or write a key, if that is the failure.
    denied_user: Option<String>,
    /// The name and value of an additional field of the error object in JSON.
    detail: Option<(&'static str, Value)>,
    /// Whether the command has already printed its result in JSON, so that no error object follows.
    is_answered: bool,
    /// The number of keys that the command has written before it failed.
    written: u64,
}

/// The result of a command.
pub(crate) type Outcome = Result<(), Failure>;

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure {
            exit,
            message: message.into(),
            hint: None,
            is_for_admin: false,
            denied_user: None,
            detail: None,
            is_answered: false,
            written: 0,
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Failure {
        Failure::new(Exit::Usage, message)
    }

    pub(crate) fn hint(mut self, hint: impl Into<Cow<'static, str>>) -> Failure {
        self.hint = Some(hint.into());
        self.is_for_admin = false;
        self
    }

    fn hint_for_admin(self, hint: String) -> Failure {
        Failure {
            is_for_admin: true,
            ..self.hint(hint)
        }
    }

    /// Prefixes the message with the number of the input line that failed.
    pub(crate) fn in_line(mut self, number: u64) -> Failure {
        self.message = format!("line {number}: {}", self.message);
        self
    }

    /// Records how many keys the earlier transactions of a command have written.
    pub(crate) fn after_writing(mut self, keys: u64) -> Failure {
        self.written = keys;
        // A script takes "unavailable" to mean that nothing was changed.
        if keys > 0 && self.exit == Exit::Unavailable {
            self.exit = Exit::Unknown;
        }
        self
    }

    /// Leaves out the error object in JSON, because the command has printed its result.
    pub(crate) fn answered(mut self) -> Failure {
        self.is_answered = true;
        self
    }

    /// Whether the reader of standard output has closed it. That is how `| head` ends a command, so
    /// it is no error.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        self.exit == Exit::Done
    }

    /// Turns a broken pipe into a real error, for a command that leaves work undone if standard
    /// output is closed.
    pub(crate) fn if_output_closed(self, consequence: &str) -> Failure {
        if !self.is_broken_pipe() {
            return self;
        }
        Failure::new(Exit::Other, format!("the output was closed; {consequence}"))
            .hint("send the output to a file")
    }

    /// Prints the failure on standard error and, with `-o json`, on standard output too.
    pub(crate) fn print(&self, output: &mut Output) -> io::Result<()> {
        let printed = if output.is_json() && !self.is_answered {
            output.json(&self.json())
        } else {
            Ok(())
        };
        // Flush the results of the command before the error. The error is printed even if the flush
        // fails.
        let printed = printed.and_then(|()| output.flush());

        // If standard error cannot be written, there is no other place to report that.
        let mut stderr = io::stderr().lock();
        let _ = writeln!(stderr, "error: {}", output.advice(&self.message));
        if let Some(hint) = &self.hint {
            let hint = if self.is_for_admin {
                &output.cluster_options.append_address_to(hint)
            } else {
                &**hint
            };
            let _ = writeln!(stderr, "hint: {}", output.advice(hint));
        }
        printed
    }

    /// Returns the error object that `-o json` prints.
    pub(crate) fn json(&self) -> Value {
        let mut error = json!({
            "code": self.exit.code(),
            "message": self.message,
            "maybe_applied": self.exit == Exit::Unknown || self.written > 0,
        });
        if self.written > 0 {
            add(&mut error, "written", json!(self.written));
        }
        if let Some((field, value)) = &self.detail {
            add(&mut error, field, value.clone());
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
    fn a_closed_pipe_is_no_error() {
        assert!(Failure::from(io::Error::from(io::ErrorKind::BrokenPipe)).is_broken_pipe());
        assert!(!Failure::from(io::Error::from(io::ErrorKind::StorageFull)).is_broken_pipe());
    }
}
