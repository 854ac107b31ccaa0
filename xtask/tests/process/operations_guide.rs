//! Runs the commands in `docs/operations`: every block marked `sh`, in order.
//!
//! Each page gets its own shell and directory, with the built binaries in PATH. The first error
//! ends the shell.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use xtask::cargo::workspace_root;
use xtask::local::wait_for;
use xtask_process::hermetic_command;

use crate::harness::{WAIT_TIMEOUT, binaries, lock_default_ports};

/// Runs after a rehearsal has started. Jobs 1 to 3 are the original, and jobs 4 to 6 the copy.
const ISOLATION_CHECKS: &str = r#"
copy() { raft-cli --endpoints 127.0.0.1:7201 "$@"; }
copy health --all --wait 30s
test "$(copy member list | grep -o ':7...' | xargs)" = ':7201 :7202 :7203'
raft-cli --endpoints 127.0.0.1:7101,127.0.0.1:7201 health 2>&1 | grep 'one cluster answers at'
raft-cli cas colour red blue
test "$(copy get colour)" = green
kill -9 %5 %6
wait %5 %6
! copy --timeout 3s put colour black
test "$(raft-cli get colour)" = blue
raft-cli health --all --wait 30s
"#;

/// Returns the content of each block that is marked `sh`.
fn blocks(text: &str) -> Vec<&str> {
    text.split("```sh\n")
        .skip(1)
        .map(|rest| rest.split_once("```").expect("a block has an end").0)
        .collect()
}

/// Joins all blocks of a page.
fn script(page: &Path) -> String {
    blocks(&fs::read_to_string(page).unwrap()).concat()
}

/// Among other procedures, the guide replaces a dead node. The replacement must not count as the
/// old member.
#[test]
#[ignore = "needs curl"]
fn the_commands_in_the_operations_guide_work() {
    let _ports = lock_default_ports();
    let docs = workspace_root().join("docs");
    let install = docs.join("operations/install.md");
    let users = docs.join("operations/users.md");

    // Each page begins with the cluster that install.md starts. The page on users starts its own.
    let mut output = String::new();
    for page in fs::read_dir(docs.join("operations")).unwrap() {
        let page = page.unwrap().path();
        let commands = script(&page);
        if page != install && page != users && !commands.is_empty() {
            println!("{}", page.display());
            output += &run(&(script(&install) + &commands));
        }
    }
    assert!(output.contains("\nred\n"), "{output}");

    let output = run(&script(&users));
    assert!(output.contains("\nred\n"), "{output}");
}

/// A client stays with the copy even when only the original has a quorum.
#[test]
fn a_rehearsal_from_a_backup_or_copied_disks_is_isolated_from_the_original() {
    let _ports = lock_default_ports();
    let guide = workspace_root().join("docs/operations");
    let start_original = script(&guide.join("install.md"));

    let page = fs::read_to_string(guide.join("backups.md")).unwrap();
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Rehearse on a copy"))
        .unwrap();
    let [from_backup, from_disks, start_copy] = blocks(section)[..] else {
        panic!("expected three blocks in: {section}");
    };

    for copy_data in [from_backup, from_disks] {
        run(&[&start_original, copy_data, start_copy, ISOLATION_CHECKS].concat());
    }
}

/// Runs each line of a script, stops its nodes, and returns its output.
fn run(script: &str) -> String {
    let commands: Vec<&str> = script.lines().filter(|line| !line.is_empty()).collect();
    let home = tempfile::tempdir().unwrap();
    let built = binaries();
    let folder = built.server.parent().unwrap();
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());

    // Add no waiting, because readers paste the blocks as they are. `wait` for a killed process is
    // no error. At the end, kill all nodes.
    let mut text = String::from("set -u\ntrap 'kill -9 $(jobs -p) 2>/dev/null' EXIT\n");
    for command in &commands {
        let quoted = command.replace('\'', r"'\''");
        text.push_str(&format!("echo '$ {quoted}'\n"));
        if command.contains("raft-kv serve ") {
            let node = command.replace(" &", " > /dev/null 2>> nodes.log &");
            text.push_str(&format!("{node}\n"));
        } else if command.contains("wait %") {
            text.push_str(&format!("{command} || true\n"));
        } else {
            text.push_str(&format!(
                "{command} || {{ echo \"failed: $?\"; tail -n 20 nodes.log; exit 1; }}\n"
            ));
        }
    }
    text.push_str("kill $(jobs -p)\nwait\ntrap - EXIT\necho done\n");

    let child = hermetic_command("bash")
        .arg("-c")
        .arg(&text)
        .current_dir(home.path())
        .env("PATH", path)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let output = child.wait_with_output().unwrap();
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    let wrong = String::from_utf8_lossy(&output.stderr).into_owned();
    println!("{message}\n{wrong}");
    assert!(message.ends_with("done\n"), "{message}\n{wrong}");

    // No process is left.
    wait_for(
        "the ports to be free",
        WAIT_TIMEOUT.min(Duration::from_secs(10)),
        || {
            for port in [7101, 7102, 7103, 7104, 7112, 7201] {
                std::net::TcpListener::bind(("127.0.0.1", port))?;
            }
            Ok(())
        },
    )
    .unwrap();
    message
}
