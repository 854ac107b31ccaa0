//! Assertions with which applications test that a [`State`] is deterministic, and survives an
//! upgrade.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::State;
use super::encoding::{ValueKind, decode, encode};
use super::machine::OldState;
use crate::hash::{TypeShape, hash_value, struct_with_omitted_field};

/// Checks that two nodes would have the same state after these commands. Call it in a test, with
/// commands that reach all code in [`State::apply`].
///
/// It applies the commands to two copies of the state, and compares their outputs and their
/// states after each command. One copy is encoded and decoded each time, like a node that restarts.
/// Then it repeats each command. So this finds clocks, random numbers, uses of the order of a
/// `HashMap`, and data that `apply` needs but a snapshot omits.
///
/// It also fails for a struct in the state that has a field with `#[serde(skip)]`, even if only
/// reads use that field, unless the field is so small that it fits into the struct's padding. To
/// keep an index out of snapshots, rebuild it with `#[serde(from)]`.
///
/// ```
/// # use raft_node_machine::{State, assert_deterministic};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl State for Counter {
/// #     type Command = u64;
/// #     type Output = u64;
/// #     fn apply(&mut self, add: u64) -> u64 { self.0 += add; self.0 }
/// # }
/// assert_deterministic::<Counter>([1, 2, 3]);
/// ```
///
/// # Panics
/// Panics if the two copies diverge. The message names the command by its position, counted from 1.
#[track_caller]
pub fn assert_deterministic<T: State>(commands: impl IntoIterator<Item = T::Command>) {
    // Encode the commands, so that each copy of the state decodes its own, as each node does.
    let encode_command = |command| to_bytes(ValueKind::Command, &command);
    let commands: Vec<Vec<u8>> = commands.into_iter().map(encode_command).collect();
    let mut copies = StateCopies::<T>::new();

    for (command, number) in commands.iter().zip(1..) {
        let output = copies.apply_to_running(command);
        copies.compare(command, output, &format!("command {number}"));
    }

    // An index that a snapshot omits often matters only if a command finds its own earlier effect.
    for (command, number) in commands.iter().zip(1..).flat_map(|command| [command; 2]) {
        // The caller has not chosen this order, so its `apply` may not expect it.
        let apply = AssertUnwindSafe(|| copies.apply_to_running(command));
        let Ok(output) = catch_unwind(apply) else {
            break;
        };
        copies.compare(
            command,
            output,
            &format!("a repetition of command {number}"),
        );
    }

    if let Some(name) = struct_with_omitted_field::<T>() {
        panic!(
            "a snapshot omits a field of `{name}`, so a restarted node has lost it: remove `#[serde(skip)]`, or rebuild the field with `#[serde(from)]`"
        );
    }
}

/// The states of two nodes. One keeps running, and the other restarts after each command.
struct StateCopies<T: State> {
    running: T,
    restarted: T,
    hash_state: Hasher<T>,
    hash_output: Hasher<T::Output>,
}

type Hasher<V> = Box<dyn Fn(&V) -> u64>;

impl<T: State> StateCopies<T> {
    fn new() -> Self {
        Self {
            running: T::default(),
            restarted: T::default(),
            hash_state: Box::new(divergence_hasher(ValueKind::State)),
            hash_output: Box::new(divergence_hasher(ValueKind::Output)),
        }
    }

    /// Returns the hash of the output.
    fn apply_to_running(&mut self, command: &[u8]) -> u64 {
        (self.hash_output)(&self.running.apply(from_bytes(ValueKind::Command, command)))
    }

    /// Applies the command to the restarted copy too, and compares both. `name` is for messages.
    #[track_caller]
    fn compare(&mut self, command: &[u8], running_output: u64, name: &str) {
        let output = self
            .restarted
            .apply(from_bytes(ValueKind::Command, command));
        assert!(
            (self.hash_output)(&output) == running_output,
            "{name} has different outputs on two nodes: `apply` must use only the state and the command, and the state must \
             not skip fields"
        );
        assert!(
            (self.hash_state)(&self.running) == (self.hash_state)(&self.restarted),
            "two nodes have different states after {name}: `apply` must not use the order of a HashMap, a clock or random numbers, \
             and the state must not skip fields"
        );

        // Only this copy passes through its encoding, so a field that the encoding loses makes the
        // copies differ.
        let state = to_bytes(ValueKind::State, &self.running);
        self.restarted = from_bytes(ValueKind::State, &state);
    }
}

/// Checks that nodes can convert the state of version `Old` to that of version `New` at any time.
/// Call it in a test, with commands that reach all code of the old [`State::apply`]. Keep the
/// old state in a module of the test.
///
/// It applies the commands to both versions. After each command, [`State::convert`] must turn the
/// old state into the new state. The old version must also be able to decode each command as the
/// new version encodes it, unless [`State::needs`] says that the command requires the new version.
///
/// # Panics
/// Panics if the outputs or the states differ. The message names the command by its position,
/// counted from 1.
#[track_caller]
pub fn assert_convertible<Old: State, New: State>(
    commands: impl IntoIterator<Item = Old::Command>,
) {
    let mut old = Old::default();
    let mut new = New::default();
    let hash_state = divergence_hasher(ValueKind::State);
    let hash_old_output = divergence_hasher(ValueKind::Output);
    let hash_new_output = divergence_hasher(ValueKind::Output);

    let check = |old: &Old, new: &New, number: u64| {
        let old = OldState {
            version: Old::VERSION,
            encoded: &to_bytes(ValueKind::State, old),
        };
        let converted = New::convert(&old).unwrap_or_else(|error| panic!("{error}"));
        assert!(
            hash_state(&converted) == hash_state(new),
            "after {number} commands, `convert` returns another state than the new program has"
        );
    };

    // Check the conversion of the initial state too, because a node may be upgraded before the
    // first command.
    check(&old, &new, 0);
    for (command, number) in commands.into_iter().zip(1..) {
        let command = to_bytes(ValueKind::Command, &command);
        assert_old_version_decodes::<Old, New>(&from_bytes(ValueKind::Command, &command), number);

        let before = hash_old_output(&old.apply(from_bytes(ValueKind::Command, &command)));
        let after = hash_new_output(&new.apply(from_bytes(ValueKind::Command, &command)));
        assert!(
            before == after,
            "command {number} has another output in the new version: keep what old commands do, and give a new rule a new command"
        );
        check(&old, &new, number);
    }
}

/// Asserts that the old version can decode a command that an upgraded node may propose during the
/// upgrade.
fn assert_old_version_decodes<Old: State, New: State>(command: &New::Command, number: u64) {
    if New::needs(command) > Old::VERSION {
        return;
    }

    let sent = to_bytes(ValueKind::Command, command);
    if let Err(error) = decode::<Old::Command>(ValueKind::Command, &sent) {
        panic!("`needs` lets command {number} reach the old version, where {error}");
    }
}

fn to_bytes<V: Serialize>(kind: ValueKind, value: &V) -> Vec<u8> {
    encode(kind, value).unwrap_or_else(|error| panic!("{error}"))
}

/// Returns a function that hashes a value as the divergence check does. It also encodes the value,
/// as a node would.
fn divergence_hasher<V: Serialize + DeserializeOwned + 'static>(
    kind: ValueKind,
) -> impl Fn(&V) -> u64 {
    let shape = TypeShape::of::<V>();
    move |value| {
        to_bytes(kind, value);
        hash_value(value, &shape).expect("the value could be encoded")
    }
}

fn from_bytes<V: Serialize + DeserializeOwned>(kind: ValueKind, bytes: &[u8]) -> V {
    decode(kind, bytes).unwrap_or_else(|error| panic!("{error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap};

    use serde::Deserialize;

    use super::*;

    /// Counts words in a map of type `M`.
    macro_rules! words {
        ($name:ident, $map:ty, $($skip:tt)*) => {
            #[derive(Default, Serialize, Deserialize)]
            struct $name {
                words: $map,
                $($skip)*
                total: u64,
            }

            impl State for $name {
                type Command = String;
                type Output = u64;

                fn apply(&mut self, word: String) -> u64 {
                    *self.words.entry(word).or_default() += 1;
                    self.total += 1;
                    self.total
                }
            }
        };
    }
    words!(Ordered, BTreeMap<String, u64>,);
    words!(Unordered, HashMap<String, u64>,);
    words!(Forgetful, BTreeMap<String, u64>, #[serde(skip)]);

    fn words() -> impl Iterator<Item = String> {
        (0..100).map(|number| format!("word {number}"))
    }

    #[test]
    fn assert_deterministic_accepts_a_deterministic_state() {
        assert_deterministic::<Ordered>(words());
    }

    #[test]
    fn assert_deterministic_accepts_a_hash_map_whose_order_is_unused() {
        assert_deterministic::<Unordered>(words());
    }

    #[test]
    #[should_panic(expected = "must not use the order of a HashMap")]
    fn assert_deterministic_detects_use_of_hash_map_order() {
        #[derive(Default, Serialize, Deserialize)]
        struct Listed(HashMap<String, u64>, Vec<String>);

        impl State for Listed {
            type Command = String;
            type Output = ();

            fn apply(&mut self, word: String) {
                self.0.insert(word, 1);
                self.1 = self.0.keys().cloned().collect();
            }
        }

        assert_deterministic::<Listed>(words());
    }

    #[test]
    #[should_panic(expected = "command 2 has different outputs")]
    fn assert_deterministic_detects_a_serde_skip_field() {
        assert_deterministic::<Forgetful>(words());
    }

    /// Implements a state whose `apply` calls its method `add`.
    macro_rules! adds_words {
        ($name:ident) => {
            impl State for $name {
                type Command = String;
                type Output = bool;

                fn apply(&mut self, word: String) -> bool {
                    self.add(word)
                }
            }
        };
    }

    /// Only reads would use the index.
    #[derive(Default, Serialize, Deserialize)]
    struct Indexed {
        words: Vec<String>,
        #[serde(skip)]
        index: BTreeSet<String>,
    }

    impl Indexed {
        fn add(&mut self, word: String) -> bool {
            self.index.insert(word.clone());
            self.words.push(word);
            true
        }
    }

    #[test]
    #[should_panic(expected = "tests::Indexed`")]
    fn assert_deterministic_detects_a_nested_skipped_field_that_apply_never_reads() {
        #[derive(Default, Serialize, Deserialize)]
        struct Shelves(BTreeMap<usize, Option<Box<Indexed>>>);
        adds_words!(Shelves);

        impl Shelves {
            fn add(&mut self, word: String) -> bool {
                let shelf = self.0.entry(word.len()).or_default();
                shelf.get_or_insert_default().add(word)
            }
        }

        assert_deterministic::<Shelves>(words());
    }

    #[test]
    #[should_panic(expected = "a repetition of command 1 has different outputs")]
    fn assert_deterministic_detects_an_unserialized_field_by_repeating_commands() {
        #[derive(Default, Serialize, Deserialize)]
        struct Unique {
            #[serde(skip_serializing, default)]
            seen: BTreeSet<String>,
        }
        adds_words!(Unique);

        impl Unique {
            fn add(&mut self, word: String) -> bool {
                self.seen.insert(word)
            }
        }

        assert_deterministic::<Unique>(words());
    }

    #[test]
    fn assert_deterministic_accepts_a_rebuilt_index_and_padding() {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(from = "Stored")]
        struct Rebuilt {
            shelf: Indexed,
        }

        #[derive(Deserialize)]
        struct Stored {
            shelf: Indexed,
        }

        impl From<Stored> for Rebuilt {
            fn from(Stored { mut shelf }: Stored) -> Self {
                shelf.index = shelf.words.iter().cloned().collect();
                Self { shelf }
            }
        }

        #[derive(Default, Serialize, Deserialize)]
        #[repr(C, align(32))]
        struct Padded(bool, Rebuilt, u8, std::time::Duration, Option<Box<Padded>>);
        adds_words!(Padded);

        impl Padded {
            fn add(&mut self, word: String) -> bool {
                let shelf = &mut self.1.shelf;
                !shelf.index.contains(&word) && shelf.add(word)
            }
        }

        assert_deterministic::<Padded>(words());
    }
}
