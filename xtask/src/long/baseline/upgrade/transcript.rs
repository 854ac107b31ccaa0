//! Runs transcripts of raft-cli, and compares their output.
//!
//! A line that starts with `$` is a shell command that must succeed. In it, `raft-cli` is the
//! binary under test, with JSON output. The lines after it have a pattern for each JSON value that
//! the command prints. A line that starts with `#` is a comment.
//!
//! A pattern is JSON. An object matches if it has at least the fields of its pattern, because any
//! release may add some. The string `"$name"` is a variable: it takes the first value that it
//! meets, which must not be null. Later patterns require that value, and later commands can use it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::{Deserializer, Value};
use tempfile::TempDir;
use xtask_process::{Process, hermetic_command};

use crate::abort::{self, WAIT_TIMEOUT};
use crate::local::Client;
use crate::soak::cluster::Cluster;

pub(super) const ACCESS: &str = include_str!("transcripts/access.txt");
pub(super) const BACKUPS: &str = include_str!("transcripts/backups.txt");
pub(super) const CLUSTER: &str = include_str!("transcripts/cluster.txt");
pub(super) const MEMBERS: &str = include_str!("transcripts/members.txt");
pub(super) const STORE: &str = include_str!("transcripts/store.txt");

type Variables = BTreeMap<String, Value>;

/// The variables and the working directory that the commands of some transcripts share.
pub(super) struct Session {
    variables: Variables,
    folder: TempDir,
}

impl Session {
    /// Creates a session in which the binary `cli` connects to the cluster as `admin`.
    pub(super) fn new(cluster: &Cluster, cli: &Path) -> Result<Session> {
        let mut session = Session {
            variables: Variables::new(),
            folder: TempDir::new_in(&cluster.folder)?,
        };

        let tls_dir = cluster.certificates.of_user("admin");
        session.set("cli", cli.to_string_lossy());
        session.set("RAFT_ENDPOINTS", cluster.local.endpoints().join(","));
        session.set("RAFT_TLS_DIR", tls_dir.to_string_lossy());
        session.set("RAFT_TIMEOUT", "1m");
        Ok(session)
    }

    /// Sets a variable for patterns, and in the environment of commands.
    pub(super) fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.variables.insert(name.to_owned(), value.into());
    }

    pub(super) fn run(&mut self, transcript: &str) -> Result<()> {
        for (line, patterns) in steps(transcript) {
            abort::check()?;
            let output = self.execute(line).with_context(|| format!("`{line}`"))?;
            compare_output(&patterns, &output, &mut self.variables)
                .with_context(|| format!("`{line}` has printed `{}`", output.trim_end()))?;
        }
        Ok(())
    }

    /// Runs a command, and returns its standard output.
    fn execute(&self, line: &str) -> Result<String> {
        let script = line.replace("raft-cli ", r#""$cli" -o json "#);
        let mut shell = hermetic_command("bash");
        shell.args(["-o", "pipefail", "-c", &script]);
        shell.current_dir(&self.folder);
        for (name, value) in &self.variables {
            match value {
                Value::String(text) => shell.env(name, text),
                other => shell.env(name, other.to_string()),
            };
        }

        shell.stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = Process::start(&mut shell)?.finish(WAIT_TIMEOUT)?;
        let stdout = String::from_utf8(output.stdout)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "{}\n{stdout}{stderr}",
            output.status
        );
        Ok(stdout)
    }
}

/// Splits a transcript into commands, each with the text of its patterns.
fn steps(transcript: &str) -> Vec<(&str, String)> {
    let mut steps = Vec::new();
    for line in transcript.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push((command, String::new()));
        } else if !line.is_empty() && !line.starts_with('#') {
            let (_, patterns) = steps.last_mut().expect("a pattern follows a command");
            *patterns += &format!("{line}\n");
        }
    }
    steps
}

fn compare_output(patterns: &str, output: &str, variables: &mut Variables) -> Result<()> {
    let parse = |text| -> serde_json::Result<Value> {
        Deserializer::from_str(text).into_iter::<Value>().collect()
    };
    let patterns = parse(patterns).context("the pattern is not JSON")?;
    compare(&patterns, &parse(output)?, variables)
}

fn compare(pattern: &Value, found: &Value, variables: &mut Variables) -> Result<()> {
    if let Some(name) = pattern.as_str().and_then(|text| text.strip_prefix('$')) {
        ensure!(!found.is_null(), "${name} is null");
        let expected = variables.entry(name.to_owned()).or_insert(found.clone());
        ensure!(
            expected == found,
            "expected {expected} (${name}), found {found}"
        );
        return Ok(());
    }

    match (pattern, found) {
        (Value::Object(patterns), Value::Object(fields)) => {
            for (name, pattern) in patterns {
                let field = fields.get(name).with_context(|| format!("no `{name}`"))?;
                compare(pattern, field, variables).with_context(|| format!("in `{name}`"))?;
            }
        }
        (Value::Array(patterns), Value::Array(values)) if patterns.len() == values.len() => {
            for (pattern, value) in patterns.iter().zip(values) {
                compare(pattern, value, variables)?;
            }
        }
        _ => ensure!(pattern == found, "expected {pattern}, found {found}"),
    }
    Ok(())
}

/// Fails if the help of the binary `cli` lists a command that no transcript runs.
pub(super) fn check_complete(cli: &Path) -> Result<()> {
    let client = Client::new(cli, vec!["unused:1".to_owned()]);
    let mut commands = subcommands(&client, &[])?;
    ensure!(!commands.is_empty(), "`raft-cli --help` lists no commands");

    let transcripts = [ACCESS, BACKUPS, CLUSTER, MEMBERS, STORE].concat();
    for (line, _) in steps(&transcripts) {
        commands.retain(|command| !format!("{line} ").contains(&format!("raft-cli {command} ")));
    }
    ensure!(
        commands.is_empty(),
        "add these commands to xtask/src/long/baseline/upgrade/transcripts: {}",
        commands.join(", ")
    );
    Ok(())
}

/// Lists the commands below `parent` at any depth, such as `lease` and `lease grant`.
fn subcommands(client: &Client, parent: &[&str]) -> Result<Vec<String>> {
    let help = client.run(&[parent, &["--help"]].concat())?.success()?;
    // The commands come between the usage and the options, under one or more headings.
    let rows = help
        .lines()
        .skip_while(|line| !line.starts_with("Usage:"))
        .take_while(|line| !line.to_lowercase().ends_with("options:"))
        .filter_map(|line| line.strip_prefix("  "));

    let mut commands = Vec::new();
    for row in rows {
        // Other rows continue a description, or describe an argument.
        let name = row.split(' ').next().unwrap_or_default();
        if name.starts_with(char::is_lowercase) && name != "help" {
            let command = [parent, &[name]].concat();
            commands.push(command.join(" "));
            commands.extend(subcommands(client, &command)?);
        }
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_may_differ_from_its_pattern_only_by_further_fields() {
        let patterns = r#"{"id": "$id", "keys": ["a"]} "$id""#;
        let matches = |output| compare_output(patterns, output, &mut Variables::new()).is_ok();
        assert!(matches(r#"{"id": 7, "keys": ["a"], "new": 1} 7"#));

        for output in [
            r#"{"id": 7, "keys": ["a"]}"#,
            r#"{"id": 7, "keys": ["a"]} 8"#,
            r#"{"id": 7, "keys": ["b"]} 7"#,
            r#"{"id": 7, "keys": ["a", "b"]} 7"#,
            r#"{"id": 7} 7"#,
            r#"{"id": null, "keys": ["a"]} null"#,
        ] {
            assert!(!matches(output), "{output}");
        }
    }
}
