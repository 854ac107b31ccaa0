//! Tests the manual pages and the completions.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use super::super::{Release, manual, output};
use super::Machine;

/// Prints what each shell completes after `$1`, and uses the installed files as the shell itself
/// does. The zsh script types into a terminal, because zsh has no other way.
const BASH: &str = r#"
program=${1%% *}
source "/usr/share/bash-completion/completions/$program"
COMP_WORDS=($1) COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
function=$(complete -p "$program" | sed 's/.*-F \([^ ]*\).*/\1/')
"$function" "$program" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
echo "${COMPREPLY[@]}"
"#;
const FISH: &str = r#"complete --do-complete "$argv[1]""#;
const ZSH: &str = r#"
zmodload zsh/zpty
zpty shell zsh -f -i
zpty -w shell 'autoload -U compinit; compinit -u -D'
zpty -w -n shell "$1"$'\t'
zpty -r shell output "*$2*"
echo $output
"#;

pub(super) fn has_no_errors(release: &Release) -> Result<()> {
    let folder = manual::folder(release);
    let mut pages = Vec::new();
    for page in fs::read_dir(&folder)? {
        pages.push(page?.path());
    }
    ensure!(pages.len() > 20, "there are only {} pages", pages.len());

    let mut man = Command::new("man");
    man.args([
        "--warnings",
        "--encoding=UTF-8",
        "--local-file",
        "-Tutf8",
        "-Z",
    ]);
    let shown = man
        .args(pages)
        .env("LC_ALL", "C.UTF-8")
        .output()
        .context("cannot run man")?;

    let warnings = String::from_utf8_lossy(&shown.stderr);
    ensure!(shown.status.success() && warnings.is_empty(), "{warnings}");
    Ok(())
}

pub(super) fn is_found(machine: &Machine) -> Result<()> {
    for (words, expected) in [
        (&["raft-kv"][..], "check-config"),
        (&["raft-kv", "serve"], "--data-dir"),
        (&["raft-cli", "member", "add"], "--voter"),
    ] {
        let page = output(
            machine
                .command("man")
                .args(["--pager=cat"])
                .args([words.join("-")]),
        )?;
        ensure!(
            page.contains(expected),
            "{words:?} has no {expected}:\n{page}"
        );
    }
    Ok(())
}

pub(super) fn completes(machine: &Machine, shell: &str) -> Result<()> {
    let script = match shell {
        "bash" => BASH,
        "fish" => FISH,
        "zsh" => ZSH,
        other => bail!("there is no test for {other}"),
    };

    for (typed, expected) in [
        ("raft-kv che", "check-config"),
        ("raft-kv log ver", "verify"),
        ("raft-cli member pro", "promote"),
    ] {
        // The first argument of the script is `$0`, except in fish.
        let name: &[&str] = if shell == "fish" { &[] } else { &["completes"] };
        let mut command = machine.command("timeout");
        command
            .args(["20", shell, "-c", script])
            .args(name)
            .args([typed, expected]);

        let shown = command.stdin(Stdio::null()).output()?;
        let words = String::from_utf8_lossy(&shown.stdout);
        ensure!(words.contains(expected), "{typed}: {shown:?}");
    }
    Ok(())
}
