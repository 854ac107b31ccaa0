//! The simple way to write a state machine: [`State`] describes it, and [`Machine`] runs it.

mod deterministic;
mod encoding;
mod machine;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use deterministic::{assert_convertible, assert_deterministic};
pub use machine::{Machine, OldState, StateError};

/// The state of a program, which is the same on every node. The guide of `raft-node` has a
/// complete program.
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
/// `serde_json::Value`, `flatten`, `untagged` and `skip_serializing_if` work. A node reads each
/// snapshot and backup back. If that fails, it keeps its log, and reports the reason.
///
/// A command or an output can have almost 2 MiB. Prefer `Bytes` to a `Vec<u8>`, which
/// takes up to twice its size. A command can be nested 128 levels deep, a state or an output 256.
///
/// # Changed types
///
/// A node reads what was stored, or stops with a message that names the difference. Then nothing is
/// lost: start the program that has written the data.
///
/// | edit | stored data is |
/// | --- | --- |
/// | reorder fields or variants; add a variant | read |
/// | add a field | read if it is an `Option`, or has `#[serde(default)]` |
/// | rename a field or a variant | read with `#[serde(alias = "old")]`, but not inside `flatten`, `tag` or `untagged` |
/// | remove a field or a variant | refused if it occurs, unless the field is `None` |
/// | wrap a type in an `Option` or a newtype | read |
/// | change the width of a number | read if every value fits |
/// | `HashMap` to `BTreeMap`, `HashSet` to `BTreeSet`, or back | read |
/// | one of those to a `Vec`, an `IndexMap` or another collection | refused in the state, unless [`convert`](Self::convert) chooses the order |
/// | any other type, such as a set for a list, or a float for an integer | refused |
///
/// No encoding can notice a new meaning of the same data:
///
/// - another unit, such as milliseconds for seconds, another default, or another effect;
/// - swapped elements of a tuple, or untagged variants, that have the same form;
/// - a field with `#[serde(skip)]` or `skip_serializing`, which is never stored.
///
/// # New versions
///
/// Raise [`VERSION`](Self::VERSION) whenever you change one of the types. Otherwise a new command
/// may reach nodes with the old program, which stop until they are upgraded. Follow these rules:
///
/// 1. Keep the commands of the version before readable, because the log may still contain them. Say
///    in [`needs`](Self::needs) which version brought each command, or has last changed it.
/// 2. Change the state as you like, and let [`convert`](Self::convert) read the old form.
/// 3. Old commands must do the same as before, and have the same outputs. Nodes convert the state
///    at different times, and a node without a snapshot begins with the new default. So the
///    converted state must always be the one that the new program reaches with the same commands.
///    [`assert_convertible`] tests this, with the old type in a module of its own.
///    That holds for bug fixes too, so give a changed rule a new command. A new build refuses to
///    start if a command in its log has another output than before.
///
/// Then restart one node after the other with the new program. New commands wait until all members
/// run it, also learners and members that are down. If one takes longer than its timeout, it fails
/// with `NodeError::NotApplied`. Until then, nodes with the new program take no snapshots, because
/// old programs could not read them. Afterwards each node takes one. So a version has to convert
/// only the one before it, and those of the backups that you keep.
///
/// The guide of `raft-node` shows a second version of a program, and a test of the upgrade.
pub trait State: Default + Serialize + DeserializeOwned + Send + 'static {
    /// What can be done with the state. Make it an enum, even with one variant: no other type can
    /// get new commands later.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a command.
    type Output: Serialize + DeserializeOwned + Send;

    /// The version of the types and of `apply`. The first one is 1.
    const VERSION: u16 = 1;

    /// Applies a command. Report an invalid command in the output.
    ///
    /// # Panics
    /// A panic ends every node before this command. The corrected program applies it, so do not
    /// send it again. Correct all nodes in the same way, without a new [`VERSION`](Self::VERSION).
    ///
    /// `Replicated::apply` and `ended` return the log entry and the message of the panic. With
    /// `panic = "abort"`, the process ends at once instead, and everything else is the same.
    fn apply(&mut self, command: Self::Command) -> Self::Output;

    /// The first version that knows this command. The default is [`VERSION`](Self::VERSION), so all
    /// commands of an upgraded node wait until every member runs the new program.
    fn needs(command: &Self::Command) -> u16 {
        let _ = command;
        Self::VERSION
    }

    /// Converts the state of an older version. The default decodes it as the present type.
    ///
    /// The node calls it several times, and refuses results that differ. So sort what you take
    /// from a `HashMap` or a `HashSet`.
    ///
    /// # Errors
    /// The node does not start, and changes nothing.
    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        old.decode()
    }
}
