//! `raft-kv from-etcd` and `raft-kv to-etcd`: migration between an etcd cluster and a backup.

use std::fmt;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::BoolishValueParser;
use raft_kv::ServerConfig;
use raft_kv::backup::BackupError;
use raft_kv::backup::etcd::{
    CopiedUsers, EtcdLogin, EtcdOptions, FromEtcdOptions, MoveError, Moved, from_etcd, to_etcd,
};
use raft_kv_api::{bytes_text, counted};
use raft_kv_command_line::address::split_list;
use raft_kv_command_line::advice;
use raft_kv_command_line::duration;
use raft_kv_command_line::quoting::quote_path;
use raft_kv_state::backup::{BackupWriter, is_stdout};

use crate::{EXIT_DATA, EXIT_OTHER, EXIT_USAGE, Failure, exit_on_signal};

const USERS_NOT_COPIED_NOTE: &str = "users and roles are not copied\n";

#[derive(Debug, Args)]
pub(crate) struct FromEtcdFlags {
    #[command(flatten)]
    etcd: EtcdFlags,
    /// Backup to write: a file, a pipe, or - for standard output
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Replace an existing file
    #[arg(long)]
    force: bool,
    /// Continue even if clients write to etcd meanwhile; the backup will lack these writes
    #[arg(long)]
    allow_writes: bool,
    /// Do not copy users and roles; every client with a valid certificate can then access all keys
    #[arg(long)]
    without_users: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ToEtcdFlags {
    /// Backup from `raft-cli snapshot save`: a file, a pipe, or - for standard input
    #[arg(value_name = "SNAPSHOT")]
    snapshot: PathBuf,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// Continue even if etcd has a lower revision than the backup; unsafe with Kubernetes or
    /// fencing tokens
    #[arg(long)]
    allow_lower_revisions: bool,
}

/// The options and variables of `etcdctl` that say how to reach etcd.
#[derive(Args)]
struct EtcdFlags {
    /// Client URLs of members, such as `https://10.0.0.1:2379`, separated by commas; the first that
    /// answers is used [default: --endpoints, or 127.0.0.1:2379]
    urls: Option<String>,
    /// Alternative to the argument URLS
    #[arg(
        long,
        value_name = "URLS",
        env = "ETCDCTL_ENDPOINTS",
        hide_env_values = true
    )]
    endpoints: Option<String>,
    /// CA of etcd's certificate, or that certificate itself [default: the CAs of the system]
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CACERT")]
    cacert: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE", env = "ETCDCTL_CERT", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", env = "ETCDCTL_KEY", requires = "cert")]
    key: Option<PathBuf>,
    /// Accept any certificate. An attacker in the network can then read and change all data
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    insecure_skip_tls_verify: Option<bool>,
    /// Set to false to use TLS for URLs without a scheme; implied by --cacert, --cert, --key and
    /// --insecure-skip-tls-verify
    #[arg(long, env = "ETCDCTL_INSECURE_TRANSPORT", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    insecure_transport: Option<bool>,
    /// User name for etcd. Prefer the environment variable, because other users of the machine can
    /// see arguments
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        env = "ETCDCTL_USER",
        hide_env_values = true
    )]
    user: Option<String>,
    /// Password of the user. Prefer the environment variable
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// JWT to authenticate with instead of a user name. Prefer the environment variable
    #[arg(
        long,
        value_name = "TOKEN",
        env = "ETCDCTL_AUTH_JWT_TOKEN",
        hide_env_values = true
    )]
    auth_jwt_token: Option<String>,
    /// Connection timeout for each member [default and minimum: 10s]
    #[arg(long, value_name = "TIME", env = "ETCDCTL_DIAL_TIMEOUT", value_parser = duration::parse)]
    dial_timeout: Option<Duration>,
    /// Timeout for each request [default and minimum: 2m]
    #[arg(long, value_name = "TIME", env = "ETCDCTL_COMMAND_TIMEOUT", value_parser = duration::parse)]
    command_timeout: Option<Duration>,
    /// Not supported
    #[arg(long, short, env = "ETCDCTL_DISCOVERY_SRV", hide = true)]
    discovery_srv: Option<String>,
}

impl fmt::Debug for EtcdFlags {
    /// Omits all fields, because they include passwords and tokens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdFlags").finish_non_exhaustive()
    }
}

impl EtcdFlags {
    fn into_options(self) -> Result<EtcdOptions, Failure> {
        let login = self.login()?;
        if self.discovery_srv.is_some() && self.urls.is_none() {
            let message = "members are not looked up in DNS; give a client URL from `etcdctl member list` as an argument";
            return Err(Failure::new(EXIT_USAGE, message));
        }

        let given_urls = self.urls.or(self.endpoints);
        let urls = given_urls.as_deref().unwrap_or("127.0.0.1:2379");
        let mut options = EtcdOptions::new(split_list(urls).map(str::to_owned).collect());

        // Never shorten the default timeouts: values that suit etcdctl are too short for a
        // migration.
        let at_least = |minimum, given: Option<Duration>| given.unwrap_or_default().max(minimum);
        options.ca = self.cacert;
        options.certificate = self.cert.zip(self.key);
        options.skip_verify = self.insecure_skip_tls_verify == Some(true);
        options.prefers_tls = self.insecure_transport == Some(false);
        options.login = login;
        options.connect_timeout = at_least(options.connect_timeout, self.dial_timeout);
        options.call_timeout = at_least(options.call_timeout, self.command_timeout);
        Ok(options)
    }

    fn login(&self) -> Result<Option<EtcdLogin>, Failure> {
        if let Some(token) = &self.auth_jwt_token {
            return Ok(Some(EtcdLogin::Token(token.clone())));
        }
        let Some(user) = self.user.as_deref() else {
            return Ok(None);
        };

        // If the password is given separately, do not split the user name at a colon.
        let with_separate_password = self.password.as_deref().map(|password| (user, password));
        let Some((name, password)) = with_separate_password.or_else(|| user.split_once(':')) else {
            let message = "the user of etcd has no password; set ETCDCTL_PASSWORD";
            return Err(Failure::new(EXIT_USAGE, message));
        };
        Ok(Some(EtcdLogin::Password {
            name: name.to_owned(),
            password: password.to_owned(),
        }))
    }
}

pub(crate) fn run_from_etcd(flags: FromEtcdFlags) -> Result<(), Failure> {
    let options = flags.etcd.into_options()?;
    let out = &flags.out;

    let partial_file = BackupWriter::temp_path_for(out);
    exit_on_signal(move || {
        // Ignore the error if the partial backup file does not exist yet.
        let _ = partial_file.map(std::fs::remove_file);
        "nothing was written, and etcd is unchanged".into()
    })?;

    let mut copy_options = FromEtcdOptions::default();
    copy_options.force = flags.force;
    copy_options.allow_writes = flags.allow_writes;
    copy_options.without_users = flags.without_users;
    let (moved, users) = run_migration(from_etcd(&options, out, copy_options))?;

    let mut text = migration_summary(&moved);
    text += &if flags.without_users {
        USERS_NOT_COPIED_NOTE.to_owned()
    } else {
        users_summary(&users)
    };
    // Warn if the data takes over half of the default storage quota, because a restored cluster
    // would soon reject new keys.
    if moved.state_bytes > ServerConfig::joining(0, "", "").state_max / 2 {
        let size = bytes_text(moved.state_bytes);
        text += &format!("the data takes {size}: start the nodes with a --state-max well above\n");
    }
    let file = quote_path(out);
    text += &format!(
        "written to {file}; next, run raft-kv restore {file} --data-dir DIR --id N --cluster …, for every node of the new cluster\n"
    );

    // Print the summary to standard error if standard output carries the backup.
    let _ = if is_stdout(out) {
        std::io::stderr().write_all(text.as_bytes())
    } else {
        std::io::stdout().write_all(text.as_bytes())
    };
    Ok(())
}

pub(crate) fn run_to_etcd(flags: ToEtcdFlags) -> Result<(), Failure> {
    let options = flags.etcd.into_options()?;
    exit_on_signal(|| "etcd may have a part of the keys: start again with a new cluster".into())?;
    let moved = run_migration(to_etcd(
        &flags.snapshot,
        &options,
        flags.allow_lower_revisions,
    ))?;
    let _ =
        std::io::stdout().write_all((migration_summary(&moved) + USERS_NOT_COPIED_NOTE).as_bytes());
    Ok(())
}

fn run_migration<T>(migration: impl Future<Output = Result<T, MoveError>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(EXIT_OTHER, error.to_string()))?;
    runtime.block_on(migration).map_err(|error| {
        let status = match &error {
            MoveError::Usage(_)
            | MoveError::NotEmpty { .. }
            | MoveError::LowerRevision { .. }
            | MoveError::TooLarge { .. } => EXIT_USAGE,
            MoveError::Backup(error) if error.is_wrong_input() => EXIT_USAGE,
            MoveError::Writer(error) if error.is_unsuitable_path() => EXIT_USAGE,
            MoveError::Backup(BackupError::Io { .. }) => EXIT_OTHER,
            MoveError::Backup(_) | MoveError::Unfit { .. } => EXIT_DATA,
            _ => EXIT_OTHER,
        };
        let hint = match &error {
            MoveError::Backup(error) => advice::for_backup(error).map(str::to_owned),
            _ => None,
        };
        Failure {
            hint,
            ..Failure::new(status, error.to_string())
        }
    })
}

fn migration_summary(moved: &Moved) -> String {
    let keys = counted(moved.keys, "key");
    let leases = counted(moved.leases, "lease");
    let mut text = format!(
        "copied {keys} and {leases} of revision {}\n",
        moved.revision
    );
    if moved.expired_keys > 0 {
        let expired = counted(moved.expired_keys, "key");
        text += &format!("left out {expired}, whose leases have expired or been revoked\n");
    }
    text
}

/// Describes the copied users and roles, and what an operator must do before clients can log in.
fn users_summary(
    CopiedUsers {
        access, left_out, ..
    }: &CopiedUsers,
) -> String {
    let users = counted(access.users.len() as u64, "user");
    let roles = counted(access.roles.len() as u64, "role");
    let mut text = format!("copied {users} and {roles}\n");
    for line in left_out {
        text += &format!("left out {line}\n");
    }

    if access.auth_enabled {
        text += "authentication is enabled, as it was in etcd: start the nodes with --tls-dir, and with --common-name-users if clients log in by certificate\n";
    }
    if !access.users.is_empty() {
        let names: Vec<&str> = access.users.keys().map(String::as_str).collect();
        text += &format!(
            "etcd does not reveal passwords; with the certificate of admin, run `etcdctl user passwd NAME` for those of these users who need one: {}\n",
            names.join(", ")
        );
    }
    text
}
