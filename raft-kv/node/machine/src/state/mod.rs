//! The simple way to write a state machine: [`State`] describes it, and [`Machine`] runs it.

mod determinism_checks;
mod encoding;
mod machine;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use determinism_checks::{assert_convertible, assert_deterministic};
pub use machine::{Machine, OldState, StateError};

/// A replicated state machine whose state, commands and outputs are serde types. The guide of
/// `raft-node` has a complete example.
///
/// All nodes apply the same commands in the same order, and must reach the same state. So
/// [`apply`](Self::apply) may use only the state and the command. It must not use a clock, random
/// numbers, or the order of a `HashMap`: use a `BTreeMap`, and put the time into the command.
/// [`assert_deterministic`] tests this.
///
/// The state is in memory, and its encoded form should not exceed 64 MiB. The node encodes it for
/// each snapshot, and does nothing else until that is done. For larger states, implement
/// [`StateMachine`](crate::StateMachine).
///
/// # Types
///
/// Commands, outputs and snapshots are encoded as CBOR, with the names of fields and variants. So
/// `serde_json::Value`, `flatten`, `untagged` and `skip_serializing_if` work. A node verifies each
/// snapshot and backup by decoding it. If that fails, the node does not compact its log, and
/// reports the reason.
///
/// An encoded command or output is limited to just under 2 MiB. Prefer `Bytes` to a `Vec<u8>`,
/// which takes up to twice its size when encoded. A command can be nested 128 levels deep, and a
/// state or an output 256 levels.
///
/// # Changed types
///
/// After you change a type, a node either decodes the stored data or stops with a message that
/// names the mismatch. If it stops, no data is lost: restart it with the build that wrote the data.
///
/// | edit | stored data is |
/// | --- | --- |
/// | reorder fields or variants; add a variant | read |
/// | add a field | read if it is an `Option`, or has `#[serde(default)]` |
/// | rename a field or a variant | read with `#[serde(alias = "old")]`, but not inside `flatten`, `tag` or `untagged` |
/// | remove a field or a variant | rejected if it occurs, unless the field is `None` |
/// | wrap a type in an `Option` or a newtype | read |
/// | change the width of a number | read if every value fits |
/// | `HashMap` to `BTreeMap`, `HashSet` to `BTreeSet`, or back | read |
/// | a map or a set to a `Vec`, an `IndexMap` or another collection | rejected in the state, unless [`convert`](Self::convert) chooses the order |
/// | any other type, such as a set for a list, or a float for an integer | rejected |
///
/// A node cannot detect a change that keeps the encoded data but alters its meaning:
///
/// - another unit, such as milliseconds for seconds, another default, or another effect;
/// - swapped elements of a tuple, or untagged variants, that have the same form;
/// - a field with `#[serde(skip)]` or `skip_serializing`, which is never stored.
///
/// # New versions
///
/// Raise [`VERSION`](Self::VERSION) whenever you change the type of the state, the commands or the
/// outputs. Otherwise a new command may reach nodes that run the old version, and they stop until
/// they are upgraded. Follow these rules:
///
/// 1. Keep the commands of the previous version decodable, because the log may still contain them.
///    Return from [`needs`](Self::needs) the version that introduced or last changed each command.
/// 2. Change the state as you like, and let [`convert`](Self::convert) read the old form.
/// 3. Keep the effects and outputs of old commands. Nodes convert the state at different log
///    indexes, and a node without a snapshot replays the log from the new default state. So the
///    converted state must always equal the state that the new version reaches with the same
///    commands. [`assert_convertible`] tests this, with the old type in a module of its own. The
///    rule covers bug fixes too, so add a new command for changed behavior. A new build does not
///    start if replaying its log produces different outputs than before.
///
/// Then do a rolling upgrade: restart one node at a time with the new version. New commands wait
/// until all members run that version, including learners and members that are down. A command that
/// times out while it waits fails with `NodeError::NotApplied`.
///
/// During the upgrade, upgraded nodes take no snapshots, because the old version could not read
/// them. Afterwards each node takes a snapshot in the new format. So `convert` only has to support
/// the previous version, and the versions of the backups that you keep.
///
/// The guide of `raft-node` shows a second version of an application, and a test of the upgrade.
pub trait State: Default + Serialize + DeserializeOwned + Send + 'static {
    /// An operation on the state, which is replicated as a log entry. Make it an enum, even with
    /// one variant, because only an enum lets you add commands later.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a command.
    type Output: Serialize + DeserializeOwned + Send;

    /// The version of the state, command and output types, and of `apply`. Versions start at 1.
    const VERSION: u16 = 1;

    /// Applies a committed command. It must be deterministic. Report an invalid command in the
    /// output.
    ///
    /// # Panics
    /// A panic stops every node before this command takes effect. The command stays in the log, and
    /// a fixed build applies it, so do not send it again. Deploy the same fix to all nodes, without
    /// raising [`VERSION`](Self::VERSION).
    ///
    /// `Replicated::apply` and `ended` report the log entry and the panic message. With
    /// `panic = "abort"`, the process exits immediately instead, and you recover in the same way.
    fn apply(&mut self, command: Self::Command) -> Self::Output;

    /// Returns the first version that supports `command`. The default is
    /// [`VERSION`](Self::VERSION), so during a rolling upgrade all commands of an upgraded node
    /// wait until every member is upgraded.
    fn needs(command: &Self::Command) -> u16 {
        let _ = command;
        Self::VERSION
    }

    /// Migrates a state that an older version wrote. The default decodes it as the current type.
    ///
    /// The conversion must be deterministic: the node runs it several times, and rejects results
    /// that differ. So sort any items that you take from a `HashMap` or a `HashSet`.
    ///
    /// # Errors
    /// Return an error if the old state cannot be converted. The node then does not start, and
    /// leaves its data unchanged.
    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        old.decode()
    }
}
