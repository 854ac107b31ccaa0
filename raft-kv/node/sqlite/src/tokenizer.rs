//! A minimal SQL tokenizer, which distinguishes keywords and placeholders from strings and
//! comments.

/// Splits SQL into words, placeholders, quoted texts and single punctuation characters. A doubled
/// quote begins a new token.
pub(crate) fn tokens(mut sql: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        sql = skip_blanks(sql);
        let mut letters = sql.chars();
        let rest = match letters.next()? {
            '\'' => text_after(letters.as_str(), "'"),
            '"' => text_after(letters.as_str(), "\""),
            '`' => text_after(letters.as_str(), "`"),
            '[' => text_after(letters.as_str(), "]"),
            '$' | ':' | '@' | '#' => after_placeholder(letters.as_str()),
            first if is_word_char(first) || first == '?' => {
                letters.as_str().trim_start_matches(is_word_char)
            }
            _ => letters.as_str(),
        };

        let (token, _) = sql.split_at(sql.len() - rest.len());
        sql = rest;
        Some(token)
    })
}

/// Returns the SQL with each run of comments and whitespace between tokens replaced by one space.
pub(crate) fn without_comments(mut sql: &str) -> String {
    let mut stripped = String::new();
    while let Some(token) = tokens(sql).next() {
        let from_token = skip_blanks(sql);
        if from_token.len() < sql.len() {
            stripped.push(' ');
        }
        stripped.push_str(token);
        (_, sql) = from_token.split_at(token.len());
    }
    stripped
}

/// Returns the SQL from its first keyword on. Like SQLite, it skips empty statements before that.
pub(crate) fn from_first_keyword(mut sql: &str) -> &str {
    while let Some(rest) = skip_blanks(sql).strip_prefix(';') {
        sql = rest;
    }
    skip_blanks(sql)
}

/// The first keyword of a statement, in upper case.
pub(crate) fn first_keyword(sql: &str) -> String {
    tokens(from_first_keyword(sql))
        .next()
        .unwrap_or_default()
        .to_ascii_uppercase()
}

/// Skips white space, byte order marks and comments.
fn skip_blanks(mut sql: &str) -> &str {
    loop {
        sql = sql.trim_start_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r', '\u{feff}']);
        if let Some(comment) = sql.strip_prefix("--") {
            sql = text_after(comment, "\n");
        } else if let Some(comment) = sql.strip_prefix("/*") {
            sql = text_after(comment, "*/");
        } else {
            return sql;
        }
    }
}

/// Returns the SQL after a placeholder's name. As in Tcl, the name may contain `::`, and end with
/// anything in parentheses.
fn after_placeholder(name: &str) -> &str {
    let rest = name.trim_start_matches(|letter| is_word_char(letter) || letter == ':');
    if rest.starts_with('(') {
        text_after(rest, ")")
    } else {
        rest
    }
}

fn text_after<'a>(text: &'a str, end: &str) -> &'a str {
    text.split_once(end).map_or("", |(_, rest)| rest)
}

fn is_word_char(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || !letter.is_ascii() || letter == '_' || letter == '$'
}
