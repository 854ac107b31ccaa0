//! Splits a line of the shell into words.
//!
//! Quotes work as in a Unix shell, with one exception: a JSON object or array is one word, and
//! keeps its quotes. So `put j {"a": 1}` stores what the user has typed.

use serde::de::IgnoredAny;

use crate::failure::Failure;

/// The characters between words.
const SPACES: [char; 3] = [' ', '\t', '\n'];

/// Words that mean something in other shells. Here, they would become keys or values.
const OPERATORS: [&str; 5] = ["|", ">", ">>", "<", "&&"];

/// The words of a line, up to a comment.
pub(super) fn split(line: &str) -> Result<Vec<String>, Failure> {
    let mut words = Vec::new();
    for typed in typed_words(line) {
        if typed.starts_with('#') {
            break;
        }
        if OPERATORS.contains(&typed) {
            let failure = Failure::usage(format!("this shell has no operator {typed}"));
            return Err(failure.hint("run the command outside of it, or put a value in quotes"));
        }
        words.push(unquote(typed)?);
    }
    Ok(words)
}

/// The words of a line as they were typed, with their quotes.
pub(super) fn typed_words(line: &str) -> impl Iterator<Item = &str> {
    let mut rest = line;
    std::iter::from_fn(move || {
        let text = rest.trim_start_matches(SPACES);
        let length = json_length(text).unwrap_or_else(|| word_length(text));
        let (word, after) = text.split_at_checked(length)?;
        rest = after;
        (!word.is_empty()).then_some(word)
    })
}

/// What a typed word means.
pub(super) fn unquote(typed: &str) -> Result<String, Failure> {
    if json_length(typed).is_some() {
        return Ok(typed.to_owned());
    }

    // This was meant as JSON, and would silently lose its quotes.
    if json_start(typed).is_some() && typed.replace("\\\"", "").contains(['"', '\'']) {
        let message = format!("the value that starts with {typed} is not valid JSON");
        return Err(Failure::usage(message).hint("correct it, or put all of it in quotes"));
    }

    let words = shell_words::split(typed).map_err(|_| Failure::usage("unclosed quotation mark"))?;
    Ok(words.concat())
}

/// The length of the first word. If a quotation mark is not closed, that is all of the text.
fn word_length(text: &str) -> usize {
    let mut open_quote = None;
    let mut characters = text.char_indices();
    while let Some((position, character)) = characters.next() {
        match (open_quote, character) {
            (None, _) if SPACES.contains(&character) => return position,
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

/// The length of the first word, if it is a JSON object or array.
fn json_length(text: &str) -> Option<usize> {
    let start = json_start(text)?;
    let mut values = serde_json::Deserializer::from_str(text.get(start..)?).into_iter();
    let IgnoredAny = values.next()?.ok()?;

    let length = start + values.byte_offset();
    let after = text.get(length..)?;
    (after.is_empty() || after.starts_with(SPACES)).then_some(length)
}

/// Where the first word has the opening bracket of JSON: at its start, or after `--option=`.
fn json_start(text: &str) -> Option<usize> {
    let word = text.split(SPACES).next()?;
    let start = match word.split_once('=') {
        Some((option, _)) if option.starts_with("--") => option.len() + 1,
        _ => 0,
    };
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
    fn broken_json_is_refused() {
        for value in [r#"{"a":1,}"#, r#"{"a": 1"#, r#"["a"]x"#, "{'a':1}"] {
            let failure = split(&format!("put j {value}")).unwrap_err();
            assert!(failure.message.contains("not valid JSON"), "{value}");
        }
    }

    #[test]
    fn an_operator_is_a_value_only_in_quotes() {
        assert!(split("range a > file").is_err());
        assert_eq!(split("put a '>'").unwrap(), ["put", "a", ">"]);
    }

    #[test]
    fn other_words_are_split_as_in_a_unix_shell() {
        for line in [
            r#"put 'a b' "c \" d" e\ f '' x"y z"'\'"#,
            r#"put j '{"a":1,}' {\"a\":1} {a} [::1]:80"#,
            "put\ta#b  c # it's a comment",
        ] {
            assert_eq!(split(line).unwrap(), shell_words::split(line).unwrap());
        }
        assert!(split("put a 'b c").is_err());
    }
}
