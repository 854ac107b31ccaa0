//! Checks the rules of `docs/style.md` that a program can check: words to avoid, and the width of
//! Markdown prose and comments.
//!
//! It reads Markdown files, comments, and the string literals and identifiers of programs.

use anyhow::{Context, Result, bail, ensure};

/// A word or phrase to avoid, and what to write instead.
type Rule = (String, String);

/// The section of the style guide with the rules for all text.
pub(super) const WORDS: &str = "Words to avoid";
/// The section with the rules for the names of files, types and constants.
pub(super) const NAMES: &str = "Names to avoid";

/// Limit on the width of comments and Markdown prose, in characters. It does not apply to tables,
/// code blocks and links, which cannot always be wrapped.
const COLUMNS: usize = 100;

/// Reads the rules in a section of the style guide.
///
/// # Errors
/// If the guide has no such table.
pub(super) fn rules(style_guide: &str, heading: &str) -> Result<Vec<Rule>> {
    let (_, section) = style_guide
        .split_once(&format!("## {heading}\n"))
        .with_context(|| format!("the style guide has no section {heading:?}"))?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let rows = section.lines().filter(|line| line.starts_with("| "));
    let mut rules = Vec::new();
    // The first two rows are the heading of the table.
    for row in rows.skip(2) {
        let mut cells = row.trim_matches('|').split('|').map(str::trim);
        let (Some(avoid), Some(instead)) = (cells.next(), cells.next()) else {
            bail!("a row of {heading:?} has fewer than two cells: {row}");
        };
        rules.extend(
            avoid
                .split(", ")
                .map(|phrase| (phrase.to_owned(), instead.to_owned())),
        );
    }
    ensure!(!rules.is_empty(), "the table {heading:?} is empty");
    Ok(rules)
}

/// The violations in a Markdown file, one line each.
pub(super) fn markdown_faults(rules: &[Rule], name: &str, text: &str) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut in_code = false;
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
            continue;
        }
        if in_code {
            continue;
        }
        wrong.extend(ruled_out(rules, name, number, &without_code(line)));
        let columns = line.chars().count();
        let can_be_wrapped = !line.starts_with('|') && !line.contains("](") && !line.contains('<');
        if columns > COLUMNS && can_be_wrapped {
            wrong.push(format!(
                "{name}:{number}: {columns} columns; wrap prose at {COLUMNS}"
            ));
        }
    }
    wrong
}

/// Removes the text between backticks, which is code.
fn without_code(line: &str) -> String {
    line.split('`').step_by(2).collect::<Vec<_>>().join("`")
}

/// The violations in a Rust file, one line each. Comments are always checked, and string literals
/// if `is_program`. Strings in unit tests at the end are not checked.
pub(super) fn rust_faults(rules: &[Rule], name: &str, text: &str, is_program: bool) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut in_string = false;
    let mut in_program = is_program;
    for (number, line) in (1..).zip(text.lines()) {
        in_program &= !line.starts_with("#[cfg(test)]");
        if !in_string && line.trim_start().starts_with("//") {
            wrong.extend(ruled_out(rules, name, number, &without_code(line)));
            let columns = line.chars().count();
            let can_be_wrapped = !line.contains("! |") && !line.contains("://");
            if columns > COLUMNS && can_be_wrapped {
                wrong.push(format!(
                    "{name}:{number}: {columns} columns; wrap comments at {COLUMNS}"
                ));
            }
            continue;
        }
        let (_, printed) = code_and_strings(line, &mut in_string);
        if in_program {
            wrong.extend(ruled_out(rules, name, number, &printed));
        }
    }
    wrong
}

/// The violations in the names of a program, one line each. `words` apply to all identifiers, and
/// `names` to the file and to the types and constants that it declares.
pub(super) fn name_faults(words: &[Rule], names: &[Rule], name: &str, text: &str) -> Vec<String> {
    let file = name.rsplit('/').next().unwrap_or_default();
    let mut wrong = ruled_out(names, name, 1, &words_of(file));
    let mut in_string = false;
    let lines = (1..).zip(text.lines());
    for (number, line) in lines.take_while(|(_, line)| !line.ends_with("mod tests {")) {
        let (code, _) = code_and_strings(line, &mut in_string);
        let mut before = "";
        for identifier in super::circles::names(&code) {
            let phrase = words_of(identifier);
            wrong.extend(ruled_out(words, name, number, &phrase));
            if ["struct", "enum", "type", "trait", "const", "static"].contains(&before) {
                wrong.extend(ruled_out(names, name, number, &phrase));
            }
            before = identifier;
        }
    }
    wrong
}

/// Puts spaces between the words of `snake_case` and `CamelCase`.
fn words_of(identifier: &str) -> String {
    let mut words = String::new();
    for character in identifier.replace('_', " ").chars() {
        if character.is_uppercase() && words.ends_with(char::is_lowercase) {
            words.push(' ');
        }
        words.push(character);
    }
    words
}

/// Splits a line into its code, without a comment, and its string literals. `in_string` says
/// whether a literal continues on the next line.
fn code_and_strings(line: &str, in_string: &mut bool) -> (String, String) {
    let mut code = String::new();
    let mut found = String::new();
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' if *in_string => {
                characters.next();
                found.push(' ');
            }
            // The character literal '"' does not start a string.
            '\'' if !*in_string && characters.peek() == Some(&'"') => {
                characters.next();
            }
            '"' => {
                *in_string = !*in_string;
                found.push('\n');
            }
            '/' if !*in_string && characters.peek() == Some(&'/') => break,
            _ if *in_string => found.push(character),
            _ => code.push(character),
        }
    }
    (code, found)
}

fn ruled_out(rules: &[Rule], name: &str, number: usize, text: &str) -> Vec<String> {
    let lower = text.to_lowercase();
    rules
        .iter()
        .filter(|(phrase, _)| super::tidy::has_word(&lower, phrase))
        .map(|(phrase, instead)| format!("{name}:{number}: avoid \"{phrase}\"; write: {instead}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUIDE: &str = "## Words to avoid\n\n| avoid | write |\n| --- | --- |\n| the lead, anew | it |\n\n## Next\n| a | b |\n";

    #[test]
    fn the_rules_are_the_rows_of_one_table() {
        let rule = |phrase: &str| (phrase.to_owned(), "it".to_owned());
        assert_eq!(
            rules(GUIDE, WORDS).unwrap(),
            [rule("the lead"), rule("anew")]
        );
        assert!(rules("## Other\n", WORDS).is_err());
    }

    #[test]
    fn prose_is_checked_but_not_code() {
        let text = "Read it Anew, `the lead` is fine.\n```sh\necho anew\n```\nThe leader leads.\n";
        assert_eq!(
            markdown_faults(&rules(GUIDE, WORDS).unwrap(), "a.md", text),
            ["a.md:1: avoid \"anew\"; write: it"]
        );
    }

    #[test]
    fn prose_must_be_wrapped_but_not_tables() {
        let long = "word ".repeat(30);
        assert_eq!(
            markdown_faults(&[], "a.md", &format!("| {long} |\n{long}\n")),
            ["a.md:2: 150 columns; wrap prose at 100"]
        );
    }

    #[test]
    fn comments_and_printed_text_are_checked() {
        let text = "/// `anew`\nlet anew = '\"'; // anew\nfail(\"starts \\\n    anew\");\n#[cfg(test)]\n\"anew\"\n// Anew";
        let rules = rules(GUIDE, WORDS).unwrap();
        let comment = "a.rs:7: avoid \"anew\"; write: it";
        assert_eq!(
            rust_faults(&rules, "a.rs", text, true),
            ["a.rs:4: avoid \"anew\"; write: it", comment]
        );
        assert_eq!(rust_faults(&rules, "a.rs", text, false), [comment]);
    }

    #[test]
    fn identifiers_are_checked_word_by_word() {
        let words = rules(GUIDE, WORDS).unwrap();
        let names = [("room".into(), "it".into())];
        let text =
            "let room = take_the_lead();\nconst ROOM_MAX;\nenum BigRoom;\ntype Broom; // anew";
        let faults = name_faults(&words, &names, "src/my_room.rs", text);
        let expected = [(1, "room"), (1, "the lead"), (2, "room"), (3, "room")];
        let line = |(number, word)| format!("src/my_room.rs:{number}: avoid \"{word}\"; write: it");
        assert_eq!(faults, expected.map(line));
    }

    #[test]
    fn comments_must_be_wrapped_but_not_code() {
        let long = "word ".repeat(30);
        assert_eq!(
            rust_faults(&[], "a.rs", &format!("f(\"{long}\");\n// {long}\n"), true),
            ["a.rs:2: 153 columns; wrap comments at 100"]
        );
    }
}
