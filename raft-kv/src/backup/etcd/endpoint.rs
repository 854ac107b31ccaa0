//! The connection options and endpoint URLs of an etcd cluster. They mean the same as for
//! `etcdctl`.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use raft_kv_api::host_of;

use super::MoveError;

/// The options for connecting to an etcd cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EtcdOptions {
    /// The client URLs of members, such as `https://HOST:PORT`, `HOST:PORT` or `unix://PATH`. The
    /// first member that responds is used.
    pub endpoints: Vec<String>,
    /// The PEM file with the CAs or the certificates of the members. By default, the CAs of the
    /// system are trusted.
    pub ca: Option<PathBuf>,
    /// The PEM files with the certificate and the key of this client, if etcd asks for one.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Accept any certificate. An attacker in the network can then read and change all data.
    pub skip_verify: bool,
    /// Use TLS for endpoints without a scheme. `ca`, `certificate` and `skip_verify` each imply
    /// this.
    pub prefers_tls: bool,
    /// The credentials of this client, if etcd has authentication enabled.
    pub login: Option<EtcdLogin>,
    /// The time limit for connecting to each endpoint. Default 10 s.
    pub connect_timeout: Duration,
    /// The time limit of each call. Default 2 minutes.
    pub call_timeout: Duration,
}

/// The credentials with which a client authenticates to etcd.
#[derive(Clone)]
pub enum EtcdLogin {
    /// A user with a password.
    Password {
        /// The name of the user.
        name: String,
        /// The password of the user.
        password: String,
    },
    /// A token that etcd accepts.
    Token(String),
}

impl fmt::Debug for EtcdLogin {
    /// Omits the password and the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdLogin").finish_non_exhaustive()
    }
}

impl EtcdOptions {
    /// The options for these endpoints, without certificates and without a user.
    #[must_use]
    pub fn new(endpoints: Vec<String>) -> Self {
        Self {
            endpoints,
            ca: None,
            certificate: None,
            skip_verify: false,
            prefers_tls: false,
            login: None,
            connect_timeout: Duration::from_secs(10),
            call_timeout: Duration::from_secs(120),
        }
    }

    pub(super) fn parse_endpoints(&self) -> Result<Vec<Endpoint>, MoveError> {
        let has_files = self.ca.is_some() || self.certificate.is_some();
        let prefers_tls = self.prefers_tls || self.skip_verify || has_files;
        let parse = |text: &String| {
            Endpoint::parse(text.trim(), prefers_tls).ok_or_else(|| {
                // Keep only the text after `@` for the error message, because a password may
                // precede it.
                let text = text.rsplit('@').next().unwrap_or_default();
                MoveError::Usage(format!(
                    "{text:?} is not a client URL of etcd; use one such as https://10.0.0.1:2379"
                ))
            })
        };
        self.endpoints.iter().map(parse).collect()
    }
}

/// The parsed client URL of an etcd member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// `HOST:PORT`, or the path of a Unix socket.
    pub(super) address: String,
    pub(super) is_unix: bool,
    pub(super) uses_tls: bool,
}

impl Endpoint {
    fn parse(text: &str, prefers_tls: bool) -> Option<Self> {
        let (scheme, rest) = match (text.split_once("://"), text.split_once(':')) {
            (Some(parts), _) | (_, Some(parts @ ("unix" | "unixs", _))) => parts,
            _ => ("", text),
        };
        let (is_unix, uses_tls) = match scheme.to_ascii_lowercase().as_str() {
            "" => (false, prefers_tls),
            "http" => (false, false),
            "https" => (false, true),
            "unix" => (true, prefers_tls),
            "unixs" => (true, true),
            _ => return None,
        };

        let address = if is_unix {
            rest.to_owned()
        } else {
            host_and_port(rest, uses_tls)?
        };
        if address.is_empty() {
            return None;
        }
        Some(Self {
            address,
            is_unix,
            uses_tls,
        })
    }

    /// The host name that the member's certificate must have. For a Unix socket, it is the file
    /// name.
    pub(super) fn host(&self) -> &str {
        host_of(self.address.rsplit('/').next().unwrap_or_default())
    }

    /// The scheme and authority for the URI of each request.
    pub(super) fn origin(&self) -> String {
        let scheme = if self.uses_tls { "https" } else { "http" };
        let authority = if self.is_unix {
            "localhost"
        } else {
            &self.address
        };
        format!("{scheme}://{authority}")
    }
}

/// Takes `HOST:PORT` from what follows the scheme of a URL.
fn host_and_port(rest: &str, uses_tls: bool) -> Option<String> {
    let uri: hyper::Uri = format!("http://{rest}").parse().ok()?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    let has_no_port = uri.authority()?.as_str().ends_with(host);
    let port = match uri.port_u16() {
        Some(port) => port,
        None if uses_tls && has_no_port => 443,
        None => return None,
    };
    Some(format!("{host}:{port}"))
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_unix { "unix" } else { "http" };
        let secure = if self.uses_tls { "s" } else { "" };
        write!(f, "{scheme}{secure}://{}", self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_urls_are_parsed_as_etcdctl_parses_them() {
        for (text, prefers_tls, url, host) in [
            ("a:1", false, "http://a:1", "a"),
            ("a:1", true, "https://a:1", "a"),
            ("http://a:1/", true, "http://a:1", "a"),
            ("HTTPS://[::1]:1", false, "https://[::1]:1", "::1"),
            ("https://root:secret@a", false, "https://a:443", "a"),
            ("unix:///run/etcd", false, "unix:///run/etcd", "etcd"),
            ("unix:etcd", true, "unixs://etcd", "etcd"),
            ("unixs://a:1", false, "unixs://a:1", "a"),
        ] {
            let endpoint = Endpoint::parse(text, prefers_tls).unwrap();
            assert_eq!(endpoint.to_string(), url);
            assert_eq!(endpoint.host(), host);
        }

        for text in [
            "",
            "a",
            "ftp://a:1",
            "https://a:x",
            "unix:",
            "x://r:secret@a",
        ] {
            let options = EtcdOptions::new(vec![text.into()]);
            let error = options.parse_endpoints().unwrap_err().to_string();
            assert!(error.contains("not a client URL"), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
