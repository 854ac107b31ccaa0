//! Splits a line of the shell into words.
//!
//! Quotes work as in a Unix shell, with one exception: a JSON object or array is one word, and
//! keeps its quotes. So `put j {"a": 1}` stores what the user has typed.

use std::ffi::OsString;

use raft_kv_api::unescape;
use serde::de::IgnoredAny;

use crate::failure::Failure;
use crate::system;

/// The characters that separate words.
const WORD_SEPARATORS: [char; 3] = [' ', '\t', '\n'];

/// The operators of Unix shells. They are rejected, because they would silently become keys or
/// values.
const SHELL_OPERATORS: [&str; 8] = ["|", ">", ">>", "<", "&&", "||", "&", ";"];

/// Splits a line into unquoted words, and drops a trailing comment.
pub(super) fn split(line: &str) -> Result<Vec<OsString>, Failure> {
    let mut words = Vec::new();
    for raw_word in raw_words(line) {
        if raw_word.starts_with('#') {
            break;
        }
        if SHELL_OPERATORS.contains(&raw_word) {
            let failure = Failure::usage(format!("this shell has no operator {raw_word}"));
            return Err(failure.hint("run the command outside of it, or put a value in quotes"));
        }
        if ends_with_escape(raw_word) {
            return Err(Failure::usage("a command cannot continue on the next line"));
        }
        words.push(unquote_bytes(raw_word)?);
    }
    Ok(words)
}

/// Whether a line ends within a word, so that the next line may be the rest of a value.
pub(super) fn ends_inside_word(line: &str) -> bool {
    let last = raw_words(split_first_command(line).0)
        .last()
        .unwrap_or_default();
    json_length(last).is_none() && (ends_with_escape(last) || shell_words::split(last).is_err())
}

fn ends_with_escape(raw_word: &str) -> bool {
    let backslashes = raw_word.len() - raw_word.trim_end_matches('\\').len();
    backslashes % 2 == 1
}

/// Splits `text` into its first command and the remaining lines. A quoted word may contain line
/// breaks.
pub(super) fn split_first_command(text: &str) -> (&str, &str) {
    let mut rest = text.trim_start_matches([' ', '\t']);
    while !rest.starts_with(['\n', '#'])
        && let Some(word) = raw_words(rest).next()
    {
        rest = rest.split_at(word.len()).1.trim_start_matches([' ', '\t']);
    }

    let (command, _) = text.split_at(text.len() - rest.len());
    (
        command,
        rest.split_once('\n').map_or("", |(_, after)| after),
    )
}

/// Like [`unquote`], but also reads `$'\xNN'`, which hints use for unprintable bytes.
fn unquote_bytes(raw_word: &str) -> Result<OsString, Failure> {
    let (option, value) = raw_word.split_at(value_start(raw_word));
    let Some(quoted) = value.strip_prefix("$'") else {
        return Ok(unquote(raw_word)?.into());
    };

    match quoted.strip_suffix('\'') {
        Some(text) if !text.replace("\\x", "").contains(['\\', '\'']) => Ok(system::os_string(
            [option.as_bytes(), &unescape(text.as_bytes())].concat(),
        )),
        _ => Err(Failure::usage(
            r"$'…' must be a whole word, with only escapes of the form \xNN",
        )),
    }
}

/// Returns the offset of the value in a word: 0, or the position after `--option=`.
fn value_start(word: &str) -> usize {
    match word.split_once('=') {
        Some((option, _)) if option.starts_with("--") => option.len() + 1,
        _ => 0,
    }
}

/// Iterates over the words of a line as they were typed, with their quotes.
pub(super) fn raw_words(line: &str) -> impl Iterator<Item = &str> {
    let mut rest = line;
    std::iter::from_fn(move || {
        let text = rest.trim_start_matches(WORD_SEPARATORS);
        let length = json_length(text).unwrap_or_else(|| word_length(text));
        let (word, after) = text.split_at_checked(length)?;
        rest = after;
        (!word.is_empty()).then_some(word)
    })
}

/// Removes the quotes and escapes from a word. A JSON object or array stays unchanged.
pub(super) fn unquote(raw_word: &str) -> Result<String, Failure> {
    if json_length(raw_word).is_some() {
        return Ok(raw_word.to_owned());
    }

    // Reject a word that looks like invalid JSON, because it would silently lose its quotes.
    if json_start(raw_word).is_some() && raw_word.replace("\\\"", "").contains(['"', '\'']) {
        let message = "a value starts like JSON, but is not valid JSON";
        return Err(Failure::usage(message).hint("correct it, or put all of it in quotes"));
    }

    let words =
        shell_words::split(raw_word).map_err(|_| Failure::usage("unclosed quotation mark"))?;
    Ok(words.concat())
}

/// Returns the length of the first word of `text`. After an unclosed quotation mark, the word
/// extends to the end.
fn word_length(text: &str) -> usize {
    let mut open_quote = None;
    let mut characters = text.char_indices();
    while let Some((position, character)) = characters.next() {
        match (open_quote, character) {
            (None, _) if WORD_SEPARATORS.contains(&character) => return position,
            (None, '\'' | '"') => open_quote = Some(character),
            (None | Some('"'), '\\') => {
                characters.next();
            }
            (Some(quote), _) if quote == character => open_quote = None,
            _ => {}
        }
    }
    text.len()
}

/// Returns the length of the first word of `text`, if that word is a JSON object or array.
fn json_length(text: &str) -> Option<usize> {
    let start = json_start(text)?;
    let mut values = serde_json::Deserializer::from_str(text.get(start..)?).into_iter();
    let IgnoredAny = values.next()?.ok()?;

    let length = start + values.byte_offset();
    let after = text.get(length..)?;
    (after.is_empty() || after.starts_with(WORD_SEPARATORS)).then_some(length)
}

/// Returns the offset of the opening JSON bracket in the first word: 0, or the position after
/// `--option=`.
fn json_start(text: &str) -> Option<usize> {
    let word = text.split(WORD_SEPARATORS).next()?;
    let start = value_start(word);
    word.get(start..)?.starts_with(['{', '[']).then_some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_one_word_and_keeps_its_quotes() {
        for json in [
            r#"{"a":1}"#,
            r##"{ "it's": ["} #", "\"\\", "ü"] }"##,
            r#"["a", "b"]"#,
        ] {
            let option = format!("--if-value={json}");
            let words = split(&format!("put j {json} {option} # a comment")).unwrap();
            assert_eq!(words, ["put", "j", json, &option]);
        }
    }

    #[test]
    fn invalid_json_word_is_rejected() {
        for value in [r#"{"a":1,}"#, r#"{"a": 1"#, r#"["a"]x"#, "{'a':1}"] {
            let failure = split(&format!("put j {value}")).unwrap_err();
            assert!(failure.message.contains("not valid JSON"), "{value}");
        }
    }

    #[test]
    fn shell_operator_is_rejected_unless_quoted() {
        assert!(split("range a > file").is_err());
        assert_eq!(split("put a '>'").unwrap(), ["put", "a", ">"]);
    }

    #[test]
    fn non_json_words_are_split_as_in_a_unix_shell() {
        for line in [
            r#"put 'a b' "c \" d" e\ f '' x"y z"'\'"#,
            r#"put j '{"a":1,}' {\"a\":1} {a} [::1]:80"#,
            "put\ta#b  c # it's a comment",
        ] {
            let expected = shell_words::split(line).unwrap();
            let expected: Vec<OsString> = expected.into_iter().map(Into::into).collect();
            assert_eq!(split(line).unwrap(), expected);
        }
        assert!(split("put a 'b c").is_err());
    }

    #[test]
    fn pasted_text_is_split_into_commands() {
        assert_eq!(split_first_command("ls # it's\nls a"), ("ls ", "ls a"));
        assert_eq!(
            split_first_command("put 'a\nb' [\n1]\nls"),
            ("put 'a\nb' [\n1]", "ls")
        );
        assert_eq!(split_first_command("\nls"), ("", "ls"));
    }

    #[test]
    fn dollar_quotes_accept_only_hex_escapes() {
        assert_eq!(
            split(r"$'a\x09' --prefix=$'-\x27'").unwrap(),
            ["a\t", "--prefix=-'"]
        );
        for line in [r"put a $'\n'", r"put a $'b'c", r"put a \"] {
            assert!(split(line).is_err(), "{line}");
        }
    }
}
