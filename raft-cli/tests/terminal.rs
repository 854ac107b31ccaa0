//! Confirmation prompts and completion, at a terminal that `script` of util-linux provides.
#![cfg(target_os = "linux")]

use std::io::Write;
use std::process::Stdio;

use tempfile::TempDir;
use xtask_process::{Process, hermetic_command};

use crate::common::{WAIT_TIMEOUT, World, quoted_program, wait_until};
use crate::keys::world;
use crate::past::fill;

/// A `raft-cli` at a terminal.
struct Terminal {
    process: Process,
    /// The directory with the file `screen` and the shell's history.
    home: TempDir,
    /// The offset in `screen` up to which the test has matched text.
    seen: usize,
}

impl Terminal {
    fn start(world: &World, arguments: &str) -> Terminal {
        Terminal::run(world, &format!("exec {} {arguments}", quoted_program()))
    }

    /// Runs a line of Bash, with the default action for each signal.
    fn run(world: &World, line: &str) -> Terminal {
        let home = tempfile::tempdir().unwrap();
        let screen = std::fs::File::create(home.path().join("screen")).unwrap();
        let line = format!(
            "exec env --default-signal bash -c {}",
            shell_words::quote(line)
        );

        let mut script = hermetic_command("script");
        script
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .env("RAFT_ENDPOINTS", world.endpoints())
            .env("RAFT_TIMEOUT", "60s")
            .env("TERM", "xterm")
            .env("XDG_STATE_HOME", home.path())
            .stdin(Stdio::piped())
            .stdout(screen);
        Terminal {
            process: Process::start(&mut script).unwrap(),
            home,
            seen: 0,
        }
    }

    /// Waits until the text appears after the previously matched text.
    fn shows(&mut self, text: &str) -> &mut Terminal {
        wait_until(&format!("the terminal shows {text:?}"), || {
            let screen = std::fs::read_to_string(self.home.path().join("screen")).unwrap();
            let found = screen[self.seen..].find(text);
            self.seen += found.map_or(0, |start| start + text.len());
            found.is_some()
        });
        self
    }

    fn types(&mut self, keys: &str) -> &mut Terminal {
        let keyboard = self.process.stdin.as_mut().unwrap();
        keyboard.write_all(keys.as_bytes()).unwrap();
        self
    }

    fn status(&mut self) -> i32 {
        self.process.wait(WAIT_TIMEOUT).unwrap().code().unwrap()
    }
}

#[test]
#[ignore = "needs script"]
fn deleting_a_prefix_needs_a_yes() {
    let world = world();
    // The confirmation prompt must appear although standard output is redirected.
    let delete = "delete --prefix app/ > /dev/null";
    for (answer, status, left) in [("\r", 1, "3\n"), ("y\r", 0, "1\n")] {
        let mut terminal = Terminal::start(&world, delete);
        terminal.shows("app/b").shows("Delete 2 keys? [y/N]");
        assert_eq!(terminal.types(answer).status(), status);
        world.cli(&["range", "--count"]).ok(left);
    }

    let mut terminal = Terminal::start(&world, "delete --all --yes");
    assert_eq!(terminal.shows("raft-cli revert --all --to 5").status(), 0);
    world.cli(&["range", "--count"]).ok("0\n");
}

#[test]
#[ignore = "needs script"]
fn ctrl_c_answers_no_and_the_shell_continues() {
    let world = world();
    let mut terminal = Terminal::start(&world, "shell");
    terminal.shows("raft> ").types("delete --all\r");
    terminal.shows("Delete 3 keys? [y/N]").types("\x03");
    terminal.shows("nothing was changed");

    terminal.shows("raft> ").types("ls\r");
    terminal.shows("app/a\r\napp/b\r\nbilling/secret\r\n");
    assert_eq!(terminal.shows("raft> ").types("exit\r").status(), 0);
}

#[test]
#[ignore = "needs script"]
fn tab_completes_a_key_up_to_each_slash() {
    let world = world();
    let mut terminal = Terminal::start(&world, "shell");
    terminal.shows("raft> ").types("get b\t");
    terminal.shows("billing/").types("\t");
    terminal.shows("secret").types("\r").shows("3\r\n");
}

#[test]
#[ignore = "needs script"]
fn a_yes_is_only_for_the_keys_that_were_counted() {
    let world = world();
    let mut terminal = Terminal::start(&world, "delete --prefix app/");
    terminal.shows("Delete 2 keys? [y/N]");

    world.cli(&["put", "app/c", "1"]).exits(0);

    assert_eq!(terminal.types("y\r").shows("was created").status(), 4);
    world.cli(&["range", "--count"]).ok("4\n");
}

#[test]
#[ignore = "needs script"]
fn a_yes_does_not_replace_the_lock() {
    let world = world();
    for (token, status, shown) in [(3, 4, "does not hold a lock"), (4, 0, "app/b\t2")] {
        let line = format!("delete --prefix app/ --prev --if-lock billing/secret:{token}");
        let mut terminal = Terminal::start(&world, &line);
        terminal.shows("[y/N]").types("y\r");
        assert_eq!(terminal.shows(shown).status(), status);
    }
}

#[test]
#[ignore = "needs script"]
fn a_huge_deletion_warns_before_its_question_and_takes_several_steps() {
    let world = World::new(1);
    fill(&world, 100_002, 1);

    let mut terminal = Terminal::start(&world, "delete --prefix app/");
    terminal.shows("too large for the history").shows("[y/N]");

    assert_eq!(terminal.types("y\r").shows("100002\r\n").status(), 0);
    world.cli(&["ls"]).ok("");
}

#[test]
#[ignore = "needs script"]
fn the_prompt_runs_all_lines_that_are_typed_ahead_or_pasted() {
    let world = World::new(1);
    let mut terminal = Terminal::start(&world, "shell");
    terminal
        .shows("raft> ")
        .types("put a 1\rput b 2\r")
        .shows("OK 3");

    let pasted = "\x1b[200~put c 3 # first\rput d 4\x1b[201~\r";
    terminal.shows("raft> ").types(pasted).shows("OK 5");
}

#[test]
#[ignore = "needs script"]
fn history_takes_a_new_lease_for_a_mistake_but_not_its_removal() {
    let world = World::new(1);
    world
        .shell(&[], "put a 1\nput a 2 --ttl 1h\nput a 3")
        .exits(0);

    Terminal::start(&world, "history a").shows("raft-cli revert a --to 2");
}

#[test]
#[ignore = "needs script"]
fn a_question_loses_no_line_that_is_typed_ahead() {
    let world = world();
    let mut terminal = Terminal::start(&world, "shell");
    terminal.shows("raft> ").types("delete --all\r");
    terminal.shows("[y/N]").types("y\rput a 1\r").shows("OK 6");

    terminal.shows("raft> ").types("delete --all\ry\rput b 2\r");
    terminal.shows("OK 8");

    terminal.shows("raft> ").types("delete --all\rput c 3\r");
    terminal.shows(r#"the answer was "put c 3""#);
    world.cli(&["ls"]).ok("b\n");
}

#[test]
#[ignore = "needs script"]
fn a_changed_line_appears_in_a_unified_diff() {
    let world = World::new(1);
    for port in [8080, 9090] {
        let text = format!("{}port {port}\n", "# a comment\n".repeat(20));
        world.cli(&["put", "conf", &text]).exits(0);
    }

    for line in [
        "diff conf --from 2",
        "history conf --from 3",
        "watch conf --rev 3",
    ] {
        Terminal::start(&world, line)
            .shows("@@ -18,4 +18,4 @@")
            .shows("-port 8080\r\n+port 9090");
    }
    Terminal::start(&world, "revert conf --to 2")
        .shows("-port 9090\r\n+port 8080")
        .shows("[y/N]");

    let piped = world.cli(&["diff", "conf", "--from", "2"]).out;
    assert!(piped.starts_with("change\tconf\t# a comment\n"), "{piped}");
}

#[test]
#[ignore = "needs script"]
fn a_waiting_lock_names_its_holder_and_a_nested_one_its_deadlock() {
    let world = World::new(1);
    let nested = format!("lock job -- {} lock job -- true", quoted_program());
    Terminal::start(&world, &nested)
        .shows("waiting for job: the lock is held by")
        .shows("locks are not reentrant");
}

#[test]
#[ignore = "needs script"]
fn ctrl_c_stops_the_script_around_a_lock() {
    let world = World::new(1);
    let lease = world.cli(&["lease", "grant", "1h"]).out;
    world
        .cli(&["lock", "taken", "--lease", lease.trim()])
        .exits(0);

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
        let line = format!("{} lock {arguments}; exit 0", quoted_program());
        let mut terminal = Terminal::run(&world, &line);
        terminal.types(typed).shows(shown).types("\x03");
        assert_eq!(terminal.status(), 130, "{arguments}");
        world.cli(&["range", "--count"]).ok("1\n");
    }
}
