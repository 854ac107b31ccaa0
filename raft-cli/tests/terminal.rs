//! Questions and completion, at a terminal that `script` of util-linux provides.
#![cfg(target_os = "linux")]

use std::io::Write;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use xtask_process::Process;

use crate::common::{WAIT_TIMEOUT, World, wait_until};
use crate::keys::world;

/// A `raft-cli` at a terminal.
struct Terminal {
    process: Process,
    /// Has the file `screen`, and the history of the shell.
    home: TempDir,
    /// How much of the screen the test has seen.
    seen: usize,
}

impl Terminal {
    fn start(world: &World, arguments: &str) -> Terminal {
        let home = tempfile::tempdir().unwrap();
        let screen = std::fs::File::create(home.path().join("screen")).unwrap();
        let line = format!("exec {} {arguments}", env!("CARGO_BIN_EXE_raft-cli"));

        let mut script = Command::new("script");
        script
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .env("RAFT_ENDPOINTS", world.endpoints())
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

    /// Waits until the text appears after the one that the test has last seen.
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
    // The question must appear although the output does not.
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
