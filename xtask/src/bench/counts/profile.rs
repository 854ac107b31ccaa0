//! Reads the counts from a [profile of callgrind](https://valgrind.org/docs/manual/cl-format.html).

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};

/// The counts of a node since its last profile.
#[derive(Debug, PartialEq)]
pub(super) struct Profile {
    pub instructions: u64,
    pub allocations: u64,
    pub system_calls: u64,
}

/// The functions whose calls are allocations.
pub(super) struct Allocator {
    /// The function that every working node calls. If there is no call, the function has been
    /// renamed.
    pub usual: &'static str,
    pub others: &'static [&'static str],
}

impl Profile {
    pub(super) fn parse(text: &str, allocator: &Allocator) -> Result<Profile> {
        let instructions = total(text, "Ir")?;

        // Callgrind can leave out the instructions of lockstep.c, but not its system calls.
        let own_calls = field(text, "desc: Trigger: Client Request: own calls ")?.parse()?;
        let system_calls = total(text, "sysCount")?
            .checked_sub(own_calls)
            .context("callgrind has missed system calls")?;

        let calls = calls(text)?;
        let calls_of = |name: &&str| calls.get(name).copied().unwrap_or(0);
        let usual = calls_of(&allocator.usual);
        ensure!(
            usual > 0 || instructions == 0,
            "found no call of `{}`; build with symbols, or name the new allocator in \
             xtask/src/bench/counts/binaries.rs",
            allocator.usual
        );

        Ok(Profile {
            instructions,
            allocations: usual + allocator.others.iter().map(calls_of).sum::<u64>(),
            system_calls,
        })
    }
}

/// The rest of the line that starts with `start`.
fn field<'a>(text: &'a str, start: &str) -> Result<&'a str> {
    let rest = text.lines().find_map(|line| line.strip_prefix(start));
    rest.with_context(|| format!("no line starts with `{start}`"))
}

fn total(text: &str, event: &str) -> Result<u64> {
    let events = field(text, "events:")?.split_whitespace();
    // The line `totals:` lacks some system calls.
    let totals = field(text, "summary:")?.split_whitespace();

    let found = events.zip(totals).find(|(name, _)| *name == event);
    let (_, total) = found.with_context(|| format!("there is no total of `{event}`"))?;
    Ok(total.parse()?)
}

/// How often each function was called.
fn calls(text: &str) -> Result<HashMap<&str, u64>> {
    let mut calls = HashMap::new();
    let mut names = HashMap::new();
    let mut callee = "";

    for line in text.lines() {
        if let Some(("fn" | "cfn", function)) = line.split_once('=') {
            // Only the first line with a function's number has its name.
            let (number, name) = function.split_once(' ').unwrap_or((function, ""));
            callee = *names.entry(number).or_insert(name);
        } else if let Some(call) = line.strip_prefix("calls=") {
            let (count, _) = call.split_once(' ').context("a call has no target")?;
            *calls.entry(callee).or_default() += count.parse::<u64>()?;
        }
    }
    Ok(calls)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALLOCATOR: Allocator = Allocator {
        usual: "malloc",
        others: &["calloc", "realloc"],
    };

    const PROFILE: &str = "\
desc: Trigger: Client Request: own calls 30
events: Ir sysCount sysTime
fn=(3) realloc
0 100
fn=(1) put
cfn=(2) malloc
calls=5 0
0 200
cfn=(3)
calls=2 0
0 100
fn=(4) get
cfn=(2)
calls=10 0
0 400
fn=(2)
cfn=(5) malloc_slowly
calls=1 0
0 50
summary: 9000 42 7
totals: 9000 39 6
";

    fn error(text: &str) -> String {
        Profile::parse(text, &ALLOCATOR).unwrap_err().to_string()
    }

    #[test]
    fn counts_the_allocations_of_all_callers_and_only_the_system_calls_of_the_node() {
        let expected = Profile {
            instructions: 9000,
            allocations: 17,
            system_calls: 12,
        };
        assert_eq!(Profile::parse(PROFILE, &ALLOCATOR).unwrap(), expected);
    }

    #[test]
    fn missing_allocator_symbol_is_an_error_even_if_another_is_found() {
        let error = error(&PROFILE.replace("malloc", "0x4a10"));
        assert!(error.starts_with("found no call of `malloc`"), "{error}");
    }

    #[test]
    fn an_incomplete_profile_is_an_error() {
        let without = |part| error(&PROFILE.replace(part, ""));

        assert_eq!(without("summary:"), "no line starts with `summary:`");
        assert_eq!(without("sysCount"), "there is no total of `sysCount`");
        assert_eq!(without(" 42"), "callgrind has missed system calls");
    }
}
