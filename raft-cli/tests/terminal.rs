//! Confirmation prompts and completion, at a terminal that `script` of util-linux provides.
#![cfg(target_os = "linux")]

use std::io::Write;
use std::process::Stdio;

use raft_kv_api::DELETED_MAX;
use tempfile::TempDir;
use xtask_process::{Process, hermetic_command};

use crate::common::{TestEnv, WAIT_TIMEOUT, quoted_binary_path, wait_until};
use crate::history::put_numbered_keys;
use crate::key_selection::env_with_three_keys;

/// A `raft-cli` at a terminal.
struct Terminal {
    process: Process,
    /// The directory with the file `screen` and the shell's history.
    home: TempDir,
    /// The offset in `screen` up to which the test has matched text.
    seen_bytes: usize,
}

impl Terminal {
    fn start(env: &TestEnv, arguments: &str) -> Terminal {
        Terminal::run(env, &format!("exec {} {arguments}", quoted_binary_path()))
    }

    /// Runs a line of Bash, with the default action for each signal.
    fn run(env: &TestEnv, line: &str) -> Terminal {
        let home = tempfile::tempdir().unwrap();
        let screen = std::fs::File::create(home.path().join("screen")).unwrap();
        let line = format!(
            "exec env --default-signal bash -c {}",
            shell_words::quote(line)
        );

        let mut script = hermetic_command("script");
        script
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .env("RAFT_ENDPOINTS", env.endpoints())
            .env("RAFT_TIMEOUT", "60s")
            .env("TERM", "xterm")
            .env("XDG_STATE_HOME", home.path())
            .stdin(Stdio::piped())
            .stdout(screen);
        Terminal {
            process: Process::start(&mut script).unwrap(),
            home,
            seen_bytes: 0,
        }
    }

    /// Waits until the text appears after the previously matched text.
    fn wait_for_text(&mut self, text: &str) -> &mut Terminal {
        wait_until(&format!("the terminal shows {text:?}"), || {
            let screen = std::fs::read_to_string(self.home.path().join("screen")).unwrap();
            let found = screen[self.seen_bytes..].find(text);
            self.seen_bytes += found.map_or(0, |start| start + text.len());
            found.is_some()
        });
        self
    }

    fn type_keys(&mut self, keys: &str) -> &mut Terminal {
        let keyboard = self.process.stdin.as_mut().unwrap();
        keyboard.write_all(keys.as_bytes()).unwrap();
        self
    }

    fn wait_for_exit_code(&mut self) -> i32 {
        self.process.wait(WAIT_TIMEOUT).unwrap().code().unwrap()
    }
}

#[test]
#[ignore = "needs script"]
fn deleting_a_prefix_needs_confirmation() {
    let env = env_with_three_keys();
    // The confirmation prompt must appear although standard output is redirected.
    let delete = "delete --prefix app/ > /dev/null";
    for (typed_input, status, keys_left) in [("\r", 1, "3\n"), ("y\r", 0, "1\n")] {
        let mut terminal = Terminal::start(&env, delete);
        terminal
            .wait_for_text("app/b")
            .wait_for_text("Delete 2 keys? [y/N]");
        assert_eq!(terminal.type_keys(typed_input).wait_for_exit_code(), status);
        env.run_cli(&["range", "--count"]).assert_prints(keys_left);
    }

    let mut terminal = Terminal::start(&env, "delete --all --yes");
    assert_eq!(
        terminal
            .wait_for_text("raft-cli revert --all --to 5")
            .wait_for_exit_code(),
        0
    );
    env.run_cli(&["range", "--count"]).assert_prints("0\n");
}

#[test]
#[ignore = "needs script"]
fn ctrl_c_declines_a_confirmation_and_the_shell_continues() {
    let env = env_with_three_keys();
    let mut terminal = Terminal::start(&env, "shell");
    terminal.wait_for_text("raft> ").type_keys("delete --all\r");
    terminal
        .wait_for_text("Delete 3 keys? [y/N]")
        .type_keys("\x03");
    terminal.wait_for_text("nothing was changed");

    terminal.wait_for_text("raft> ").type_keys("ls\r");
    terminal.wait_for_text("app/a\r\napp/b\r\nbilling/secret\r\n");
    assert_eq!(
        terminal
            .wait_for_text("raft> ")
            .type_keys("exit\r")
            .wait_for_exit_code(),
        0
    );
}

#[test]
#[ignore = "needs script"]
fn tab_completes_a_key_up_to_each_slash() {
    let env = env_with_three_keys();
    let mut terminal = Terminal::start(&env, "shell");
    terminal.wait_for_text("raft> ").type_keys("get b\t");
    terminal.wait_for_text("billing/").type_keys("\t");
    terminal
        .wait_for_text("secret")
        .type_keys("\r")
        .wait_for_text("3\r\n");
}

#[test]
#[ignore = "needs script"]
fn a_confirmed_deletion_fails_if_a_key_was_created_after_the_preview() {
    let env = env_with_three_keys();
    let mut terminal = Terminal::start(&env, "delete --prefix app/");
    terminal.wait_for_text("Delete 2 keys? [y/N]");

    env.run_cli(&["put", "app/c", "1"]).assert_exit_code(0);

    assert_eq!(
        terminal
            .type_keys("y\r")
            .wait_for_text("was created")
            .wait_for_exit_code(),
        4
    );
    env.run_cli(&["range", "--count"]).assert_prints("4\n");
}

#[test]
#[ignore = "needs script"]
fn a_confirmed_deletion_still_checks_the_fencing_token() {
    let env = env_with_three_keys();
    for (token, status, shown) in [(3, 4, "does not hold a lock"), (4, 0, "app/b\t2")] {
        let line = format!("delete --prefix app/ --prev --if-lock billing/secret:{token}");
        let mut terminal = Terminal::start(&env, &line);
        terminal.wait_for_text("[y/N]").type_keys("y\r");
        assert_eq!(terminal.wait_for_text(shown).wait_for_exit_code(), status);
    }
}

#[test]
#[ignore = "needs script"]
fn a_huge_deletion_warns_before_the_confirmation_and_deletes_all_keys() {
    let env = TestEnv::new(1);
    let count = DELETED_MAX + 2;
    put_numbered_keys(&env, count, 1);

    let mut terminal = Terminal::start(&env, "delete --prefix app/");
    terminal
        .wait_for_text("too large for the history")
        .wait_for_text("in several steps")
        .wait_for_text("[y/N]");

    assert_eq!(
        terminal
            .type_keys("y\r")
            .wait_for_text(&format!("{count}\r\n"))
            .wait_for_exit_code(),
        0
    );
    env.run_cli(&["ls"]).assert_prints("");
}

#[test]
#[ignore = "needs script"]
fn the_prompt_runs_all_lines_that_are_typed_ahead_or_pasted() {
    let env = TestEnv::new(1);
    let mut terminal = Terminal::start(&env, "shell");
    terminal
        .wait_for_text("raft> ")
        .type_keys("put a 1\rput b 2\r")
        .wait_for_text("OK 3");

    let pasted = "\x1b[200~put c 3 # first\rput d 4\x1b[201~\r";
    terminal
        .wait_for_text("raft> ")
        .type_keys(pasted)
        .wait_for_text("OK 5");
}

#[test]
#[ignore = "needs script"]
fn history_suggests_reverting_an_added_lease_but_not_a_removed_lease() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put a 1\nput a 2 --ttl 1h\nput a 3")
        .assert_exit_code(0);

    Terminal::start(&env, "history a").wait_for_text("raft-cli revert a --to 2");
}

#[test]
#[ignore = "needs script"]
fn a_confirmation_prompt_loses_no_line_that_is_typed_ahead() {
    let env = env_with_three_keys();
    let mut terminal = Terminal::start(&env, "shell");
    terminal.wait_for_text("raft> ").type_keys("delete --all\r");
    terminal
        .wait_for_text("[y/N]")
        .type_keys("y\rput a 1\r")
        .wait_for_text("OK 6");

    terminal
        .wait_for_text("raft> ")
        .type_keys("delete --all\ry\rput b 2\r");
    terminal.wait_for_text("OK 8");

    terminal
        .wait_for_text("raft> ")
        .type_keys("delete --all\rput c 3\r");
    terminal.wait_for_text(r#"the answer was "put c 3""#);
    env.run_cli(&["ls"]).assert_prints("b\n");
}

#[test]
#[ignore = "needs script"]
fn a_changed_line_appears_in_a_unified_diff() {
    let env = TestEnv::new(1);
    for port in [8080, 9090] {
        let text = format!("{}port {port}\n", "# a comment\n".repeat(20));
        env.run_cli(&["put", "conf", &text]).assert_exit_code(0);
    }

    for line in [
        "diff conf --from 2",
        "history conf --from 3",
        "watch conf --rev 3",
    ] {
        Terminal::start(&env, line)
            .wait_for_text("@@ -18,4 +18,4 @@")
            .wait_for_text("-port 8080\r\n+port 9090");
    }
    Terminal::start(&env, "revert conf --to 2")
        .wait_for_text("-port 9090\r\n+port 8080")
        .wait_for_text("[y/N]");

    let piped = env
        .run_cli(&["diff", "conf", "--from", "2", "--values"])
        .stdout;
    assert!(piped.starts_with("change\tconf\t# a comment\n"), "{piped}");
}

#[test]
#[ignore = "needs script"]
fn a_preview_without_a_question_has_no_values_even_at_a_terminal() {
    let env = TestEnv::new(1);
    env.run_shell(&[], "put a secret1\nput a secret2")
        .assert_exit_code(0);

    for (options, has_values) in [
        ("--dry-run --values", true),
        ("--dry-run", false),
        ("--yes", false),
    ] {
        let mut terminal = Terminal::start(&env, &format!("revert a --to 2 {options}"));
        assert_eq!(terminal.wait_for_text("change").wait_for_exit_code(), 0);
        let screen = std::fs::read_to_string(terminal.home.path().join("screen")).unwrap();
        assert_eq!(screen.contains("secret"), has_values, "{screen}");
    }
}

#[test]
#[ignore = "needs script"]
fn a_waiting_lock_names_the_holder_and_warns_of_a_nested_deadlock() {
    let env = TestEnv::new(1);
    let nested = format!("lock job -- {} lock job -- true", quoted_binary_path());
    Terminal::start(&env, &nested)
        .wait_for_text("waiting for job: the lock is held by")
        .wait_for_text("locks are not reentrant");
}

#[test]
#[ignore = "needs script"]
fn ctrl_c_also_stops_the_script_that_runs_lock() {
    let env = TestEnv::new(1);
    let lease = env.run_cli(&["lease", "grant", "1h"]).stdout;
    env.run_cli(&["lock", "taken", "--lease", lease.trim()])
        .assert_exit_code(0);

    for (arguments, typed, shown) in [
        ("job -- sh -c 'echo runs; exec sleep 600'", "", "runs"),
        (
            "job -- sh -c 'trap \"exit 1\" INT; echo runs; while sleep 0.01; do :; done'",
            "",
            "runs",
        ),
        // A command that reads gets the terminal, and so the signal, for itself.
        (
            "job -- sh -c 'read word; echo got $word; exec sleep 600'",
            "it\r",
            "got it",
        ),
        ("job", "", "holding job"),
        ("taken -- true", "", "waiting for taken"),
    ] {
        let line = format!("{} lock {arguments}; exit 0", quoted_binary_path());
        let mut terminal = Terminal::run(&env, &line);
        terminal
            .type_keys(typed)
            .wait_for_text(shown)
            .type_keys("\x03");
        assert_eq!(terminal.wait_for_exit_code(), 130, "{arguments}");
        env.run_cli(&["range", "--count"]).assert_prints("1\n");
    }
}
