//! The error of encoding or decoding a value, with the path to the failing field.

use std::fmt;

use cbor4ii::core::error::{DecodeError, EncodeError};

/// The most bytes of a path or a reason in a message. Both may quote data.
const ERROR_TEXT_BYTES_MAX: usize = 300;

/// An encoding or decoding error. It is boxed, because every step of an encoding returns a result.
#[derive(Debug)]
pub(super) struct Error(Box<ErrorDetails>);

#[derive(Debug)]
struct ErrorDetails {
    reason: String,
    /// The names, keys and positions that lead to the value, the innermost first.
    path: Vec<String>,
}

impl Error {
    #[cold]
    pub(super) fn new(reason: impl fmt::Display) -> Self {
        Self(Box::new(ErrorDetails {
            reason: reason.to_string(),
            path: Vec::new(),
        }))
    }

    pub(super) fn malformed() -> Self {
        Self::new("its bytes are malformed")
    }

    pub(super) fn data_would_be_lost() -> Self {
        Self::new("this program does not keep this field, so its value would be lost")
    }

    /// Replaces the reason of the error, and keeps its path.
    pub(super) fn with_reason(mut self, reason: &str) -> Self {
        reason.clone_into(&mut self.0.reason);
        self
    }

    /// Adds the name, key or position at which the error has happened.
    #[cold]
    pub(super) fn at_path_segment(mut self, step: impl fmt::Display) -> Self {
        self.0.path.push(step.to_string());
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps: Vec<&str> = self.0.path.iter().rev().map(String::as_str).collect();
        if !steps.is_empty() {
            write!(f, "at `{}`: ", elide_middle(&steps.join(".")))?;
        }
        f.write_str(&elide_middle(&self.0.reason))
    }
}

/// Leaves out the middle of a long text.
fn elide_middle(text: &str) -> String {
    if text.len() <= ERROR_TEXT_BYTES_MAX {
        return text.to_owned();
    }

    let (start, _) = text.split_at(text.floor_char_boundary(ERROR_TEXT_BYTES_MAX / 2));
    let (_, end) = text.split_at(text.ceil_char_boundary(text.len() - ERROR_TEXT_BYTES_MAX / 2));
    format!("{start}…{end}")
}

impl std::error::Error for Error {}

impl serde::ser::Error for Error {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl serde::de::Error for Error {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason)
    }
}

impl<E: fmt::Debug> From<EncodeError<E>> for Error {
    fn from(error: EncodeError<E>) -> Self {
        Self::new(error)
    }
}

impl<E> From<DecodeError<E>> for Error {
    fn from(_: DecodeError<E>) -> Self {
        Self::malformed()
    }
}
