//! Progress bars. They appear on standard error if that is a terminal, and vanish when dropped.

use indicatif::{ProgressBar, ProgressStyle};

/// Creates a progress bar for `total` keys. `action` is its label, such as "writing".
pub(crate) fn bar_for_keys(action: &'static str, total: u64) -> ProgressBar {
    let template = "{msg} {bar:30} {human_pos} of {human_len} keys";
    new_bar(template, action, total)
}

/// Creates a progress bar for `total` bytes.
pub(crate) fn bar_for_bytes(action: &'static str, total: u64) -> ProgressBar {
    new_bar("{msg} {bar:30} {bytes} of {total_bytes}", action, total)
}

fn new_bar(template: &str, action: &'static str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("our templates are valid");
    let bar = ProgressBar::new(total).with_style(style);
    bar.with_message(action)
}
