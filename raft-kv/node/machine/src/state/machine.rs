//! Encodes commands, outputs and snapshots of a [`State`], and keeps track of its version.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::LogId;
use raft_node_protocol::release::Release;
use raft_node_protocol::wire::Encoded;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::State;
use crate::{ApplyError, StateMachine, StateSnapshot};

/// The last byte of a command for the state.
const COMMAND: u8 = 0;
/// The last byte of a command that raises the version in force.
const RAISE: u8 = 1;

/// The node does nothing else while it encodes a state. If that takes longer, it is logged. The
/// shortest election timeout is a second by default.
const ENCODE_MAX: Duration = Duration::from_millis(250);

/// The state machine of a [`State`]. `raft-kv-sim` can test it in simulated clusters.
#[derive(Debug)]
pub struct Machine<T> {
    state: T,
    /// The version in force. It rises when all members support the next one.
    version: u16,
}

/// A state that an older version of the program has written. See [`State::convert`].
#[derive(Clone, Copy, Debug)]
pub struct OldState<'a> {
    /// The version that has written it.
    pub version: u16,
    pub(super) encoded: &'a [u8],
}

/// Why a state, a command or an output cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StateError(String);

impl OldState<'_> {
    /// Decodes the state as the type that it had in its version.
    ///
    /// # Errors
    /// It had another type.
    pub fn decode<Old: DeserializeOwned>(&self) -> Result<Old, StateError> {
        decode("state", self.encoded)
    }

    /// The error for a version that [`State::convert`] does not know.
    #[must_use]
    pub fn unknown(&self) -> StateError {
        StateError(format!(
            "this program cannot convert a state of version {}; start an older version of the program first, which can",
            self.version
        ))
    }
}

impl<T: State> Machine<T> {
    /// The state.
    pub fn state(&self) -> &T {
        &self.state
    }

    /// Encodes a command for the log.
    ///
    /// # Errors
    /// Postcard cannot encode its type.
    pub fn encode_command(command: &T::Command) -> Result<Bytes, StateError> {
        let mut encoded = encode("command", command)?;
        encoded.push(COMMAND);
        Ok(encoded.into())
    }

    /// Decodes a command from the log. None if it only raises the version.
    pub fn decode_command(command: &[u8]) -> Option<T::Command> {
        match command.split_last() {
            Some((&COMMAND, command)) => decode("command", command).ok(),
            _ => None,
        }
    }

    /// Decodes the output of a command.
    ///
    /// # Errors
    /// It has another type.
    pub fn decode_output(output: &[u8]) -> Result<T::Output, StateError> {
        decode("output", output)
    }
}

impl<T: State> Default for Machine<T> {
    fn default() -> Self {
        Self {
            state: T::default(),
            version: 1,
        }
    }
}

impl<T: State> StateMachine for Machine<T> {
    type Output = Encoded;

    fn validate(command: &[u8]) -> Result<(), String> {
        let command = match command.split_last() {
            Some((&COMMAND, command)) => command,
            _ => return Err("this is not a command of this program".into()),
        };

        // Decode the command before it is proposed. In the log, a command that cannot be decoded
        // would stop every node.
        let decoded = decode::<T::Command>("command", command);
        decoded.map(drop).map_err(|error| error.to_string())
    }

    fn apply(&mut self, _: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        let failed = |error: StateError| {
            ApplyError(format!(
                "{error}; was a type changed without a new version?"
            ))
        };

        match command.split_last() {
            Some((&COMMAND, command)) => {
                let command = decode("command", command).map_err(failed)?;
                let output = self.state.apply(command);
                encode("output", &output).map(Encoded::from).map_err(failed)
            }
            Some((&RAISE, &[low, high])) => {
                let version = u16::from_le_bytes([low, high]);
                if version > T::VERSION {
                    return Err(ApplyError(too_new(version, T::VERSION)));
                }
                // Two leaders may have proposed versions. The higher one counts.
                self.version = self.version.max(version);
                Ok(Encoded::default())
            }
            _ => Err(ApplyError("it was not written by this program".into())),
        }
    }

    fn release(&self) -> Release {
        Release {
            version_max: T::VERSION,
            ..Release::default()
        }
    }

    fn version(&self) -> u16 {
        self.version
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        let [low, high] = version.to_le_bytes();
        (version > self.version).then(|| Bytes::copy_from_slice(&[low, high, RAISE]))
    }

    fn snapshot(&self) -> StateSnapshot {
        // The state already has the new type, so it can only be written in the new version.
        if self.version < T::VERSION {
            let why =
                "some members still run an older version of the program, which could not read it";
            return StateSnapshot::new(move |_| Err(io::Error::other(why)));
        }

        let begun = Instant::now();
        // Encoded now, because the state changes while the snapshot is written.
        let state = encode("state", &self.state);
        let took = begun.elapsed();
        if took > ENCODE_MAX {
            tracing::warn!(
                ?took,
                "the state is too large: the node was busy while it encoded a snapshot, which can cause an election"
            );
        }

        StateSnapshot::new(move |out| {
            let state = state.map_err(io::Error::other)?;
            out.write_all(&T::VERSION.to_le_bytes())?;
            out.write_all(&state)
        })
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut version = [0; 2];
        from.read_exact(&mut version)?;
        let mut encoded = Vec::new();
        from.read_to_end(&mut encoded)?;
        let version = u16::from_le_bytes(version);

        // With this kind of error, the node reports the state of another program, and not damage.
        let unsupported = |why| io::Error::new(io::ErrorKind::Unsupported, why);
        let old = OldState {
            version,
            encoded: &encoded,
        };
        let state = match version {
            _ if version > T::VERSION => return Err(unsupported(too_new(version, T::VERSION))),
            _ if version == T::VERSION => old.decode(),
            _ => T::convert(&old),
        };
        self.state = state.map_err(|error| unsupported(error.to_string()))?;

        // The version in force stays that of the snapshot, although the state is converted. Only a
        // command raises it, at the same entry on all nodes.
        self.version = version;
        Ok(())
    }
}

fn too_new(version: u16, newest: u16) -> String {
    format!(
        "the cluster uses version {version} of the state, but this program supports up to {newest}; start the new program on this data directory"
    )
}

pub(super) fn encode<V: Serialize>(what: &str, value: &V) -> Result<Vec<u8>, StateError> {
    let encoded = postcard::to_stdvec(value);
    encoded.map_err(|error| StateError(format!("the {what} cannot be encoded: {error}")))
}

/// Decodes a value, which must use all bytes.
pub(super) fn decode<V: DeserializeOwned>(what: &str, encoded: &[u8]) -> Result<V, StateError> {
    match postcard::take_from_bytes(encoded) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(StateError(format!(
            "the {what} has another type: {} bytes are left over",
            rest.len()
        ))),
        Err(error) => Err(StateError(format!("the {what} cannot be decoded: {error}"))),
    }
}
