//! Runs the commands of the page. None of them blocks, so the buttons work at any time.

use std::sync::Arc;
use std::thread;

use anyhow::{Context, Result};
use serde_json::Value;

use super::Session;
use crate::demo::feed::Feed;
use crate::demo::page_command::PageCommand;
use crate::demo::writer::{outcome_of, outcome_of_write, report_write};
use crate::demo::{print_event, print_line};
use crate::local::{Client, NodeState};

impl Session {
    /// Runs a command, and reports a failure. `line` is the text of the command.
    pub(super) fn run_page_command(&mut self, line: &str, command: PageCommand) {
        if let Err(error) = self.try_page_command(line, command) {
            report_failure(&self.feed, line, &format!("{error:#}"));
        }
    }

    fn try_page_command(&mut self, line: &str, command: PageCommand) -> Result<()> {
        match command {
            PageCommand::SetState(id, state) => self.set_state(id, state)?,
            PageCommand::Isolate(id) => {
                self.cluster.isolate(id)?;
                print_line(&format!("isolated n{id}"));
            }
            PageCommand::Heal(Some(id)) => {
                self.cluster.network().reconnect(id);
                print_line(&format!("healed n{id}"));
            }
            PageCommand::Heal(None) => self.heal(),
            PageCommand::Transfer(id) => {
                let client = self.client();
                let feed = Arc::clone(&self.feed);
                let line = line.to_owned();
                thread::spawn(move || {
                    let response = run(&client, &["leader", "move", &id.to_string()]);
                    if let Err(error) = response.and_then(|response| outcome_of(&response)) {
                        report_failure(&feed, &line, &error);
                    }
                });
            }
            PageCommand::Write { isolate } => {
                for id in &isolate {
                    self.cluster.node(*id)?;
                }
                let writer = self.writer.as_mut().context("there is no page")?;
                let key = self.feed.picture().begin_write(None, !isolate.is_empty());
                writer.enqueue(key, isolate);
            }
            PageCommand::WriteTo(id) => {
                self.cluster.node(id)?;
                let client = self.cluster.client_of(id).with_timeout(self.client_timeout);
                let feed = Arc::clone(&self.feed);
                let key = feed.picture().begin_write(Some(id), false);
                thread::spawn(move || {
                    let response = run(&client, &["put", &key, "1"]);
                    let outcome = response.and_then(|response| outcome_of_write(&response));
                    report_write(&feed, &key, outcome);
                });
            }
        }
        Ok(())
    }

    /// Brings a process into a state. It may be there already, after a click in another tab.
    fn set_state(&mut self, id: u8, wanted: NodeState) -> Result<()> {
        let node = self.cluster.node(id)?;
        let done = match (node.state(), wanted) {
            (state, _) if state == wanted => return Ok(()),
            (_, NodeState::Down) => node.kill().map(|()| "killed"),
            (_, NodeState::Paused) => node.pause().map(|()| "paused"),
            (NodeState::Paused, NodeState::Running) => node.resume().map(|()| "resumed"),
            (_, NodeState::Running) => self.cluster.start(id).map(|()| "started"),
        }?;

        print_line(&format!("{done} n{id}"));
        Ok(())
    }
}

/// Runs `raft-cli`, and returns the JSON that it has printed.
fn run(client: &Client, arguments: &[&str]) -> Result<Value, String> {
    client.json(arguments).map_err(|error| format!("{error:#}"))
}

fn report_failure(feed: &Feed, line: &str, error: &str) {
    print_event(&format!("error: {line}: {error}"));
    feed.picture().add_failure(line, error);
}
