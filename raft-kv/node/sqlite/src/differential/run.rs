//! Applies steps to plain SQLite and to two replicas, and compares them.

use std::mem::take;

use anyhow::{Context, Result, bail, ensure};
use tempfile::tempdir;

use super::plain_sqlite::{self, PlainSqlite};
use super::replica::Replica;
use super::{Event, Step};
use crate::command::{Command, CommandOutput, Rejection, encode, strip_error_message};
use crate::rusqlite_compat::INVALID_UTF8_MESSAGE;

pub(super) struct Run {
    pub(super) plain: PlainSqlite,
    /// The outputs of the leader.
    pub(super) outputs: Vec<CommandOutput>,
    /// Applies each command at once, in a batch of its own, and never restarts.
    leader: Replica,
    /// Applies them later, and goes through the events.
    follower: Replica,
    /// The next batch of the follower.
    pending: Vec<Command>,
}

impl Run {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            plain: PlainSqlite::open()?,
            outputs: Vec::new(),
            leader: Replica::open(tempdir()?)?,
            follower: Replica::open(tempdir()?)?,
            pending: Vec::new(),
        })
    }

    pub(super) fn step(mut self, Step { command, event }: &Step) -> Result<Self> {
        let output = self
            .leader
            .apply(vec![command.clone()])
            .context("the leader stops")?
            .remove(0);
        self.compare_with_plain_sqlite(command, &output)
            .context("plain SQLite has another output")?;
        self.outputs.push(output);
        self.pending.push(command.clone());

        let Some(event) = event else { return Ok(self) };
        self.catch_up()?;
        match event {
            Event::Commit => {}
            Event::Compare => self.compare_content()?,
            Event::Restart => self.follower = self.follower.restart()?,
            Event::Crash => self.follower = self.follower.crash()?,
            Event::Image => {
                self.compare_content()?;
                self.follower = self.leader.send_image()?;
            }
        }
        Ok(self)
    }

    /// Returns the content.
    pub(super) fn finish(mut self) -> Result<Vec<String>> {
        self.catch_up()?;
        self.compare_content()?;

        let content = plain_sqlite::dump(&self.plain.connection)?;
        let exported = self.follower.export().context("the export fails")?;
        compare_lines(&exported, &content).context("the export has other content")?;
        Ok(content)
    }

    fn compare_with_plain_sqlite(
        &mut self,
        command: &Command,
        output: &CommandOutput,
    ) -> Result<()> {
        // Plain SQLite has no such rules. The content will show that nothing has changed.
        match output {
            Err(Rejection::NotAllowed(_) | Rejection::Limit(_)) => return Ok(()),
            Err(Rejection::Sql(reason)) if reason.contains(INVALID_UTF8_MESSAGE) => return Ok(()),
            _ => {}
        }

        // The names of columns quote the SQL, which is rewritten.
        let mut output = output.clone();
        for effect in output.iter_mut().flatten() {
            effect.columns.clear();
        }
        compare_outputs(&output, &self.plain.apply(command))
    }

    fn catch_up(&mut self) -> Result<()> {
        let outputs = self
            .follower
            .apply(take(&mut self.pending))
            .context("the follower stops")?;

        let expected = &self.outputs[self.outputs.len() - outputs.len()..];
        for (output, expected) in outputs.iter().zip(expected) {
            compare_outputs(output, expected).context("the follower has another output")?;
        }
        Ok(())
    }

    fn compare_content(&mut self) -> Result<()> {
        let content = plain_sqlite::dump(&self.plain.connection)?;
        compare_lines(&self.follower.dump()?, &content)
            .context("plain SQLite has other content")?;

        let scan = |replica: &mut Replica| replica.scan().context("a scan fails");
        let are_equal = scan(&mut self.leader)? == scan(&mut self.follower)?;
        ensure!(are_equal, "the scans differ");
        Ok(())
    }
}

/// Like members, this ignores the wording of errors.
pub(super) fn compare_outputs(found: &CommandOutput, expected: &CommandOutput) -> Result<()> {
    ensure!(
        strip_error_message(&encode(found)) == strip_error_message(&encode(expected)),
        "\n   found {found:?}\nexpected {expected:?}"
    );
    Ok(())
}

pub(super) fn compare_lines(found: &[String], expected: &[String]) -> Result<()> {
    for index in 0..found.len().max(expected.len()) {
        let [found, expected] = [found, expected].map(|lines| lines.get(index));
        if found != expected {
            bail!("\n   found {found:?}\nexpected {expected:?}");
        }
    }
    Ok(())
}
