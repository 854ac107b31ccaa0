//! The settings of a node. An option on the command line overrides the environment, which overrides
//! the file and the defaults.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Args, Command, FromArgMatches};
use raft_kv::{NodeConfig, ServerConfig};
use raft_kv_command_line::address::{asks_for_tls, host_and_port, split_list};
use raft_kv_command_line::{advice, environment, text_file};
use toml::{Table, Value};

use crate::flags::{LogFormat, ServeFlags, replace_fields_with_flags};
use crate::{EXIT_USAGE, Failure, bootstrap_file, serve_exit_status, usage_failure};

/// The options whose value is a list, which the file may write as an array.
const LIST_OPTIONS: [&str; 3] = ["cluster", "dial_override", "http_hosts"];
/// The options with addresses of nodes, which may be URLs.
const ADDRESS_OPTIONS: [&str; 4] = ["advertise", "cluster", "dial_override", "listen"];

/// The valid settings for `serve`.
pub(crate) struct Settings {
    pub(crate) server_config: ServerConfig,
    pub(crate) log_format: LogFormat,
    pub(crate) bootstrap_file: Option<PathBuf>,
    pub(crate) audit_log: Option<PathBuf>,
    /// Whether the audit log also has the names of changed keys.
    pub(crate) audit_keys: bool,
    pub(crate) print_entries: bool,
    pub(crate) exit_with_stdin: bool,
    /// All parsed options, with the values of the configuration file as their defaults.
    pub(crate) matches: ArgMatches,
    config_file: Table,
}

impl Settings {
    /// Reads the command line, the environment and the file, and checks the settings.
    ///
    /// The error says what is wrong and what to do.
    pub(crate) fn load() -> Result<Self, Failure> {
        // Skip the binary's name, so that the parser sees the subcommand in that position.
        let arguments: Vec<_> = std::env::args_os().skip(1).collect();
        let parse =
            |serve| environment::parse(serve, &arguments).map_err(|error| usage_failure(&error));
        let serve = ServeFlags::augment_args(Command::new("serve"));

        // Parse once to find the configuration file, and again with its values as defaults.
        let mut matches = parse(serve.clone())?;
        let mut config_file = Table::new();
        if let Some(path) = matches.get_one::<PathBuf>("config") {
            config_file = read_config_file(path, &matches)?;
            let serve = with_file_as_defaults(serve, &config_file)
                .map_err(|error| config_file_failure(path, &error))?;
            matches = parse(serve)?;
        }

        let mut flags =
            ServeFlags::from_arg_matches(&matches).map_err(|error| usage_failure(&error))?;
        if flags.tls_dir.is_none() {
            check_no_address_asks_for_tls(&matches)?;
        }
        bootstrap_file::apply(&mut flags)?;
        let mut settings = Self {
            log_format: flags.log_format,
            bootstrap_file: flags.bootstrap_file.clone(),
            audit_log: flags.audit_log.clone(),
            audit_keys: flags.audit_keys,
            print_entries: flags.print_entries,
            exit_with_stdin: flags.exit_with_stdin,
            server_config: server_config(flags)?,
            matches,
            config_file,
        };

        settings.server_config.node.has_audit_log = settings.audit_log.is_some();
        settings.server_config.node.has_audit_keys = settings.audit_keys;

        validate_server_config(&settings.server_config)
            .map_err(|message| invalid_settings_failure(&message, &settings.matches))?;
        if settings.audit_keys && settings.audit_log.is_none() {
            let message = "`audit_keys` has no effect without `audit_log`";
            return Err(invalid_settings_failure(message, &settings.matches));
        }
        Ok(settings)
    }
}

fn invalid_settings_failure(message: &str, matches: &ArgMatches) -> Failure {
    Failure::new(
        EXIT_USAGE,
        replace_fields_with_flags(message, Some(matches)),
    )
}

fn check_no_address_asks_for_tls(matches: &ArgMatches) -> Result<(), Failure> {
    for name in ADDRESS_OPTIONS {
        let mut values = matches.get_raw(name).into_iter().flatten();
        if values.any(|value| asks_for_tls(&value.to_string_lossy())) {
            let message = format!("`{name}` has a URL with https, which needs `tls_dir`");
            return Err(invalid_settings_failure(&message, matches));
        }
    }
    Ok(())
}

fn read_config_file(path: &Path, matches: &ArgMatches) -> Result<Table, Failure> {
    let path_text = path.display();
    let text = text_file::read(path).map_err(|error| {
        let message = format!("`config`: cannot read {path_text}: {error}");
        Failure {
            exit_status: serve_exit_status::for_file_in_settings(&error),
            ..invalid_settings_failure(&message, matches)
        }
    })?;
    text.parse().map_err(|error: toml::de::Error| {
        // Do not print the whole error, because it quotes a line, and a wrong file may be a secret.
        let position = text_file::describe_position(&text, error.span());
        let reason = error.message();
        let message = format!("`config`: {path_text} is invalid at {position}: {reason}");
        invalid_settings_failure(&message, matches)
    })
}

/// Replaces the defaults of the options by the values in a file.
fn with_file_as_defaults(mut serve: Command, file: &Table) -> Result<Command, clap::Error> {
    // Check each line of the file like an option. In the file, a switch has a value, and names have
    // underscores instead of hyphens.
    let options = serve
        .get_arguments()
        .filter(|option| option.get_id() != "config");
    let line_parser = Command::new("serve").args(options.map(|option| {
        let name = option.get_id().to_string();
        option.clone().long(name).action(ArgAction::Set)
    }));

    for (name, value) in file {
        let value = match value {
            Value::Array(items) if LIST_OPTIONS.contains(&name.as_str()) => {
                items.iter().map(unquoted).collect::<Vec<_>>().join(",")
            }
            Value::Array(_) | Value::Table(_) => {
                let message = format!("'{name}' needs a single value");
                return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
            }
            value => unquoted(value),
        };

        let arguments = ["serve".into(), format!("--{name}={value}").into()];
        environment::parse(line_parser.clone(), &arguments)?;
        serve = serve.mut_arg(name, |option| option.default_value(value));
    }
    Ok(serve)
}

fn unquoted(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts a parse error for a line of the configuration file to a [`Failure`] that names the
/// file.
fn config_file_failure(path: &Path, error: &clap::Error) -> Failure {
    let failure = usage_failure(error);
    let without_hyphens = |text: String| text.replace("'--", "'");
    let message = without_hyphens(failure.message);
    Failure {
        message: format!("{}: {message}", path.display()),
        hint: failure.hint.map(without_hyphens),
        ..failure
    }
}

fn server_config(flags: ServeFlags) -> Result<ServerConfig, Failure> {
    let (Some(id), Some(data_dir)) = (flags.id, &flags.data_dir) else {
        return Err(missing_options_failure(&flags));
    };
    if flags.cluster.is_none() && flags.listen.is_none() {
        return Err(missing_options_failure(&flags));
    }

    let cluster = flags.cluster.unwrap_or_default().0;
    let hosts = flags.http_hosts.iter().flat_map(|hosts| split_list(hosts));
    let mut node = NodeConfig::new(id, data_dir, cluster);
    // Choose the hints for systemd if it started this process, because it probably starts the other
    // nodes too.
    node.advisor = if std::env::var_os("NOTIFY_SOCKET").is_some() {
        advice::STORE_UNDER_SYSTEMD
    } else {
        advice::STORE
    };
    // Without --listen, the node listens on its own address in --cluster.
    if let Some(listen) = flags.listen {
        node.listen = host_and_port(&listen);
    }
    node.join = flags.join;
    node.advertise = flags.advertise.map(|address| host_and_port(&address));
    node.http_hosts = hosts.map(str::to_owned).collect();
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
fn missing_options_failure(flags: &ServeFlags) -> Failure {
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

    // The examples work on a single machine, but would leave existing data behind.
    let hint = if flags.data_dir.as_ref().is_some_and(|dir| dir.exists()) {
        "to restart a node, repeat the options of its first start, or give its --id and --listen HOST:PORT"
    } else if flags.join {
        "raft-kv serve --id 4 --data-dir data/4 --join --listen 127.0.0.1:7104"
    } else {
        "raft-kv serve --id 1 --data-dir data/1 --cluster 1=127.0.0.1:7101"
    };
    Failure {
        hint: Some(hint.into()),
        ..Failure::new(EXIT_USAGE, format!("missing: {}", missing.join("; ")))
    }
}

fn validate_server_config(server: &ServerConfig) -> Result<(), String> {
    let node = &server.node;
    if let (Some(advertised), Some(listed)) = (&node.advertise, node.cluster.get(&node.id))
        && advertised != listed
    {
        return Err(format!(
            "`advertise` is {advertised} but `cluster` lists node {} at {listed}; use the same address",
            node.id
        ));
    }

    server.validate().map_err(|error| error.to_string())
}

impl fmt::Display for Settings {
    /// Formats the settings as a TOML file for `--config`. A comment names the source of each
    /// value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let serve = ServeFlags::augment_args(Command::new("serve"));
        let names = serve.get_arguments().map(|option| option.get_id().as_str());
        for name in names.filter(|name| *name != "config") {
            let source = match self.matches.value_source(name) {
                Some(ValueSource::CommandLine) => "flag",
                Some(ValueSource::EnvVariable) => "environment",
                Some(_) if self.config_file.contains_key(name) => "file",
                Some(_) => "default",
                None if name == "listen" => "from --cluster",
                None => continue,
            };
            writeln!(f, "{name} = {} # {source}", self.toml_value(name))?;
        }
        Ok(())
    }
}

impl Settings {
    /// The value of an option in TOML.
    fn toml_value(&self, name: &str) -> String {
        if let Ok(Some(is_on)) = self.matches.try_get_one::<bool>(name) {
            return is_on.to_string();
        }
        if let Ok(Some(number)) = self.matches.try_get_one::<u64>(name) {
            return number.to_string();
        }

        let mut raw_values = self.matches.get_raw(name).into_iter().flatten();
        let text = raw_values
            .next()
            .map(|text| text.to_string_lossy().into_owned());
        Value::String(text.unwrap_or_else(|| self.server_config.node.listen.clone())).to_string()
    }
}
