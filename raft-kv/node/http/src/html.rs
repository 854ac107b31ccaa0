//! Formats text, numbers and commands as HTML, for all pages of the web UI.

/// Renders a shell command as HTML, with a button that copies the command.
pub fn copyable_command(command: &str) -> String {
    let command = escape_html(command);
    format!(
        r#"<code>{command}</code><button class="copy" aria-label="Copy the command">Copy</button>"#
    )
}

/// Escapes a value for use as HTML text, or in an attribute in double quotes.
pub fn escape_html(value: &str) -> String {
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

/// Formats a number with its singular or plural noun, such as `1,200 keys`.
pub fn count_with_noun(number: u64, singular: &str, plural: &str) -> String {
    let unit = if number == 1 { singular } else { plural };
    format!("{} {unit}", with_thousands_separators(&number.to_string()))
}

/// Inserts thousands separators into a whole number. Returns any other text unchanged.
pub fn with_thousands_separators(number: &str) -> String {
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
