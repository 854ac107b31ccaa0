//! Small state machines with a text format for their operations.

use std::fmt::Debug;

use raft_kv_sim::linearizability::{History, Model};

use super::{Random, parse};

/// A machine that executes operations.
pub(crate) trait Machine: Sized + Default {
    type Input: Clone + PartialEq + Debug;
    type Output: Clone + PartialEq + Debug;
    type State: Clone + Eq + std::hash::Hash + Debug + Default;

    fn execute(state: &mut Self::State, input: &Self::Input) -> Self::Output;

    /// Returns a random operation. There are few different ones, so that many are equal.
    fn random_input(random: &mut Random) -> Self::Input;

    fn parse_input(text: &str) -> Self::Input;
    fn parse_output(text: &str) -> Self::Output;

    fn history(text: &str) -> History<Self::Input, Self::Output> {
        parse(text, Self::parse_input, |_, text| Self::parse_output(text))
    }
}

/// The model of a machine.
pub(crate) struct ModelOf<M>(pub(crate) M);

impl<M: Machine> Model for ModelOf<M> {
    type Input = M::Input;
    type Output = M::Output;
    type State = M::State;
    type Next = Option<M::State>;

    fn initial(&self) -> M::State {
        M::State::default()
    }

    fn step(
        &self,
        state: &M::State,
        input: &M::Input,
        output: Option<&M::Output>,
    ) -> Option<M::State> {
        let mut state = state.clone();
        let response = M::execute(&mut state, input);
        output
            .is_none_or(|output| *output == response)
            .then_some(state)
    }
}

/// A register: `write 1 -> ok`, `read -> 1`. Starts with 0.
#[derive(Default)]
pub(crate) struct Register;

impl Machine for Register {
    type Input = Option<u64>;
    type Output = Option<u64>;
    type State = u64;

    fn execute(state: &mut u64, input: &Option<u64>) -> Option<u64> {
        match input {
            None => Some(*state),
            Some(value) => {
                *state = *value;
                None
            }
        }
    }

    fn random_input(random: &mut Random) -> Option<u64> {
        random.percent(50).then(|| 1 + random.below(3))
    }

    fn parse_input(text: &str) -> Option<u64> {
        match words(text)[..] {
            ["read"] => None,
            ["write", value] => Some(number(value)),
            _ => panic!("{text}"),
        }
    }

    fn parse_output(text: &str) -> Option<u64> {
        (text != "ok").then(|| number(text))
    }
}

/// A compare-and-swap register: `cas 0 1 -> ok` or `-> no`, `read -> 1`. Starts with 0.
#[derive(Default)]
pub(crate) struct Cas;

#[derive(Clone, PartialEq, Debug)]
pub(crate) enum CasInput {
    Read,
    Swap(u64, u64),
}

impl Machine for Cas {
    type Input = CasInput;
    type Output = Result<u64, bool>;
    type State = u64;

    fn execute(state: &mut u64, input: &CasInput) -> Result<u64, bool> {
        match *input {
            CasInput::Read => Ok(*state),
            CasInput::Swap(from, to) => {
                let swaps = *state == from;
                if swaps {
                    *state = to;
                }
                Err(swaps)
            }
        }
    }

    fn random_input(random: &mut Random) -> CasInput {
        if random.percent(40) {
            CasInput::Read
        } else {
            CasInput::Swap(random.below(3), random.below(3))
        }
    }

    fn parse_input(text: &str) -> CasInput {
        match words(text)[..] {
            ["read"] => CasInput::Read,
            ["cas", from, to] => CasInput::Swap(number(from), number(to)),
            _ => panic!("{text}"),
        }
    }

    fn parse_output(text: &str) -> Result<u64, bool> {
        match text {
            "ok" => Err(true),
            "no" => Err(false),
            value => Ok(number(value)),
        }
    }
}

/// A counter: `add 2 -> 5` returns the sum, and `add 0` reads it. Starts with 0.
#[derive(Default)]
pub(crate) struct Counter;

impl Machine for Counter {
    type Input = u64;
    type Output = u64;
    type State = u64;

    fn execute(state: &mut u64, input: &u64) -> u64 {
        *state += input;
        *state
    }

    fn random_input(random: &mut Random) -> u64 {
        random.below(3)
    }

    fn parse_input(text: &str) -> u64 {
        match words(text)[..] {
            ["add", more] => number(more),
            _ => panic!("{text}"),
        }
    }

    fn parse_output(text: &str) -> u64 {
        number(text)
    }
}

/// A lock with fencing tokens: `take -> 1` or `-> held`, `free 1 -> ok` or `-> no`.
#[derive(Default)]
pub(crate) struct Lock;

impl Machine for Lock {
    type Input = Option<u64>;
    type Output = Result<u64, bool>;
    /// The last token, and whether the lock is held.
    type State = (u64, bool);

    fn execute(state: &mut (u64, bool), input: &Option<u64>) -> Result<u64, bool> {
        let (token, held) = state;
        match input {
            None if *held => Err(false),
            None => {
                *held = true;
                *token += 1;
                Ok(*token)
            }
            Some(freed) => {
                let holds = *held && freed == token;
                *held &= !holds;
                Err(holds)
            }
        }
    }

    fn random_input(random: &mut Random) -> Option<u64> {
        random.percent(50).then(|| 1 + random.below(3))
    }

    fn parse_input(text: &str) -> Option<u64> {
        match words(text)[..] {
            ["take"] => None,
            ["free", token] => Some(number(token)),
            _ => panic!("{text}"),
        }
    }

    fn parse_output(text: &str) -> Result<u64, bool> {
        match text {
            "ok" => Err(true),
            "held" | "no" => Err(false),
            token => Ok(number(token)),
        }
    }
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("no number: {text}"))
}
