//! Text, numbers and commands as HTML, for all pages of a node.

/// A command to type, with a button that copies it.
pub fn command(command: &str) -> String {
    let command = text(command);
    format!(
        r#"<code>{command}</code><button class="copy" aria-label="Copy the command">Copy</button>"#
    )
}

/// A value as text in HTML, or in an attribute in double quotes.
pub fn text(value: &str) -> String {
    let mut html = String::with_capacity(value.len());
    for c in value.chars() {
        match c {
            '&' => html.push_str("&amp;"),
            '<' => html.push_str("&lt;"),
            '>' => html.push_str("&gt;"),
            '"' => html.push_str("&quot;"),
            c => html.push(c),
        }
    }
    html
}

/// A number and what it counts, such as `1,200 keys`.
pub fn count(number: u64, one: &str, many: &str) -> String {
    let unit = if number == 1 { one } else { many };
    format!("{} {unit}", with_separators(&number.to_string()))
}

/// A whole number with a comma before each three digits. Other text stays as it is.
pub fn with_separators(number: &str) -> String {
    if !number.chars().all(|c| c.is_ascii_digit()) {
        return number.to_owned();
    }

    let mut text = String::new();
    for (position, digit) in number.chars().enumerate() {
        if position > 0 && (number.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
