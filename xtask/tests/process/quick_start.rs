//! Runs the quick start in the README.
//!
//! Its first two `sh` blocks are for two terminals. The first one runs the cluster, while the
//! second one uses it.

use std::fs;
use std::process::Command;

use xtask::cargo::workspace_root;
use xtask_process::toolchain_command;

use crate::cluster_command::ClusterCommand;
use crate::harness::lock_default_ports;

/// The commands of each `sh` block, without comments.
fn blocks(readme: &str) -> Vec<Vec<String>> {
    let blocks = readme.split("```sh\n").skip(1);
    let commands = |block: &str| {
        let (block, _) = block.split_once("\n```").expect("a block has no end");
        let lines = block
            .lines()
            .map(|line| line.split('#').next().unwrap())
            .map(str::trim)
            .filter(|line| !line.is_empty());
        lines.map(str::to_owned).collect()
    };
    blocks.map(commands).collect()
}

fn shell(command: &str) -> Command {
    let mut shell = toolchain_command("sh");
    shell.args(["-c", command]).current_dir(workspace_root());
    shell
}

#[test]
fn the_quick_start_of_the_readme_works() {
    let _ports = lock_default_ports();
    let readme = fs::read_to_string(workspace_root().join("README.md")).unwrap();
    let blocks = blocks(&readme);
    let [first, second, ..] = &blocks[..] else {
        panic!("the README has no quick start: {blocks:?}");
    };
    assert_eq!(first[..], ["cargo xtask cluster", "cargo test"]);

    // With `exec`, the signal goes to the command and not to the shell.
    let mut cluster = ClusterCommand::spawn(shell(&format!("exec {}", first[0])));
    assert_eq!(
        cluster.line_that_begins("ready:"),
        "ready: 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
    );
    let run = |command: &String| {
        let output = shell(command).output().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let printed: Vec<String> = second.iter().map(run).collect();
    assert!(
        printed.contains(&"world\n".to_owned()),
        "{second:?}: {printed:?}"
    );
    cluster.interrupt();
    assert_eq!(cluster.wait().code(), Some(0));
}

#[test]
fn readme_shell_blocks_are_split_into_commands() {
    let readme = "x\n```sh\na    # one\n```\n```text\nother\n```\n```sh\n# there\n\nb\nc\n```\n";
    assert_eq!(blocks(readme), [vec!["a"], vec!["b", "c"]]);
}
