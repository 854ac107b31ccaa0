//! The `certs` command: creates the certificates of a cluster, and shows when they expire. It needs
//! no cluster.

#[cfg(feature = "tls")]
pub(super) mod authority;
#[cfg(feature = "tls")]
pub(super) mod create;
#[cfg(feature = "tls")]
mod name_constraints;
#[cfg(feature = "tls")]
mod new_user;
#[cfg(feature = "tls")]
pub(super) mod owner;
#[cfg(feature = "tls")]
pub(super) mod pem_files;
#[cfg(feature = "tls")]
mod renew;
#[cfg(feature = "tls")]
pub(super) mod show;
#[cfg(feature = "tls")]
pub(super) mod staged_files;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use raft_net_tcp::advanced::is_user_name;

#[cfg(feature = "tls")]
pub(super) use self::new_user::add_with_certificate;
#[cfg(feature = "tls")]
use self::{authority::Ca, staged_files::StagedFiles};
#[cfg(not(feature = "tls"))]
use crate::failure::Failure;
use crate::failure::Outcome;
use crate::output::Output;

/// The default for how long a CA is valid, in days.
pub(super) const CA_DAYS_DEFAULT: u32 = 3650;
/// The default for how long the certificate of a node or a user is valid, in days.
pub(super) const CERTIFICATE_DAYS_DEFAULT: u32 = 365;

/// Create certificates for mutual TLS, and show when they expire
///
/// A cluster has one certificate authority (CA), which signs the certificates of its nodes and
/// users. Each certificate has its own directory, with the files ca.crt, tls.crt and tls.key.
/// Copy it to the machine that needs it, and pass it to `raft-kv serve` or raft-cli with
/// --tls-dir.
///
/// To renew a single certificate, create it again. For a new cluster, use `raft-cli init`.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Example:
  raft-cli certs ca
  raft-cli certs node 1 2 3
  raft-cli certs client admin web
  raft-cli certs renew
  raft-cli certs show")]
pub(crate) enum CertsCommand {
    /// Create a certificate authority
    ///
    /// Use a separate CA for each cluster, because a CA can issue a certificate for any node or
    /// user. Keep its private key, ca/ca.key, offline. An existing CA is never replaced.
    Ca {
        #[command(flatten)]
        directory: Directory,
        /// Days until it expires
        #[arg(
            long,
            value_name = "N",
            default_value_t = CA_DAYS_DEFAULT,
            value_parser = days_parser()
        )]
        days: u32,
    },
    /// Create or renew the certificates of nodes
    ///
    /// The files of node 1 go into the directory node-1. A certificate for '*' is valid for any
    /// node, so that all replicas of a Kubernetes StatefulSet can use the same secret.
    Node {
        /// Ids of the nodes, or '*'
        #[arg(value_name = "ID", required = true)]
        ids: Vec<NodeId>,
        /// Host name or IP address (SAN) for etcd clients, browsers, curl and Prometheus [default:
        /// the hosts in the existing certificate]
        ///
        /// Nodes and raft-cli do not need a host name. The names localhost, 127.0.0.1 and ::1 are
        /// always included.
        #[arg(long = "host", value_name = "NAME", value_parser = parse_host)]
        hosts: Vec<String>,
        #[command(flatten)]
        directory: Directory,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Create or renew client certificates for users
    Client {
        /// Names of the users: letters from a to z, digits and hyphens
        #[arg(value_name = "NAME", required = true, value_parser = parse_user_name)]
        names: Vec<String>,
        #[command(flatten)]
        directory: Directory,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Renew the certificates of all nodes and users
    ///
    /// Each gets a new key, and keeps its owner, its hosts and the CAs that it trusts. Copy the
    /// directories to their machines afterwards. The old certificates stay valid until they expire.
    Renew {
        /// Stop trusting the CAs in this file, as the last step of a CA rotation
        #[arg(long, value_name = "FILE")]
        drop_ca: Option<PathBuf>,
        #[command(flatten)]
        directory: Directory,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// List certificates with their owners and expiry dates
    ///
    /// Exit with status 10 if a certificate has less than a quarter of its lifetime left, and less
    /// than 30 days. A CA is listed once, even if several files have it.
    Show {
        /// Files or directories [default: the value of --dir]
        #[arg(value_name = "PATH", conflicts_with = "dir")]
        paths: Vec<PathBuf>,
        #[command(flatten)]
        directory: Directory,
    },
}

#[derive(Args, Debug)]
pub(crate) struct Directory {
    /// Directory that contains all certificates
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub(super) dir: PathBuf,
}

#[derive(Args, Debug)]
pub(crate) struct Lifetime {
    /// Days until the certificates expire
    #[arg(
        long,
        value_name = "N",
        default_value_t = CERTIFICATE_DAYS_DEFAULT,
        value_parser = days_parser()
    )]
    days: u32,
}

#[cfg(feature = "tls")]
pub(crate) fn certs(command: CertsCommand, output: &mut Output) -> Outcome {
    let mut files = StagedFiles::default();
    let created = match command {
        CertsCommand::Ca { directory, days } => {
            Ca::create(&directory.dir, days, &mut files)?;
            vec![directory.dir.join("ca")]
        }
        CertsCommand::Node {
            ids,
            hosts,
            directory: Directory { dir },
            lifetime: Lifetime { days },
        } => {
            let ca = Ca::open(&dir)?;
            let create = |id| create::node(&ca, &dir, id, &hosts, days, &mut files);
            ids.into_iter().map(create).collect::<Result<_, _>>()?
        }
        CertsCommand::Client {
            names,
            directory: Directory { dir },
            lifetime: Lifetime { days },
        } => {
            let ca = Ca::open(&dir)?;
            let create = |name: String| create::client(&ca, &dir, &name, days, &mut files);
            names.into_iter().map(create).collect::<Result<_, _>>()?
        }
        CertsCommand::Renew {
            drop_ca,
            directory: Directory { dir },
            lifetime: Lifetime { days },
        } => renew::renew_all(&dir, days, drop_ca.as_deref(), &mut files)?,
        CertsCommand::Show {
            mut paths,
            directory,
        } => {
            if paths.is_empty() {
                paths.push(directory.dir);
            }
            let certificates = show::find_certificates(&paths)?;
            // Report an expiring certificate before a print error, because a closed pipe counts as
            // success.
            let printed = show::print_certificates(&certificates, output);
            return show::check_renewal_due(&certificates).and(printed);
        }
    };
    files.commit()?;

    // Read from the new files, so the output shows what they really contain.
    show::print_certificates(&show::find_certificates(&created)?, output)
}

#[cfg(not(feature = "tls"))]
pub(crate) fn certs(_: CertsCommand, _: &mut Output) -> Outcome {
    Err(no_tls_failure())
}

#[cfg(not(feature = "tls"))]
#[expect(clippy::unused_async, reason = "the function with TLS needs it")]
pub(super) async fn add_with_certificate(
    _: &mut crate::context::Context,
    _: &std::path::Path,
    _: &str,
    _: impl AsyncFnOnce(&mut crate::context::Context) -> Outcome,
) -> Outcome {
    Err(no_tls_failure())
}

/// The failure of a command that creates certificates, in a build without TLS.
#[cfg(not(feature = "tls"))]
pub(super) fn no_tls_failure() -> Failure {
    Failure::usage(raft_kv_api::release::NO_TLS_MESSAGE)
        .hint("cargo install --locked --path raft-cli")
}

/// The node that a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeId {
    One(u64),
    Any,
}

impl std::str::FromStr for NodeId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<NodeId, Self::Err> {
        match text.parse() {
            _ if text == "*" => Ok(NodeId::Any),
            Ok(id @ 1..) => Ok(NodeId::One(id)),
            _ => Err("expected the id of a node, such as 1, or '*' for any node"),
        }
    }
}

fn days_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=36_500)
}

/// Parses the name of a user. The name also becomes a directory, next to those of the CA and the
/// nodes.
fn parse_user_name(name: &str) -> Result<String, &'static str> {
    if !is_user_name(name) {
        return Err(
            "expected 1 to 63 letters from a to z, digits or hyphens; a user with another name needs `raft-cli user token`",
        );
    }
    if name == "ca" || name.starts_with("node-") {
        return Err("the CA and the nodes use directories with such names");
    }
    Ok(name.to_owned())
}

/// Parses a host name, which may start with `*.`, or an IP address. Rejects the reserved names that
/// identify nodes and users, with which a node could impersonate a user.
pub(super) fn parse_host(name: &str) -> Result<String, String> {
    if name.parse::<IpAddr>().is_ok() {
        return Ok(name.to_owned());
    }

    // Lowercase the host name, so that capitals cannot get around the reserved names below.
    let name = name.to_ascii_lowercase();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let mut labels = name.strip_prefix("*.").unwrap_or(&name).split('.');
    // Enforce the length limits of DNS names (RFC 1035 §2.3.4).
    if name.len() > 253
        || !labels.all(|label| (1..=63).contains(&label.len()) && label.chars().all(is_allowed))
    {
        return Err("expected a host name or an IP address, without a port".to_owned());
    }

    if name.ends_with("raft-kv.internal") {
        return Err("names that end in raft-kv.internal are reserved".to_owned());
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_or_reserved_user_and_host_names_are_rejected() {
        let long = "a".repeat(64);
        for name in ["a", "web-2", &long[1..]] {
            assert_eq!(parse_user_name(name).as_deref(), Ok(name));
        }
        for name in [
            "", "-a", "a-", "A", "a.b", "ü", "a/b", &long, "ca", "node-1",
        ] {
            assert!(parse_user_name(name).is_err(), "{name}");
        }
        for name in ["kv1", "*.kv.example", "10.0.0.1", "::1", "a_b.c"] {
            assert_eq!(parse_host(name).as_deref(), Ok(name));
        }
        for name in [
            "",
            "kv1:7101",
            "http://kv1",
            "a..b",
            "a.",
            "*",
            "a.*.b",
            "ü",
            &long,
            "admin.user.raft-kv.internal",
            "2.node.RAFT-KV.internal",
            "*.raft-kv.internal",
        ] {
            assert!(parse_host(name).is_err(), "{name}");
        }
    }
}
