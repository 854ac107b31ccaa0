//! The settings of a node. An option on the command line overrides the environment, which overrides
//! the file and the defaults.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args, Command, FromArgMatches};
use raft_kv::{NodeConfig, ServerConfig};
use raft_kv_command_line::{advice, environment};
use toml::{Table, Value};

use crate::flags::{Flags, LogFormat, with_options};
use crate::{EXIT_USAGE, Failure, wrong_usage};

/// The valid settings for `serve`.
pub(crate) struct Settings {
    pub(crate) server: ServerConfig,
    pub(crate) log_format: LogFormat,
    pub(crate) audit_log: Option<PathBuf>,
    /// Whether the audit log also has the names of changed keys.
    pub(crate) audit_keys: bool,
    pub(crate) print_entries: bool,
    pub(crate) exit_with_stdin: bool,
    /// All parsed options, with the values of the configuration file as their defaults.
    pub(crate) given: ArgMatches,
    file: Table,
}

impl Settings {
    /// Reads the command line, the environment and the file, and checks the settings.
    ///
    /// The error says what is wrong and what to do.
    pub(crate) fn gather() -> Result<Self, Failure> {
        // Skip the binary's name, so that the parser sees the subcommand in that position.
        let words: Vec<_> = std::env::args_os().skip(1).collect();
        let parse = |serve| environment::parse(serve, &words).map_err(|error| wrong_usage(&error));
        let serve = Flags::augment_args(Command::new("serve"));

        // Parse once to find the configuration file, and again with its values as defaults.
        let mut given = parse(serve.clone())?;
        let mut file = Table::new();
        if let Some(path) = given.get_one::<PathBuf>("config") {
            file = read(path).map_err(|message| invalid(&message, &given))?;
            let serve = with_defaults(serve, &file).map_err(|error| wrong_line(path, &error))?;
            given = parse(serve)?;
        }

        let flags = Flags::from_arg_matches(&given).map_err(|error| wrong_usage(&error))?;
        let settings = Self {
            log_format: flags.log_format,
            audit_log: flags.audit_log.clone(),
            audit_keys: flags.audit_keys,
            print_entries: flags.print_entries,
            exit_with_stdin: flags.exit_with_stdin,
            server: server(flags)?,
            given,
            file,
        };

        check(&settings.server).map_err(|message| invalid(&message, &settings.given))?;
        if settings.audit_keys && settings.audit_log.is_none() {
            let message = "`audit_keys` has no effect without `audit_log`";
            return Err(invalid(message, &settings.given));
        }
        Ok(settings)
    }
}

fn invalid(message: &str, given: &ArgMatches) -> Failure {
    Failure::new(EXIT_USAGE, with_options(message, Some(given)))
}

fn read(path: &Path) -> Result<Table, String> {
    let shown = path.display();
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("`config`: cannot read {shown}: {error}"))?;
    text.parse()
        .map_err(|error| format!("`config`: {shown} is invalid: {error}"))
}

/// Replaces the defaults of the options by the values in a file.
fn with_defaults(mut serve: Command, file: &Table) -> Result<Command, clap::Error> {
    // Check each line of the file like an option. In the file, a switch has a value, and names have
    // underscores instead of hyphens.
    let options = serve
        .get_arguments()
        .filter(|option| option.get_id() != "config");
    let line = Command::new("serve").args(options.map(|option| {
        let name = option.get_id().to_string();
        option.clone().long(name).action(ArgAction::Set)
    }));

    for (name, value) in file {
        let value = match value {
            Value::String(text) => text.clone(),
            Value::Array(_) | Value::Table(_) => {
                let message = format!("'{name}' needs a single value");
                return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
            }
            value => value.to_string(),
        };

        let words = ["serve".into(), format!("--{name}={value}").into()];
        environment::parse(line.clone(), &words)?;
        serve = serve.mut_arg(name, |option| option.default_value(value));
    }
    Ok(serve)
}

/// Converts a parse error for a line of the configuration file to a [`Failure`] that names the
/// file.
fn wrong_line(path: &Path, error: &clap::Error) -> Failure {
    let failure = wrong_usage(error);
    let without_hyphens = |text: String| text.replace("'--", "'");
    let message = without_hyphens(failure.message);
    Failure {
        message: format!("{}: {message}", path.display()),
        hint: failure.hint.map(without_hyphens),
        ..failure
    }
}

fn server(flags: Flags) -> Result<ServerConfig, Failure> {
    let (Some(id), Some(data_dir)) = (flags.id, &flags.data_dir) else {
        return Err(missing(&flags));
    };
    if flags.cluster.is_none() && flags.listen.is_none() {
        return Err(missing(&flags));
    }

    let cluster = flags.cluster.unwrap_or_default().0;
    let hosts = flags.http_hosts.iter().flat_map(|hosts| hosts.split(','));
    let mut node = NodeConfig::new(id, data_dir, cluster);
    // If systemd started this process, it probably starts the other nodes, too.
    node.advisor = if std::env::var_os("NOTIFY_SOCKET").is_some() {
        advice::STORE_UNDER_SYSTEMD
    } else {
        advice::STORE
    };
    // Without --listen, the node listens on its own address in --cluster.
    if let Some(listen) = flags.listen {
        node.listen = listen;
    }
    node.join = flags.join;
    node.advertise = flags.advertise;
    node.http_hosts = hosts.map(|host| host.trim().to_owned()).collect();
    node.dial_override = flags.dial_override.unwrap_or_default().0;

    node.election_timeout = flags.election_timeout.0;
    node.heartbeat = flags.heartbeat.0;
    node.survey_timeout = flags.survey_timeout.map(|time| time.0);
    node.replace_after = flags.replace_after.0;
    node.readmit_after = flags.readmit_after.map(|time| time.0);

    node.snapshot_every = flags.snapshot_every;
    node.snapshot_bytes = usize::try_from(flags.snapshot_bytes.0).unwrap_or(usize::MAX);
    node.segment_bytes = flags.segment_bytes.0;

    node.tls_dir = flags.tls_dir;
    node.tls_migrate = flags.tls_migrate;
    node.common_name_users = flags.common_name_users;
    node.insecure = flags.insecure;

    let mut server = ServerConfig::from(node);
    server.state_max = flags.state_max.0;
    server.value_memory = flags.value_memory.0;
    server.history_max = flags.history_max.0;
    server.watch_progress_notify_interval = flags.watch_progress_notify_interval.0;
    Ok(server)
}

/// The failure that lists all missing required options at once.
fn missing(flags: &Flags) -> Failure {
    let mut missing = Vec::new();
    if flags.id.is_none() {
        missing.push("--id or RAFT_KV_ID, the number of this node");
    }
    if flags.data_dir.is_none() {
        missing.push("--data-dir or RAFT_KV_DATA_DIR, the directory for its data");
    }
    if flags.cluster.is_none() && flags.listen.is_none() {
        missing.push("--cluster or RAFT_KV_CLUSTER, the members of a new cluster (or --listen, if the node joins one or has been in one)");
    }

    // The hint is an example command line that works on a single machine.
    let example = if flags.join {
        "raft-kv serve --id 4 --data-dir data/4 --join --listen 127.0.0.1:7104"
    } else {
        "raft-kv serve --id 1 --data-dir data/1 --cluster 1=127.0.0.1:7101"
    };
    Failure {
        hint: Some(example.into()),
        ..Failure::new(EXIT_USAGE, format!("missing: {}", missing.join("; ")))
    }
}

fn check(server: &ServerConfig) -> Result<(), String> {
    let node = &server.node;
    if let (Some(given), Some(listed)) = (&node.advertise, node.cluster.get(&node.id))
        && given != listed
    {
        return Err(format!(
            "`advertise` is {given} but `cluster` lists node {} at {listed}; use the same address",
            node.id
        ));
    }

    server.validate().map_err(|error| error.to_string())
}

impl fmt::Display for Settings {
    /// Formats the settings as a TOML file for `--config`. A comment names the source of each
    /// value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let serve = Flags::augment_args(Command::new("serve"));
        let names = serve.get_arguments().map(|option| option.get_id().as_str());
        for name in names.filter(|name| *name != "config") {
            let source = match self.given.value_source(name) {
                Some(ValueSource::CommandLine) => "flag",
                Some(ValueSource::EnvVariable) => "environment",
                Some(_) if self.file.contains_key(name) => "file",
                Some(_) => "default",
                None if name == "listen" => "from --cluster",
                None => continue,
            };
            writeln!(f, "{name} = {} # {source}", self.value(name))?;
        }
        Ok(())
    }
}

impl Settings {
    /// The value of an option in TOML.
    fn value(&self, name: &str) -> String {
        if let Ok(Some(is_on)) = self.given.try_get_one::<bool>(name) {
            return is_on.to_string();
        }
        if let Ok(Some(number)) = self.given.try_get_one::<u64>(name) {
            return number.to_string();
        }

        let mut given = self.given.get_raw(name).into_iter().flatten();
        let text = given.next().map(|text| text.to_string_lossy().into_owned());
        Value::String(text.unwrap_or_else(|| self.server.node.listen.clone())).to_string()
    }
}
