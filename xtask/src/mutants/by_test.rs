//! Checks the mutants that an ordinary test has to find. This compiles the tests a second time, so
//! CI leaves it to `cargo xtask long`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::copy::{self, SWITCH};
use super::list::{self, Mutant};
use crate::cargo;

/// Checks that each mutant with a `test` field makes that test fail.
pub(super) fn check(root: &Path, mutants: &[Mutant]) -> Result<()> {
    let copy = copy::prepare(root, &list::read(root)?)?;

    let mut passing_tests = BTreeSet::new();
    let mut not_found = Vec::new();
    for mutant in mutants {
        let Some(test) = &mutant.test else { continue };
        if passing_tests.insert(test) {
            let fails = test_fails(&copy, test, "")?;
            ensure!(!fails, "`cargo test {test}` fails without a mutant");
        }

        if test_fails(&copy, test, &mutant.name)? {
            println!("{:<26} cargo test {test}", mutant.name);
        } else {
            not_found.push(format!(
                "{}: {}: `cargo test {test}` does not find this mutant: {}",
                mutant.listed_in, mutant.name, mutant.mistake
            ));
        }
    }

    ensure!(not_found.is_empty(), "{}", not_found.join("\n"));
    Ok(())
}

/// Returns whether a test fails in the copy. `active` is the name of a mutant, or empty.
fn test_fails(copy: &Path, test: &str, active: &str) -> Result<bool> {
    let output = cargo::command(&["test", "--target-dir"])
        // In the usual directory, binaries with mutants would replace the real ones.
        .arg(copy.with_file_name("mutants-tests"))
        .args(test.split_whitespace())
        .args(["--", "--include-ignored"])
        .current_dir(copy)
        .env(SWITCH, active)
        .output()
        .context("cannot run cargo")?;

    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(
        printed.contains("test result: "),
        "`cargo test {test}` has no result: {}",
        String::from_utf8_lossy(&output.stderr).trim_end()
    );
    ensure!(
        !printed.contains("running 0 tests"),
        "`cargo test {test}` selects no test; if it was renamed, correct its name in {}",
        list::FOLDER
    );
    Ok(!output.status.success())
}
