//! The `raft-kv` binary.
//!
//! `serve` runs a node, and `check-config` shows its settings. `log` inspects the log of a stopped
//! node. `restore` creates a new cluster from a backup, and `recover` creates a backup from stopped
//! nodes. `from-etcd` and `to-etcd` move data between a backup and etcd.

mod audit_log;
mod bootstrap_file;
mod disaster_recovery;
mod error_hints;
mod etcd_flag_advice;
#[cfg(feature = "etcd")]
mod etcd_migration;
mod flags;
mod log;
mod nonblocking_output;
mod recovery_report;
mod serve;
mod serve_exit_status;
mod settings;
mod stderr;
mod system;
mod systemd;

use std::io::Write;
use std::process::ExitCode;
use std::thread;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory, FromArgMatches};
use raft_kv_command_line::completions_and_man;

use flags::{Cli, CliCommand, LogCommand};
use settings::Settings;
use system::StopSignals;

// Uses mimalloc, which is faster than glibc's allocator when many clients put keys. Version 3,
// jemalloc and transparent huge pages were no faster, and needed more memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The exit status for invalid options or an invalid configuration.
const EXIT_USAGE: u8 = 2;
/// The exit status if a data directory or a backup cannot be used, for example because it is
/// corrupt, halted, or belongs to another node.
const EXIT_DATA: u8 = 3;
/// The exit status if `recover` has written a backup that is known to lack keys or entries.
const EXIT_LOSS: u8 = 4;
/// The exit status for all other errors, such as a full disk.
const EXIT_OTHER: u8 = 1;

/// An error that ends the process: the exit status, a message, and an optional hint.
#[derive(Debug)]
struct Failure {
    exit_status: u8,
    message: String,
    hint: Option<String>,
}

impl Failure {
    fn new(exit_status: u8, message: impl Into<String>) -> Self {
        Self {
            exit_status,
            message: message.into(),
            hint: None,
        }
    }
}

fn main() -> ExitCode {
    match system::with_large_stack(run) {
        Ok(()) => {
            // Wait for the background threads that write the queued log lines and audit records.
            stderr::QUEUE.flush();
            audit_log::QUEUE.flush();
            ExitCode::SUCCESS
        }
        Err(failure) => {
            // Print each message on one line.
            let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
            let mut lines = format!("error: {}\n", one_line(&failure.message));
            if let Some(hint) = &failure.hint {
                lines += &format!("hint: {}\n", one_line(hint));
            }

            stderr::write_before_exit(&lines);
            audit_log::QUEUE.flush();
            ExitCode::from(failure.exit_status)
        }
    }
}

fn run() -> Result<(), Failure> {
    let arguments: Vec<_> = std::env::args_os().collect();
    let matches = raft_kv_command_line::environment::parse(Cli::command(), &arguments)
        .map_err(|error| usage_failure(&error))?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| usage_failure(&error))?;

    match cli.verb {
        // Ignore the parsed flags and load the settings again, because the configuration file may
        // set more options.
        CliCommand::Serve(_) => {
            serve::serve(Settings::load().inspect_err(|_| warn_about_etcd_variables())?)
        }
        CliCommand::CheckConfig(_) => {
            warn_about_etcd_variables();
            let settings = Settings::load()?;
            serve::check_settings(&settings)?;
            let _ = write!(std::io::stdout(), "{settings}");
            Ok(())
        }
        CliCommand::Log(verb) => {
            // Install signal handlers in process 1 of a container, which the kernel does not end by
            // an unhandled signal.
            if std::process::id() == 1 {
                exit_on_signal(|| "nothing was changed".into())?;
            }
            match verb {
                LogCommand::Dump(flags) => log::dump(&flags),
                LogCommand::Verify(flags) => log::verify(&flags),
            }
        }
        CliCommand::Restore(flags) => disaster_recovery::run_restore(flags),
        CliCommand::Recover(flags) => disaster_recovery::run_recover(&flags),
        #[cfg(feature = "etcd")]
        CliCommand::FromEtcd(flags) => etcd_migration::run_from_etcd(flags),
        #[cfg(feature = "etcd")]
        CliCommand::ToEtcd(flags) => etcd_migration::run_to_etcd(flags),
        CliCommand::Completions { shell } => {
            let script = completions_and_man::completions(Cli::command(), shell);
            let _ = std::io::stdout().write_all(script.as_bytes());
            Ok(())
        }
        #[cfg(feature = "man")]
        CliCommand::Manual { dir } => completions_and_man::write_manual(Cli::command(), &dir)
            .map_err(|error| {
                let dir = dir.display();
                Failure::new(
                    EXIT_OTHER,
                    format!("cannot write the manual to {dir}: {error}"),
                )
            }),
    }
}

/// Warns about etcd's environment variables directly on standard error, when logging is not set up.
fn warn_about_etcd_variables() {
    for warning in etcd_flag_advice::environment_warnings() {
        let _ = writeln!(std::io::stderr(), "warning: {warning}");
    }
}

/// The error message if the parser has stopped at an unknown option, and the command line has
/// options of etcd. It names all of etcd's options, also those that the parser has not reached.
fn etcd_options_error(error: &clap::Error, command: &str) -> Option<String> {
    let replaces_etcd = ["raft-kv", "raft-kv serve", "raft-kv check-config"].contains(&command);
    if error.kind() != ErrorKind::UnknownArgument || !replaces_etcd {
        return None;
    }

    let arguments = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    // The unknown option may come from the configuration file instead of the command line.
    let unknown = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    let arguments: Vec<_> = arguments.chain(unknown).collect();

    let root = Cli::command();
    let serve = root.find_subcommand("serve")?;
    let is_own_option = |name: &str| {
        serve
            .get_arguments()
            .any(|option| option.get_long() == Some(name))
    };
    etcd_flag_advice::rejection_message(&arguments, is_own_option)
}

/// Converts an error of the parser to one line and a hint. If help was requested or no command was
/// given, prints the help and ends the process.
fn usage_failure(error: &clap::Error) -> Failure {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    ) {
        error.exit();
    }

    let command = given_subcommand_path();
    if let Some(message) = etcd_options_error(error, &command) {
        return Failure {
            hint: Some("see `raft-kv serve --help`".into()),
            ..Failure::new(EXIT_USAGE, message)
        };
    }

    let text = error.to_string();
    let mut paragraphs = text.split("\n\n");
    let message = paragraphs
        .next()
        .unwrap_or_default()
        .trim()
        .trim_start_matches("error: ");

    // clap's tips, such as the correct spelling of an option, become the hint.
    let tips = paragraphs.next().into_iter().flat_map(str::lines);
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
fn given_subcommand_path() -> String {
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
    clean_up: impl FnOnce() -> String + Send + 'static,
) -> Result<(), Failure> {
    let signal_failure =
        |error| Failure::new(EXIT_OTHER, format!("cannot watch for signals: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(signal_failure)?;

    let guard = runtime.enter();
    let mut signals = StopSignals::install_handler().map_err(signal_failure)?;
    drop(guard);

    thread::spawn(move || {
        let (_, signal_number) = runtime.block_on(signals.wait_for_signal());

        let result = clean_up();
        // Do not block if standard error is a pipe that is not being read.
        let _ = stderr::start_writer();
        stderr::write_before_exit(&format!("error: interrupted; {result}\n"));
        std::process::exit(128 + signal_number);
    });
    Ok(())
}
