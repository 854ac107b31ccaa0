//! The `raft-kv` binary.
//!
//! `serve` runs a node, and `check-config` shows its settings. `log` inspects the log of a stopped
//! node. `restore` creates a new cluster from a backup, and `recover` creates a backup from stopped
//! nodes. `from-etcd` and `to-etcd` move data between a backup and etcd.

mod audit_log;
mod disaster_recovery;
mod etcd_options;
mod flags;
mod hints;
mod lines;
mod log;
#[cfg(feature = "etcd")]
mod move_etcd;
mod recovery_report;
mod serve;
mod settings;
mod stderr;
mod system;
mod systemd;

use std::io::Write;
use std::process::ExitCode;
use std::thread;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory, FromArgMatches};
use raft_kv_command_line::documentation;

use flags::{Cli, LogVerb, Verb};
use settings::Settings;
use system::StopSignals;

// Every put allocates and frees memory. With many clients, mimalloc is faster than the allocator
// of glibc. See docs/decisions.md.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit status for invalid options or an invalid configuration.
const EXIT_USAGE: u8 = 2;
/// The exit status if the data directory is corrupt, in use, not writable, halted, or belongs to
/// another node.
const EXIT_DATA: u8 = 3;
/// The exit status for errors that concern neither the options nor the data directory.
const EXIT_OTHER: u8 = 1;

/// An error that ends the process: the exit status, a message, and an optional hint.
#[derive(Debug)]
struct Failure {
    status: u8,
    message: String,
    hint: Option<String>,
}

impl Failure {
    fn new(status: u8, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            hint: None,
        }
    }
}

fn main() -> ExitCode {
    match system::with_large_stack(run) {
        Ok(()) => {
            // Wait for the background threads that write the queued log lines and audit records.
            stderr::LINES.flush();
            audit_log::LINES.flush();
            ExitCode::SUCCESS
        }
        Err(failure) => {
            // Print each message on one line.
            let line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            let mut lines = format!("error: {}\n", line(&failure.message));
            if let Some(hint) = &failure.hint {
                lines += &format!("hint: {}\n", line(hint));
            }

            stderr::write_last(&lines);
            audit_log::LINES.flush();
            ExitCode::from(failure.status)
        }
    }
}

fn run() -> Result<(), Failure> {
    let words: Vec<_> = std::env::args_os().collect();
    let matches = raft_kv_command_line::environment::parse(Cli::command(), &words)
        .map_err(|error| wrong_usage(&error))?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| wrong_usage(&error))?;

    match cli.verb {
        // The configuration file may set more options.
        Verb::Serve(_) => serve::serve(Settings::gather().inspect_err(|_| warn_about_etcd())?),
        Verb::CheckConfig(_) => {
            warn_about_etcd();
            let settings = Settings::gather()?;
            serve::check(&settings)?;
            let _ = write!(std::io::stdout(), "{settings}");
            Ok(())
        }
        Verb::Log(verb) => {
            // The kernel does not end process 1 of a container by a signal that has no handler.
            if std::process::id() == 1 {
                exit_on_signal(|| "nothing was changed".into())?;
            }
            match verb {
                LogVerb::Dump(flags) => log::dump(&flags),
                LogVerb::Verify(flags) => log::verify(&flags),
            }
        }
        Verb::Restore(flags) => disaster_recovery::run_restore(flags),
        Verb::Recover(flags) => disaster_recovery::run_recover(&flags),
        #[cfg(feature = "etcd")]
        Verb::FromEtcd(flags) => move_etcd::run_from_etcd(flags),
        #[cfg(feature = "etcd")]
        Verb::ToEtcd(flags) => move_etcd::run_to_etcd(flags),
        Verb::Completions { shell } => {
            let script = documentation::completions(Cli::command(), shell);
            let _ = std::io::stdout().write_all(script.as_bytes());
            Ok(())
        }
        #[cfg(feature = "man")]
        Verb::Manual { dir } => {
            documentation::write_manual(Cli::command(), &dir).map_err(|error| {
                let dir = dir.display();
                Failure::new(
                    EXIT_OTHER,
                    format!("cannot write the manual to {dir}: {error}"),
                )
            })
        }
    }
}

/// Warns about etcd's environment variables directly on standard error, when logging is not set up.
fn warn_about_etcd() {
    for warning in etcd_options::warnings() {
        let _ = writeln!(std::io::stderr(), "warning: {warning}");
    }
}

/// The error message if the parser has stopped at an unknown option, and the command line has
/// options of etcd. It names all of etcd's options, also those that the parser has not reached.
fn about_etcd(error: &clap::Error, command: &str) -> Option<String> {
    let replaces_etcd = ["raft-kv", "raft-kv serve", "raft-kv check-config"].contains(&command);
    if error.kind() != ErrorKind::UnknownArgument || !replaces_etcd {
        return None;
    }

    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    // The unknown option may come from the configuration file instead of the command line.
    let unknown = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    let words: Vec<_> = words.chain(unknown).collect();

    let root = Cli::command();
    let serve = root.find_subcommand("serve")?;
    let is_ours = |name: &str| {
        serve
            .get_arguments()
            .any(|option| option.get_long() == Some(name))
    };
    etcd_options::refusal(&words, is_ours)
}

/// Converts an error of the parser to one line and a hint. If help was requested or no command was
/// given, prints the help and ends the process.
fn wrong_usage(error: &clap::Error) -> Failure {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    ) {
        error.exit();
    }

    let command = command_given();
    if let Some(message) = about_etcd(error, &command) {
        return Failure {
            hint: Some("see `raft-kv serve --help`".into()),
            ..Failure::new(EXIT_USAGE, message)
        };
    }

    let text = error.to_string();
    let mut parts = text.split("\n\n");
    let message = parts
        .next()
        .unwrap_or_default()
        .trim()
        .trim_start_matches("error: ");

    // clap's tips, such as the correct spelling of an option, become the hint.
    let tips = parts.next().into_iter().flat_map(str::lines);
    let hint = tips
        .filter_map(|line| line.trim().strip_prefix("tip: "))
        .collect::<Vec<_>>()
        .join("; ");

    Failure {
        hint: (!hint.is_empty()).then_some(hint),
        ..Failure::new(EXIT_USAGE, format!("{message}; see `{command} --help`"))
    }
}

/// The path of subcommands on the command line, such as `raft-kv log dump`, as far as it is valid.
fn command_given() -> String {
    let root = Cli::command();
    let mut path = root.get_name().to_owned();
    let mut command = &root;
    for word in std::env::args_os().skip(1) {
        let Some(next) = command.find_subcommand(&word) else {
            break;
        };
        command = next;
        path = format!("{path} {}", command.get_name());
    }
    path
}

/// Makes SIGINT and SIGTERM end the process with the status 128 + N. `clean_up` runs first, and
/// returns a message about what is left. SIGHUP is not handled, so that `nohup` works.
pub(crate) fn exit_on_signal(
    clean: impl FnOnce() -> String + Send + 'static,
) -> Result<(), Failure> {
    let unwatched = |error| Failure::new(EXIT_OTHER, format!("cannot watch for signals: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(unwatched)?;

    let guard = runtime.enter();
    let mut signals = StopSignals::catch().map_err(unwatched)?;
    drop(guard);

    thread::spawn(move || {
        let (_, number) = runtime.block_on(signals.next());

        let result = clean();
        // Do not block if standard error is a pipe that is not being read.
        let _ = stderr::queue_lines();
        stderr::write_last(&format!("error: interrupted; {result}\n"));
        std::process::exit(128 + number);
    });
    Ok(())
}
