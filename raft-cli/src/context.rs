//! The state that every command uses: the global options, the client, the deadline, the output, and
//! the handling of SIGINT (Ctrl-C) and SIGTERM.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use raft_kv_client::access::Token;
use raft_kv_client::api::KeyRange;
use raft_kv_client::raw;
use raft_kv_client::{Client, ConnectError, Options};
use raft_kv_command_line::address::{asks_for_tls, host_and_port};
use raft_kv_command_line::quoting::quote;
use raft_kv_command_line::text_file;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::arg_parsers::{parse_nonzero_duration, prefix_option};
use crate::cluster_options::ClusterOptions;
use crate::endpoints;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{Format, Output};
use crate::shell::LineEditor;
use crate::system::{self, StopSignals};

/// The directory in which `raft-kv-setup` installs the certificate of a server's node.
const SERVER_TLS_DIR: &str = "/etc/raft-kv/tls";
/// How long to wait for the status of a member that seems to be down. With TLS it needs four round
/// trips, and the default settings of a node allow 300 ms for each.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout of a connection attempt. It is less than [`STATUS_TIMEOUT`], so that `status` can
/// say why a member does not respond.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1250);
/// The longest pause before polling the cluster again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a finished command may take to close its session.
pub(crate) const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// Options that all commands share.
#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Members to contact, HOST:PORT,… [default: those in --tls-dir, or 127.0.0.1:7101 to 7103]
    #[arg(
        long,
        global = true,
        env = "RAFT_ENDPOINTS",
        value_name = "A,B,C",
        value_delimiter = ','
    )]
    pub(crate) endpoints: Vec<String>,

    /// Whether nothing has named the endpoints, so that raft-cli tries those of the demo.
    #[arg(skip)]
    pub(crate) has_default_endpoints: bool,

    /// Use TLS, with ca.crt, tls.crt and tls.key in this directory [default: on a server, its node's]
    #[arg(long, global = true, env = "RAFT_TLS_DIR", value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,

    /// Authenticate with the token in this file instead of a client certificate
    #[arg(long, global = true, env = "RAFT_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,

    /// Connect through this command, which gets a member's address
    #[arg(
        long,
        global = true,
        env = "RAFT_TUNNEL",
        value_name = "COMMAND",
        conflicts_with = "tls_dir"
    )]
    pub(crate) tunnel: Option<String>,

    /// Give up after this time, such as 500ms, 5s or 1m
    #[arg(
        long,
        global = true,
        alias = "command-timeout",
        env = "RAFT_TIMEOUT",
        value_name = "TIME",
        default_value = "5s",
        value_parser = parse_nonzero_duration
    )]
    pub(crate) timeout: Duration,

    /// Print text, or JSON with one object per line
    #[arg(
        short,
        long,
        global = true,
        alias = "write-out",
        short_alias = 'w',
        value_name = "FORMAT",
        default_value = "text"
    )]
    pub(crate) output: Format,
}

impl GlobalOptions {
    /// Fills in the endpoints, unless the user has given them. On a server, fills in the TLS
    /// directory too.
    pub(crate) fn find_cluster(&mut self) -> Outcome {
        if !self.endpoints.is_empty() {
            return Ok(());
        }

        // A build without TLS serves the demo, so it must keep finding the demo's nodes.
        let server_dir = Path::new(SERVER_TLS_DIR);
        let is_server = cfg!(feature = "tls") && server_dir.join(endpoints::FILE).exists();
        if is_server && self.tls_dir.is_none() && self.tunnel.is_none() {
            self.tls_dir = Some(server_dir.to_owned());
        }

        let listed = match &self.tls_dir {
            Some(dir) => endpoints::read(dir)?,
            None => None,
        };
        self.has_default_endpoints = listed.is_none();
        self.endpoints = listed.unwrap_or_else(|| endpoints::parse(endpoints::DEFAULT));
        Ok(())
    }

    /// Converts the endpoints from URLs, as `etcdctl` takes them, to `HOST:PORT` addresses. Drops
    /// the empty item after a final comma.
    pub(crate) fn normalize_endpoints(&mut self) -> Outcome {
        for endpoint in &mut self.endpoints {
            if asks_for_tls(endpoint) && self.tls_dir.is_none() {
                let failure = Failure::usage(format!("{} needs TLS", endpoint.trim()));
                return Err(failure.hint("add --tls-dir with ca.crt, tls.crt and tls.key"));
            }
            *endpoint = host_and_port(endpoint);
        }
        self.endpoints.retain(|endpoint| !endpoint.is_empty());
        Ok(())
    }

    /// Returns the connection options for suggested commands. Includes options from environment
    /// variables, because a variable may have been set for only one command.
    fn cluster_options(&self) -> ClusterOptions {
        let mut options = ClusterOptions::default();
        let endpoints = self.endpoints.join(",");
        if endpoints != endpoints::DEFAULT || std::env::var_os("RAFT_ENDPOINTS").is_some() {
            options.push("--endpoints", endpoints);
        }
        if let Some(dir) = &self.tls_dir {
            options.push("--tls-dir", dir);
        }
        if let Some(file) = &self.token_file {
            options.push("--token-file", file);
        }
        if let Some(command) = &self.tunnel {
            options.push("--tunnel", command);
        }
        options
    }
}

/// The state that a command runs with. All commands of an interactive shell share one context.
pub(crate) struct Context {
    client: Client,
    pub(crate) global: GlobalOptions,
    /// The time at which the current command times out.
    pub(crate) deadline: Instant,
    pub(crate) output: Output,
    /// Whether commands run in `raft-cli shell`. The shell owns standard input, so no command can
    /// read values from there.
    pub(crate) is_shell: bool,
    /// The shell's line editor, lent to the running command. The editor holds the input that was
    /// typed ahead, so confirmation prompts must read through it.
    pub(crate) editor: Option<LineEditor>,
    pub(crate) interrupt: InterruptHandler,
}

/// Creates a client for the members in `--endpoints`. Must be called within a tokio runtime.
pub(crate) fn connect(global: &GlobalOptions) -> Result<Client, Failure> {
    Ok(Client::connect(
        global.endpoints.iter().cloned(),
        client_options(global)?,
    )?)
}

/// Builds the options of the client from the global command-line options.
pub(crate) fn client_options(global: &GlobalOptions) -> Result<Options, Failure> {
    let token = global.token_file.as_ref().map(|path| read_token(path));
    if let Some(dir) = &global.tls_dir
        && matches!(dir.try_exists(), Ok(false))
    {
        let message = format!("the directory {} does not exist", dir.display());
        return Err(Failure::from(ConnectError::Tls(message)));
    }
    // Require a client certificate only without a token. With a token, `ca.crt` is enough.
    if token.is_none()
        && let Some(dir) = &global.tls_dir
        && !dir.join("tls.crt").exists()
    {
        return Err(Failure::from(ConnectError::Tls(format!(
            "{} has no tls.crt; use the directory of a user, such as certs/admin",
            dir.display()
        ))));
    }

    let mut options = Options::default();
    options.timeout = global.timeout;
    options.connect_timeout = CONNECT_TIMEOUT * timeout_factor(global);
    options.tls_dir = global.tls_dir.clone();
    options.tunnels = global.tunnel.clone().map(crate::tunnel::tunnels);
    options.token = token.transpose()?;
    Ok(options)
}

/// Returns the factor for [`STATUS_TIMEOUT`] and [`CONNECT_TIMEOUT`]. It grows with `--timeout`,
/// which users raise for a cluster with a long round-trip time.
fn timeout_factor(global: &GlobalOptions) -> u32 {
    match global.timeout.as_secs() {
        ..10 => 1,
        10..20 => 2,
        _ => 3,
    }
}

/// Reads an authentication token from a file. The token must never appear in an error.
fn read_token(path: &Path) -> Result<Token, Failure> {
    let read_failure = |error: io::Error| {
        Failure::usage(format!(
            "cannot read the token in {}: {error}",
            path.display()
        ))
    };

    let metadata = fs::metadata(path).map_err(read_failure)?;
    // The file's group may read the token, because Kubernetes needs that for its secrets.
    if system::is_open_to_all(&metadata) {
        let message = format!("all users of this machine can read {}", path.display());
        return Err(Failure::usage(message).hint("run `chmod 600` on it"));
    }

    let text = text_file::read(path).map_err(read_failure)?;
    Token::parse(&text).ok_or_else(|| {
        let message = format!("{} does not contain a token", path.display());
        Failure::usage(message).hint("create one: (umask 077 && raft-cli user token NAME > FILE)")
    })
}

impl Context {
    pub(crate) fn new(global: GlobalOptions, client: Client, mut output: Output) -> Context {
        output.cluster_options = global.cluster_options();
        Context {
            client,
            deadline: Instant::now() + global.timeout,
            global,
            output,
            is_shell: false,
            editor: None,
            interrupt: InterruptHandler::default(),
        }
    }

    /// Replaces the client with a new one, which has not chosen a cluster yet.
    pub(crate) fn reconnect(&mut self) -> Outcome {
        self.client = connect(&self.global)?;
        Ok(())
    }

    /// Fails if the endpoints lead to two clusters. A command needs this only if it begins with the
    /// statuses of the members.
    pub(crate) async fn choose_cluster(&self) -> Outcome {
        let chosen = raw::choose_cluster(&self.client()).await;
        chosen.map_err(|failure| Failure::unavailable(&failure))
    }

    /// Returns a client whose requests time out at the command's deadline.
    pub(crate) fn client(&self) -> Client {
        self.client.until(self.deadline)
    }

    /// Returns a client for long-running commands, which have no overall deadline. Each request may
    /// take `--timeout`.
    pub(crate) fn client_without_deadline(&self) -> Client {
        self.client.timeout(self.global.timeout)
    }

    /// Returns a client for cleaning up after a command. The client gets a grace period even if the
    /// deadline has passed.
    pub(crate) fn cleanup_client(&self) -> Client {
        let grace_deadline = Instant::now() + SESSION_CLOSE_TIMEOUT.min(self.global.timeout);
        self.client.until(self.deadline.max(grace_deadline))
    }

    /// How long to wait for the status of a member that seems to be down.
    pub(crate) fn status_timeout(&self) -> Duration {
        STATUS_TIMEOUT * timeout_factor(&self.global)
    }

    /// The environment variables with which another `raft-cli` uses the same cluster.
    pub(crate) fn cluster_env_vars(&self) -> Vec<(&'static str, OsString)> {
        // Do not just pass on `--endpoints`: the members may have changed since this process
        // started, and another cluster may have appeared.
        let endpoints = raw::endpoints_of_cluster(&self.client);
        let mut variables = vec![("RAFT_ENDPOINTS", endpoints.join(",").into())];
        if let Some(command) = &self.global.tunnel {
            variables.push(("RAFT_TUNNEL", command.into()));
        }

        let files = [
            ("RAFT_TLS_DIR", &self.global.tls_dir),
            ("RAFT_TOKEN_FILE", &self.global.token_file),
        ];
        for (name, path) in files {
            if let Some(path) = path {
                // Make the path absolute, because the other process may change its working
                // directory.
                let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
                variables.push((name, path.into()));
            }
        }
        variables
    }

    /// Formats the command `name` on `keys`, for the user to paste. `name` is `history`, `revert`
    /// or `watch`.
    pub(crate) fn suggested_command(&self, name: &str, keys: &KeyRange, options: &str) -> String {
        let options = self.output.cluster_options.append_to(options);
        let start = keys.start();
        let key = quote(system::os_string(start.to_vec()));
        let arguments = match keys {
            KeyRange::Key(_) if start.starts_with(b"-") => format!("{options} -- {key}"),
            KeyRange::Key(_) => format!("{key} {options}"),
            KeyRange::Range(_, Some(end)) => {
                format!("{key} {} {options}", quote(system::os_string(end.to_vec())))
            }
            _ if start.is_empty() => format!("--all {options}"),
            _ => format!("{} {options}", prefix_option(start)),
        };

        let binary_prefix = if self.is_shell { "" } else { "raft-cli " };
        format!("{binary_prefix}{name} {arguments}")
    }

    /// Restarts the time limit of `--timeout`.
    pub(crate) fn restart_deadline(&mut self) {
        self.deadline = Instant::now() + self.global.timeout;
    }

    /// Closes the client's session, if it has one.
    pub(crate) async fn close_session(&self) {
        self.client
            .timeout(SESSION_CLOSE_TIMEOUT.min(self.global.timeout))
            .close()
            .await;
    }

    /// Fails if `path` is the standard input of the shell. Reading it would swallow the next
    /// commands.
    pub(crate) fn check_not_shell_stdin(&self, path: &Path) -> Outcome {
        if self.is_shell && (path == Path::new("-") || system::is_stdin(path)) {
            let message = "the shell reads its commands from standard input; give a FILE";
            return Err(Failure::usage(message));
        }
        Ok(())
    }
}

/// The exit status of a process that a signal ended, as a shell reports it.
pub(crate) fn exit_status_of_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Handles SIGINT and SIGTERM: passes a signal to the command that waits for one, or else exits the
/// process.
#[derive(Clone, Default)]
pub(crate) struct InterruptHandler {
    /// Wakes the command that catches the next signal. `None` if a signal exits the process.
    catcher: Arc<Mutex<Option<Arc<Notify>>>>,
}

impl InterruptHandler {
    /// Installs the handlers for SIGINT and SIGTERM. Until then, these signals kill the process.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub(crate) fn handle_signals(&self) -> io::Result<()> {
        let mut signals = StopSignals::catch()?;
        let interrupt = self.clone();
        tokio::spawn(async move {
            loop {
                let number = signals.next().await;
                match interrupt.take_catcher() {
                    Some(catcher) => catcher.notify_one(),
                    None => {
                        let status = exit_status_of_signal(number);
                        system::end_if_interrupted(status);
                        process::exit(status.into());
                    }
                }
            }
        });
        Ok(())
    }

    /// Catches the next signal while the returned value lives. A second signal ends the process.
    pub(crate) fn catch_next_signal(&self) -> SignalCatcher {
        let notify = Arc::new(Notify::new());
        *self.catcher.lock().unwrap_or_else(PoisonError::into_inner) = Some(notify.clone());
        SignalCatcher {
            interrupt: self.clone(),
            notify,
        }
    }

    /// Runs `writes` until they finish or a signal arrives, so that the caller can report their
    /// progress.
    pub(crate) async fn run_writes_until_interrupted(
        &self,
        writes: impl Future<Output = Outcome>,
    ) -> Outcome {
        let caught = self.catch_next_signal();
        tokio::select! {
            outcome = writes => outcome,
            () = caught.wait_for_signal() => {
                let message = "interrupted; the last write may have been applied";
                Err(Failure::new(Exit::Unknown, message))
            }
        }
    }

    fn take_catcher(&self) -> Option<Arc<Notify>> {
        self.catcher
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }
}

/// A guard that catches the next SIGINT or SIGTERM, until it is dropped.
pub(crate) struct SignalCatcher {
    interrupt: InterruptHandler,
    notify: Arc<Notify>,
}

impl SignalCatcher {
    /// Waits until SIGINT or SIGTERM arrives.
    pub(crate) async fn wait_for_signal(&self) {
        self.notify.notified().await;
    }
}

impl Drop for SignalCatcher {
    fn drop(&mut self) {
        self.interrupt.take_catcher();
    }
}
