//! `raft-kv serve`: runs a node.

use std::io::{self, IsTerminal, Read};
use std::sync::Arc;

use clap::ArgMatches;
use raft_kv::{Exit, NodeStartError, Server, StartError};
use raft_kv_api::access::AUDIT_TARGET;
use tokio::sync::oneshot;
use tracing::level_filters::LevelFilter;
use tracing::{Level, info, warn};
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

use crate::flags::{LogFormat, replace_fields_with_flags};
use crate::settings::Settings;
use crate::system::{self, ReloadSignal, StopSignals};
use crate::systemd::Supervisor;
use crate::{
    EXIT_OTHER, EXIT_USAGE, Failure, audit_log, bootstrap_file, error_hints, etcd_flag_advice,
    serve_exit_status, stderr,
};

/// Runs a node until it is told to stop.
pub(crate) fn serve(settings: Settings) -> Result<(), Failure> {
    init_logging(&settings)?;
    for warning in etcd_flag_advice::environment_warnings() {
        warn!("{warning}");
    }

    system::tune_process_for_node();

    // Connections and the node loop share one thread. They wait for each other most of the time,
    // and waking another thread would take longer than its work. The log and snapshots have their
    // own threads.
    let runtime = build_runtime()?;
    let result = runtime.block_on(run_node(settings));

    // The process ends now. Dropping the runtime would drop a node that was stopped at once, and
    // its log would wait for a thread that may hang in a broken disk.
    std::mem::forget(runtime);
    result
}

/// Runs those startup checks of [`serve`] that need neither the port nor the data directory.
pub(crate) fn check_settings(settings: &Settings) -> Result<(), Failure> {
    let checked = build_runtime()?.block_on(settings.server_config.node.check());
    checked.map_err(|error| start_failure(&NodeStartError::Config(error).into(), &settings.matches))
}

fn build_runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(EXIT_OTHER, format!("cannot start threads: {error}")))
}

async fn run_node(settings: Settings) -> Result<(), Failure> {
    // Handle signals before anything that takes long, so that none is lost.
    let signal_failure =
        |error| Failure::new(EXIT_OTHER, format!("cannot receive signals: {error}"));
    let mut stop_signals = StopSignals::install_handler().map_err(signal_failure)?;
    // Without certificates, SIGHUP keeps its default effect, so that closing the terminal ends the
    // node. A service has no terminal, and must survive `systemctl reload`.
    let reloads_on_sighup = settings.server_config.node.tls_dir.is_some()
        || std::env::var_os("NOTIFY_SOCKET").is_some();
    let mut reload_signal = if reloads_on_sighup {
        Some(ReloadSignal::install_handler().map_err(signal_failure)?)
    } else {
        None
    };
    let stdin_ended = wait_for_stdin_close(settings.exit_with_stdin);
    tokio::pin!(stdin_ended);

    let data_dir = settings.server_config.node.data_dir.clone();
    let survey_timeout = settings.server_config.node.effective_survey_timeout();
    let server = Server::start(settings.server_config)
        .await
        .map_err(|error| start_failure(&error, &settings.matches))?;
    audit_log::SERVER.get_or_init(|| server.clone());
    if let Some(file) = settings.bootstrap_file {
        bootstrap_file::delete_after_bootstrap(file, data_dir.clone())?;
    }
    if settings.print_entries {
        crate::log::print_entries(&server).await?;
    }

    let supervisor = Arc::new(Supervisor::from_environment());
    let task_supervisor = supervisor.clone();
    let node = server.clone();
    let supervisor_task = tokio::spawn(async move {
        task_supervisor
            .report_node_state(&node, survey_timeout)
            .await;
    });

    let mut is_stopping = false;
    let mut was_signalled = false;
    let exit = loop {
        let signal = tokio::select! {
            exit = server.ended() => break exit,
            (name, _) = stop_signals.wait_for_signal() => Some(name),
            () = &mut stdin_ended, if !is_stopping => None,
            () = wait_for_reload_signal(&mut reload_signal) => {
                // Reload in a task, because the disk may hang, and the node must still react to
                // signals. The node logs a failure itself.
                let server = server.clone();
                tokio::spawn(async move { server.reload_certificates().await });
                continue;
            }
        };

        match signal {
            Some(name) if was_signalled => {
                return Err(Failure::new(
                    EXIT_OTHER,
                    format!(
                        "{name} again: stopped at once, without closing the log; acknowledged writes are on disk"
                    ),
                ));
            }
            Some(name) => info!("{name}: stopping; repeat the signal to stop at once"),
            None => info!("standard input was closed: stopping"),
        }

        if !is_stopping {
            supervisor_task.abort();
            supervisor.notify("STOPPING=1");
        }
        is_stopping = true;
        was_signalled |= signal.is_some();
        server.stop();
    };

    match exit {
        Exit::Stopped => {
            info!("stopped");
            Ok(())
        }
        exit => Err(Failure {
            hint: error_hints::for_node_exit(&exit, &data_dir),
            ..Failure::new(serve_exit_status::for_node_exit(&exit), exit.to_string())
        }),
    }
}

/// Waits for the reload signal, or forever if `signal` is None.
async fn wait_for_reload_signal(signal: &mut Option<ReloadSignal>) {
    match signal {
        Some(signal) => signal.wait_for_signal().await,
        None => std::future::pending().await,
    }
}

fn start_failure(error: &StartError, matches: &ArgMatches) -> Failure {
    let message = replace_fields_with_flags(&error.to_string(), Some(matches));
    Failure {
        hint: error_hints::for_start_error(error),
        ..Failure::new(serve_exit_status::for_start_error(error), message)
    }
}

/// Waits until standard input is closed, or forever if `is_enabled` is false.
async fn wait_for_stdin_close(is_enabled: bool) {
    if !is_enabled {
        return std::future::pending().await;
    }

    // Use a thread, because a blocking read cannot be cancelled.
    let (sender, ended) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let mut buffer = [0; 1024];
        while matches!(io::stdin().read(&mut buffer), Ok(1..)) {}
        drop(sender);
    });
    let _ = ended.await;
}

/// Extends a RUST_LOG level for `raft_kv` to the `raft_node` crates. Targets are prefixes, so it
/// covers the crates of the store already. An explicit level for `raft_node` comes later, and takes
/// precedence.
fn extend_level_to_node_crates(levels: &str) -> String {
    let mut directives = Vec::new();
    for directive in levels.split(',') {
        if let Some(level) = directive.strip_prefix("raft_kv")
            && (level.is_empty() || level.starts_with('='))
        {
            directives.push(format!("raft_node{level}"));
        }
    }

    directives.push(levels.to_owned());
    directives.join(",")
}

/// Applies the levels of RUST_LOG on top of the default ones.
fn log_filter(levels: &str) -> Result<Targets, ParseError> {
    // Hide the warnings of the HTTP/2 library, because any client can cause any number of them.
    let levels = format!(
        "h2=error,{}",
        extend_level_to_node_crates(levels.trim_matches(','))
    );
    let mut filter: Targets = levels.trim_end_matches(',').parse()?;

    // Audit records have a file of their own, so the default level does not cover them.
    if !filter.would_enable(AUDIT_TARGET, &Level::INFO) {
        filter = filter.with_target(AUDIT_TARGET, LevelFilter::OFF);
    }
    if filter.default_level().is_none() {
        filter = filter.with_default(LevelFilter::INFO);
    }
    Ok(filter)
}

fn init_logging(settings: &Settings) -> Result<(), Failure> {
    let levels = std::env::var("RUST_LOG").unwrap_or_default();
    let filter = log_filter(&levels)
        .map_err(|error| Failure::new(EXIT_USAGE, format!("RUST_LOG: {error}")))?;

    stderr::start_writer()
        .map_err(|error| Failure::new(EXIT_OTHER, format!("cannot start threads: {error}")))?;

    let new_layer = || {
        // Disable the layer's own error messages, which would go directly to standard error and may
        // block.
        fmt::layer().log_internal_errors(false)
    };
    let log = new_layer().with_writer(|| &stderr::QUEUE);
    let log = match settings.log_format {
        LogFormat::Text => {
            let has_colours = io::stderr().is_terminal();
            log.with_ansi(has_colours).with_target(false).boxed()
        }
        LogFormat::Json => log.json().boxed(),
    };
    let mut layers = vec![log.with_filter(filter).boxed()];

    if let Some(path) = &settings.audit_log {
        audit_log::start_writer(path).map_err(|error| {
            let message = format!("--audit-log: cannot open {}: {error}", path.display());
            Failure::new(serve_exit_status::for_file_in_settings(&error), message)
        })?;
        let level = if settings.audit_keys {
            LevelFilter::DEBUG
        } else {
            LevelFilter::INFO
        };
        let audit_layer = new_layer()
            .with_writer(|| &audit_log::QUEUE)
            .json()
            .flatten_event(true)
            .with_level(false);
        let only_audit = Targets::new().with_target(AUDIT_TARGET, level);
        layers.push(
            audit_layer
                .with_target(false)
                .with_filter(only_audit)
                .boxed(),
        );
    }

    tracing_subscriber::registry().with(layers).init();
    Ok(())
}
