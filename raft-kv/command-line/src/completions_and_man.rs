//! Generates shell completion scripts and manual pages from a clap command.

use clap::Command;
pub use clap_complete::Shell;

/// Generates the completion script of a binary for `shell`.
#[must_use]
pub fn completions(mut command: Command, shell: Shell) -> String {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name.as_str(), &mut script);
    let script = String::from_utf8_lossy(&script).into_owned();

    match shell {
        // Work around a bug of `clap_complete` (clap issue 6421). For a binary with a hyphen in its
        // name, the script for bash uses two names for one state, and completes nothing after a
        // subcommand.
        Shell::Bash => script.replace(&name.replace('-', "__subcmd__"), &name.replace('-', "__")),
        _ => script,
    }
}

/// Writes the manual pages of a binary to a directory: one for the binary, and one for each of its
/// subcommands.
///
/// # Errors
/// If a file cannot be written.
#[cfg(feature = "man")]
pub fn write_manual(command: Command, folder: &std::path::Path) -> std::io::Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    manual::write_pages(&command, &command, folder)
}

#[cfg(feature = "man")]
mod manual {
    use std::fs;
    use std::io;
    use std::path::Path;

    use clap::Command;
    use clap_mangen::Man;
    use clap_mangen::roff::{Roff, roman};

    /// Writes the pages of a command and of its subcommands.
    pub(super) fn write_pages(
        root_command: &Command,
        command: &Command,
        folder: &Path,
    ) -> io::Result<()> {
        let mut visible_subcommands = command
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        visible_subcommands
            .try_for_each(|subcommand| write_pages(root_command, subcommand, folder))?;

        let name = command.get_display_name().unwrap_or(command.get_name());
        let page = Man::new(command.clone())
            .title(name.to_uppercase())
            // An empty date would be left out, and the source would take its place.
            .date(" ")
            .source(format!(
                "{} {}",
                root_command.get_name(),
                env!("CARGO_PKG_VERSION")
            ))
            .manual("raft-kv");

        let mut text = Vec::new();
        page.render_title(&mut text)?;
        page.render_name_section(&mut text)?;
        page.render_synopsis_section(&mut text)?;
        page.render_description_section(&mut text)?;
        page.render_options_section(&mut text)?;
        if command.has_subcommands() {
            page.render_subcommands_section(&mut text)?;
        }
        if let Some(notes) = command.get_after_help() {
            notes_sections(&notes.to_string()).to_writer(&mut text)?;
        }

        fs::write(folder.join(page.get_filename()), text)
    }

    /// Converts the `after_help` text of a command to sections of a manual page. `Man` would put
    /// the examples into a section EXTRA, and join their lines.
    fn notes_sections(notes: &str) -> Roff {
        let mut roff = Roff::new();
        for block in notes.split("\n\n") {
            let heading = block.lines().next().and_then(|line| line.strip_suffix(':'));
            let lines = block.lines().skip(usize::from(heading.is_some()));

            roff.control("SH", [heading.unwrap_or("Notes").to_uppercase().as_str()]);
            roff.control("nf", []);
            for line in lines {
                roff.text([roman(line)]);
            }
            roff.control("fi", []);
        }
        roff
    }
}
