//! The command-line client of raft-kv.
//!
//! Each module uses only modules below it:
//!
//! - `main` parses the command line, connects, runs the command and reports its failure.
//! - `shell` reads commands from a prompt or a pipe.
//! - `command_line` is the parser, with the layout of the help and hints for common mistakes.
//! - `commands` has one file for each command.
//! - `confirm` asks the user a question at a terminal.
//! - `import_source` opens the input of `import`.
//! - `export_format` reads and writes export files; `import_directory` reads one file per key.
//! - `context` is the state that all commands share: client, deadline, output and Ctrl-C.
//! - `endpoints` reads the addresses of the members from a client's directory.
//! - `paging_and_batching` splits long reads into pages, and large transactions into nested ones.
//! - `spool` keeps a list that may not fit into memory.
//! - `arg_parsers` parses arguments that several commands have.
//! - `failure` has the exit statuses and error messages.
//! - `value_diff` prints the difference between two values.
//! - `output` is standard output, as text or as JSON.
//! - `cluster_options` adds the connection options to the commands that hints suggest.
//! - `system` has the code that depends on the operating system.
//! - `progress` draws progress bars.

mod arg_parsers;
mod cluster_options;
mod command_line;
mod commands;
mod confirm;
mod context;
mod endpoints;
mod export_format;
mod failure;
mod foreign_exports;
mod ignored_keys;
mod import_directory;
mod import_source;
mod input_files;
mod json_errors;
mod output;
mod paging_and_batching;
mod progress;
mod shell;
mod spool;
mod system;
mod tunnel;
mod value_diff;

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use clap::CommandFactory;
use raft_kv_client::{Client, Options};
use raft_kv_command_line::completions_and_man;
use tokio::runtime::{self, Runtime};

use crate::command_line::{Cli, Command, parse, usage_failure};
use crate::commands::snapshot::SnapshotCommand;
use crate::commands::{ShellCommand, certs, elect, init, lock};
use crate::context::{Context, GlobalOptions, connect};
use crate::failure::{Exit, Failure};
use crate::output::{Format, Output};

fn main() -> ExitCode {
    system::with_large_stack(parse_and_execute)
}

fn parse_and_execute() -> ExitCode {
    // `raft-cli lock` runs this binary again for its helper processes.
    if let Some(code) = lock::run_helper(std::env::args_os()) {
        return code;
    }

    let words: Vec<OsString> = std::env::args_os().collect();
    let cli = match parse(&words) {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error),
    };

    // At its prompt, the shell handles Ctrl-C and goes on.
    let is_shell = matches!(cli.command, Command::Shell);
    let status = execute(cli);
    if !is_shell {
        system::end_if_interrupted(status);
    }
    ExitCode::from(status)
}

/// Connects, runs the command and reports its failure. Returns the exit status.
fn execute(
    Cli {
        mut global,
        command,
    }: Cli,
) -> u8 {
    let mut output = Output::new(global.output);

    // Commands that need no cluster run without a tokio runtime or a client.
    let command = match command {
        Command::Completions { shell } => {
            let script = completions_and_man::completions(Cli::command(), shell);
            let printed = output
                .write_raw(script.as_bytes())
                .and_then(|()| output.flush());
            return report_result(printed.map(|()| 0).map_err(Failure::from), &mut output);
        }
        #[cfg(feature = "man")]
        Command::Manual { dir } => {
            let written =
                completions_and_man::write_manual(Cli::command(), &dir).map_err(|error| {
                    let dir = dir.display();
                    Failure::new(
                        Exit::Other,
                        format!("cannot write the manual to {dir}: {error}"),
                    )
                });
            return report_result(written.map(|()| 0), &mut output);
        }
        Command::Certs(command) => {
            return report_result(certs::certs(command, &mut output).map(|()| 0), &mut output);
        }
        Command::Init(args) => {
            return report_result(init::init(&args, &mut output).map(|()| 0), &mut output);
        }
        command => command,
    };

    // Use two threads, so that one keeps the connections alive while the other waits for input.
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::new(Exit::Other, format!("cannot start: {error}"));
            return report_result(Err(failure), &mut output);
        }
    };

    // Enter the runtime, because creating the client spawns tasks.
    let guard = runtime.enter();
    let client = match client_for(&command, &mut global) {
        Ok(client) => client,
        Err(failure) => return report_result(Err(failure), &mut output),
    };
    let mut context = Context::new(global, client, output);
    if handles_interrupts(&command)
        && let Err(error) = context.interrupt.handle_signals()
    {
        let failure = Failure::new(Exit::Other, format!("cannot handle signals: {error}"));
        return report_result(Err(failure), &mut context.output);
    }
    drop(guard);

    let result = run_command(&runtime, &mut context, command);
    runtime.block_on(context.close_session());
    let status = report_result(result, &mut context.output);
    // Shut down without waiting for blocked tasks, as dropping the runtime would.
    runtime.shutdown_background();
    status
}

fn client_for(command: &Command, global: &mut GlobalOptions) -> Result<Client, Failure> {
    // `snapshot verify` sends no request, so a wrong certificate or token must not stop it.
    if let Command::Shared(ShellCommand::Snapshot(SnapshotCommand::Verify { .. })) = command {
        let endpoints = endpoints::DEFAULT.split(',');
        return Ok(Client::connect(endpoints, Options::default())?);
    }

    global.find_cluster()?;
    global.normalize_endpoints()?;
    connect(global)
}

/// Runs a command. Returns the exit status.
fn run_command(runtime: &Runtime, context: &mut Context, command: Command) -> Result<u8, Failure> {
    match command {
        Command::Lock(args) => runtime.block_on(lock::lock(context, args)),
        Command::Shared(ShellCommand::Elect(args)) if !args.observe => {
            runtime.block_on(elect::elect(context, args))
        }
        Command::Shared(command) => {
            runtime.block_on(command.run(context))?;

            Ok(0)
        }
        Command::Shell => shell::run(runtime, context),
        // `execute` has already run the commands that need no client.
        Command::Certs(_) | Command::Init(_) | Command::Completions { .. } => Ok(0),
        #[cfg(feature = "man")]
        Command::Manual { .. } => Ok(0),
    }
}

/// Whether [`context`] handles signals for this command. Otherwise the kernel ends the process.
fn handles_interrupts(command: &Command) -> bool {
    match command {
        Command::Shell | Command::Shared(ShellCommand::Bench(_) | ShellCommand::Snapshot(_)) => {
            true
        }
        // `import` and `revert` report their progress when they are interrupted.
        Command::Shared(ShellCommand::Import(_) | ShellCommand::Revert(_)) => true,
        // `lock` and `elect` install their own signal handlers.
        Command::Lock(args) if !args.release => false,
        Command::Shared(ShellCommand::Elect(args)) if !args.observe => false,
        // Handle signals as process 1 of a container, which the kernel does not end without a
        // handler.
        _ => std::process::id() == 1,
    }
}

/// Prints the parser's message: an error, or the text of --help and --version.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    // If the message cannot be written, there is no other place to report that.
    let _ = error.print();
    if !error.use_stderr() {
        return ExitCode::SUCCESS;
    }

    // The command line could not be parsed, so search its words for `-o json`.
    if wants_json(std::env::args_os().skip(1)) {
        let mut output = Output::new(Format::Json);
        let printed = output
            .write_json(&usage_failure(error).json())
            .and_then(|()| output.flush());
        if printed.is_err_and(|error| error.kind() != io::ErrorKind::BrokenPipe) {
            return ExitCode::from(Exit::Other as u8);
        }
    }
    ExitCode::from(Exit::Usage as u8)
}

/// Whether a command line that cannot be parsed asks for JSON.
fn wants_json(arguments: impl Iterator<Item = OsString>) -> bool {
    const OPTIONS: [&str; 4] = ["-o", "--output", "-w", "--write-out"];

    let mut is_format = false;
    // After `--`, everything is a value.
    for argument in arguments.take_while(|argument| argument != "--") {
        let Some(argument) = argument.to_str() else {
            is_format = false;
            continue;
        };
        let attached = OPTIONS
            .iter()
            .find_map(|option| argument.strip_prefix(option));
        if is_format && argument == "json" || matches!(attached, Some("json" | "=json")) {
            return true;
        }
        is_format = OPTIONS.contains(&argument);
    }
    false
}

/// Prints the failure, if `result` is one. Returns the exit status of the process.
fn report_result(result: Result<u8, Failure>, output: &mut Output) -> u8 {
    let failure = match result {
        Ok(status) => return status,
        Err(failure) => failure,
    };
    if failure.is_broken_pipe() {
        return Exit::Done as u8;
    }

    match failure.print(output) {
        Ok(()) => failure.exit as u8,
        // Standard output is closed, so only the exit status can still report the failure.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => failure.exit as u8,
        Err(error) => {
            // Do not print the same message twice.
            let message = Failure::from(error).message;
            if message != failure.message {
                let _ = writeln!(io::stderr(), "error: {message}");
            }
            Exit::Other as u8
        }
    }
}
