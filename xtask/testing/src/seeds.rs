//! Seeds for the random tests of all crates.

use std::ops::Range;

/// The seeds of a random test. Prints each one when it is taken, so that the output of a failed
/// test ends with its seed.
///
/// These variables choose other seeds than the `usual` ones:
///
/// | variable | seeds |
/// | --- | --- |
/// | `RAFT_SEED=17` | only this one |
/// | `RAFT_SEED_FACTOR=10` | ten times as many |
/// | `RAFT_FIRST_SEED=5000` | counted from here, instead of from 0 |
///
/// # Panics
/// If a variable is not a number, or the factor is 0.
pub fn seeds(usual: Range<u64>) -> impl ExactSizeIterator<Item = u64> {
    let seeds = Vec::from_iter(choose_seeds(usual, number_in));
    seeds
        .into_iter()
        .inspect(|seed| println!("RAFT_SEED={seed}"))
}

/// The seed of a random test that runs only once. See [`seeds`].
#[must_use]
pub fn seed() -> u64 {
    seeds(0..1).next().expect("there is at least one seed")
}

fn choose_seeds(usual: Range<u64>, variable: impl Fn(&str) -> Option<u64>) -> Range<u64> {
    if let Some(seed) = variable("RAFT_SEED") {
        return seed..seed + 1;
    }

    let first = variable("RAFT_FIRST_SEED").unwrap_or(0);
    let factor = variable("RAFT_SEED_FACTOR").unwrap_or(1);
    assert!(factor > 0, "with RAFT_SEED_FACTOR=0, nothing is tested");
    first + usual.start * factor..first + usual.end * factor
}

fn number_in(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable} must be a number, not `{text}`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_variables_choose_the_seeds() {
        let many = |name: &str| match name {
            "RAFT_FIRST_SEED" => Some(5000),
            "RAFT_SEED_FACTOR" => Some(10),
            _ => None,
        };

        assert_eq!(choose_seeds(2..4, |_| None), 2..4);
        assert_eq!(choose_seeds(2..4, many), 5020..5040);
        assert_eq!(choose_seeds(2..4, |_| Some(17)), 17..18);
    }
}
