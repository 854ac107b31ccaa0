//! `cargo xtask ci` reports truthfully. Scripts take the place of the programs that it calls.

use crate::cluster_command::xtask;
use crate::harness::write_script;

struct Report {
    has_passed: bool,
    printed: String,
}

impl Report {
    /// The result of a part in the table.
    fn result(&self, part: &str) -> &str {
        let (_, table) = self.printed.split_once("CPU time\n").expect(&self.printed);
        let row = table.lines().find(|row| row.starts_with(part)).unwrap();
        row.split_whitespace().nth(1).unwrap()
    }
}

/// Runs some parts on a machine that has only a Rust of the far future.
fn ci(parts: &str, cargo_script: &str, variables: &[(&str, &str)]) -> Report {
    let folder = tempfile::tempdir().unwrap();
    for (name, script) in [("cargo", cargo_script), ("rustc", "echo rustc 9.0.0")] {
        write_script(&folder.path().join(name), script);
    }

    let mut command = xtask();
    command.env_clear().env("PATH", folder.path());
    command.envs(variables.iter().copied());
    let output = command.args(["ci", "--only", parts]).output().unwrap();

    Report {
        has_passed: output.status.success(),
        printed: String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    }
}

#[test]
fn failed_or_crashed_part_does_not_stop_the_other_parts() {
    let cargo = "case $1 in test) exit 1;; fmt) kill -9 $PPID;; esac";

    let report = ci("clippy,fmt,test", cargo, &[]);

    assert!(!report.has_passed);
    let results = ["test", "fmt", "clippy"].map(|part| report.result(part));
    assert_eq!(results, ["FAILED", "FAILED", "ok"]);
    assert!(report.printed.ends_with("cargo xtask ci --only test,fmt\n"));
}

#[test]
fn check_that_cannot_run_is_never_reported_as_ok() {
    let cargo = "exit 0";

    let by_hand = ci("spec", cargo, &[]);
    assert_eq!(by_hand.result("spec"), "incomplete");
    assert!(by_hand.printed.contains("default-jre-headless"));

    let unattended = ci("spec", cargo, &[("CI", "true")]);
    assert_eq!(unattended.result("spec"), "FAILED");
    assert!(!unattended.has_passed);
}

#[test]
fn missing_target_is_reported_but_does_not_fail_ci() {
    let report = ci("systems", "exit 1", &[("CI", "true")]);

    assert_eq!(report.result("systems"), "incomplete");
    assert!(report.printed.contains("rustup target add"));
    assert!(report.has_passed);
}

#[test]
fn killing_ci_ends_the_running_part_and_its_children() {
    // The fourth field names the parent of the part. `ci` waits until the output is closed.
    let cargo = "set -- $(/bin/cat /proc/$PPID/stat); kill -9 $4; /bin/sleep 60; echo survived";

    let report = ci("fmt", cargo, &[]);

    assert!(!report.has_passed);
    assert!(!report.printed.contains("survived"));
}
