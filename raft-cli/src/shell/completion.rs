//! Tab completion in the interactive shell, for commands, their options, and keys.
//!
//! Keys are completed like the paths of files, up to the next slash.

use std::time::Duration;

use bytes::Bytes;
use clap::{Arg, Command, CommandFactory};
use raft_kv_api::escape;
use raft_kv_client::api::KeyRange;
use raft_kv_client::{Client, ReadError};
use rustyline::Helper;
use rustyline::completion::Completer;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::word_splitting::{raw_words, unquote};
use crate::command_line::ShellLine;

/// How long a completion may wait for the cluster to list keys.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The page size of a key lookup, and the number of completions after which the lookup stops.
const COMPLETIONS_MAX: usize = 100;
/// The value names, as in `--help`, of the arguments that take a key.
const KEY_ARGUMENT_NAMES: [&str; 3] = ["KEY", "PREFIX", "END"];

/// Completes the word before the cursor.
pub(crate) struct TabCompleter {
    pub(super) runtime: Handle,
    pub(super) client: Client,
}

impl Completer for TabCompleter {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _context: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let find_keys = |prefix: &str| {
            let client = self.client.until(Instant::now() + LOOKUP_TIMEOUT);
            // Ignore a failed lookup, because a message would garble the prompt. The command will
            // report the error when it runs.
            let found = self.runtime.block_on(key_completions(&client, prefix));
            found.unwrap_or_default()
        };
        let line = line.get(..position).unwrap_or_default();
        Ok(complete(line, find_keys))
    }
}

impl Hinter for TabCompleter {
    type Hint = String;
}

impl Highlighter for TabCompleter {}

impl Validator for TabCompleter {}

impl Helper for TabCompleter {}

/// Completes the last word of a line. Returns where the word starts, and the candidates.
fn complete(line: &str, find_keys: impl Fn(&str) -> Vec<String>) -> (usize, Vec<String>) {
    let mut previous_words: Vec<&str> = raw_words(line).collect();
    // After a space, a new word starts.
    let word = previous_words
        .pop_if(|last| line.ends_with(*last))
        .unwrap_or_default();
    let start = line.len() - word.len();

    let mut shell = ShellLine::command();
    // Build the clap command, which adds `help` and determines which options take a value.
    shell.build();
    let (command, arguments) = find_command(&shell, &previous_words);

    let mut completions: Vec<String> = if word.starts_with('-') {
        let options = command.get_arguments().filter_map(Arg::get_long);
        options.map(|long| format!("--{long}")).collect()
    } else if next_argument(command, arguments).is_some_and(is_key_argument) {
        let keys = unquote_unfinished(word)
            .map(|prefix| find_keys(&prefix))
            .unwrap_or_default();
        return (
            start,
            keys.iter()
                .map(|key| escape_with_backslashes(key))
                .collect(),
        );
    } else if arguments.is_empty() {
        let commands = command.get_subcommands();
        let names = commands.flat_map(Command::get_name_and_visible_aliases);
        names.map(str::to_owned).collect()
    } else {
        Vec::new()
    };

    // `exit` is handled by the shell, so the parser does not list it.
    if previous_words.is_empty() {
        completions.push("exit".to_owned());
    }
    completions.retain(|candidate| candidate.starts_with(word));
    (start, completions)
}

/// Returns the subcommand that the first words name, such as `lease grant`, and the remaining
/// words.
fn find_command<'a>(shell: &'a Command, words: &'a [&'a str]) -> (&'a Command, &'a [&'a str]) {
    if let Some((name, rest)) = words.split_first()
        && let Some(command) = shell.find_subcommand(name)
    {
        return find_command(command, rest);
    }
    (shell, words)
}

/// Returns the argument of `command` that the next word after `words` would fill.
fn next_argument<'a>(command: &'a Command, words: &[&str]) -> Option<&'a Arg> {
    let mut positionals = command.get_positionals();
    let mut option_without_value = None;
    for word in words {
        if option_without_value.take().is_some() {
            continue;
        }

        if let Some(name) = word.strip_prefix("--") {
            let mut options = command.get_opts();
            option_without_value = options.find(|option| option.get_long() == Some(name));
        } else if !word.starts_with('-') {
            positionals.next();
        }
    }
    option_without_value.or_else(|| positionals.next())
}

fn is_key_argument(argument: &Arg) -> bool {
    let names = argument.get_value_names().unwrap_or_default();
    names
        .iter()
        .any(|name| KEY_ARGUMENT_NAMES.contains(&name.as_str()))
}

/// Unquotes a word whose closing quotation mark may still be missing.
fn unquote_unfinished(word: &str) -> Option<String> {
    let mut ends = ["", "'", "\""].into_iter();
    ends.find_map(|end| unquote(&format!("{word}{end}")).ok())
}

/// Escapes the special characters of a key with backslashes. Unlike quotes, backslashes let the
/// user continue the word.
fn escape_with_backslashes(key: &str) -> String {
    let mut word = String::new();
    for character in key.chars() {
        if " '\"\\#{[".contains(character) {
            word.push('\\');
        }
        word.push(character);
    }
    word
}

/// Lists the keys that start with `prefix`, each cut after the next slash.
async fn key_completions(client: &Client, prefix: &str) -> Result<Vec<String>, ReadError> {
    let mut rest = KeyRange::Prefix(Bytes::copy_from_slice(prefix.as_bytes()));
    let mut completions = Vec::new();

    while completions.len() < COMPLETIONS_MAX {
        let request = client.range(rest.clone()).keys_only();
        let (page, _) = request.limit(COMPLETIONS_MAX as u64).first_page().await?;
        let keys = page.kvs.iter();
        completions.extend(keys.filter_map(|kv| completion_for_key(&kv.key, prefix)));
        completions.dedup();

        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            return Ok(completions);
        };
        rest = rest.after(&last.key, false);
        // Skip the other keys of this folder, which may be millions. `0` is the byte after `/`.
        if let Some([name @ .., b'/']) = folder_of_key(&last.key, prefix)
            && let KeyRange::Range(from, _) = &mut rest
        {
            *from = [name, b"0"].concat().into();
        }
    }

    // The list is incomplete. Adding the prefix keeps the editor from inserting the common start of
    // only the listed keys.
    completions.push(prefix.to_owned());
    Ok(completions)
}

/// Returns the completion for `key`: the key up to the next slash. Returns `None` if that text
/// cannot be typed, or would control the terminal.
fn completion_for_key(key: &[u8], prefix: &str) -> Option<String> {
    let start = folder_of_key(key, prefix).unwrap_or(key);
    let text = str::from_utf8(start).ok()?;
    (escape(start) == text).then(|| text.to_owned())
}

/// Returns `key` up to and including the first slash after `prefix`.
fn folder_of_key<'a>(key: &'a [u8], prefix: &str) -> Option<&'a [u8]> {
    let rest = key.get(prefix.len()..)?;
    let slash = rest.iter().position(|&byte| byte == b'/')?;
    key.get(..=prefix.len() + slash)
}

#[cfg(test)]
mod tests {
    use raft_kv::fake::FakeCluster;
    use raft_kv_client::Options;

    use super::*;

    /// Completes `line` against a fake store, whose only key for any prefix is that prefix and `!`.
    fn completions_of(line: &str) -> Vec<String> {
        complete(line, |prefix| vec![format!("{prefix}!")]).1
    }

    #[test]
    fn commands_and_options_are_completed() {
        assert_eq!(completions_of("pu"), ["put"]);
        assert_eq!(completions_of("se"), ["set"]);
        assert_eq!(completions_of("help ra"), ["range"]);
        assert_eq!(completions_of("lease gr"), ["grant"]);
        assert_eq!(
            completions_of("put key value --if-"),
            ["--if-absent", "--if-rev", "--if-value", "--if-lock"]
        );
        assert!(completions_of("").contains(&"exit".to_owned()));
    }

    #[test]
    fn keys_are_completed_only_where_a_key_belongs() {
        for line in ["get a", "get --rev 5 -n a", "rm --prefix a", "range 0 a"] {
            assert_eq!(completions_of(line), ["a!"], "{line}");
        }
        assert_eq!(completions_of("ls "), ["!"]);
        for line in ["put k a", "get --rev ", "lease grant ", "nonsense "] {
            assert!(completions_of(line).is_empty(), "{line}");
        }
    }

    #[test]
    fn completed_key_with_a_space_stays_one_word() {
        for line in [r"get my\ k", "get 'my k", "get \"my k"] {
            let completed = complete(line, |prefix| vec![format!("{prefix}ey")]);
            assert_eq!(completed, (4, vec![r"my\ key".to_owned()]), "{line}");
        }
    }

    #[tokio::test]
    async fn completion_lists_the_keys_that_follow_a_large_folder() {
        let cluster = FakeCluster::start(1).await;
        let mut options = Options::default();
        options.timeout = Duration::from_secs(30);
        let client = Client::connect(cluster.endpoints(), options).unwrap();
        let many = (0..=COMPLETIONS_MAX).map(|number| format!("a/many/{number}"));
        for key in many.chain(["a/many0", "a/\x1b[2J", "b"].map(String::from)) {
            client.put(key, "").await.unwrap();
        }

        let completions_for = async |prefix| key_completions(&client, prefix).await.unwrap();
        assert_eq!(completions_for("").await, ["a/", "b"]);
        assert_eq!(completions_for("a/").await, ["a/many/", "a/many0"]);
        assert_eq!(completions_for("a/many/").await.last().unwrap(), "a/many/");
    }
}
