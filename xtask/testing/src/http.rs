//! The HTTP/1.1 client of tests and tools: ureq, configured for servers on this machine.
//!
//! It ignores the proxy variables of the environment. A response with an error status is a
//! [`Response`] like any other.

use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use ureq::config::RedirectAuthHeaders;
use ureq::http::{self, HeaderMap, Request};
use ureq::tls::{Certificate, ClientCert, PrivateKey, TlsConfig};
use ureq::{Agent, Body, BodyReader};

/// How long a server may be silent. kube-apiserver gives a request up after a minute.
const TIMEOUT: Duration = Duration::from_secs(70);

/// Enough for each thread of a load to keep its connection.
const IDLE_CONNECTIONS_MAX: usize = 64;

/// The lines of a response that is still arriving.
pub type Lines = io::Lines<BufReader<BodyReader<'static>>>;

/// A client for one server. Its clones share a connection pool.
#[derive(Clone)]
pub struct Http {
    agent: Agent,
    /// The start of each URL, such as `https://127.0.0.1:7101`.
    origin: String,
    headers: Vec<(String, String)>,
}

impl Http {
    /// Creates a client without TLS. `address` is `HOST:PORT`.
    pub fn plain(address: &str) -> Http {
        Http::new(format!("http://{address}"), TlsConfig::default())
    }

    /// Creates a client that trusts the CAs in `tls_dir`, and presents no certificate.
    pub fn tls(address: &str, tls_dir: &Path) -> Result<Http> {
        let tls = tls_config(tls_dir, None)?;
        Ok(Http::new(format!("https://{address}"), tls))
    }

    /// Creates a client that trusts the CAs in `tls_dir`, and presents the certificate there.
    pub fn mutual_tls(address: &str, tls_dir: &Path) -> Result<Http> {
        let tls = tls_config(tls_dir, Some(client_certificate(tls_dir)?))?;
        Ok(Http::new(format!("https://{address}"), tls))
    }

    fn new(origin: String, tls: TlsConfig) -> Http {
        let config = Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .redirect_auth_headers(RedirectAuthHeaders::SameHost)
            .timeout_per_read(Some(TIMEOUT))
            .timeout_per_write(Some(TIMEOUT))
            .max_idle_connections(IDLE_CONNECTIONS_MAX)
            .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
            .tls_config(tls);

        Http {
            agent: config.build().into(),
            origin,
            headers: Vec::new(),
        }
    }

    /// Returns a client that adds this header to each request.
    #[must_use]
    pub fn with_header(&self, name: &str, value: &str) -> Http {
        let mut client = self.clone();
        client.headers.push((name.to_owned(), value.to_owned()));
        client
    }

    /// Sends a GET request, and waits for the whole response.
    pub fn get(&self, path: &str) -> Result<Response> {
        self.send("GET", path, &[])
    }

    /// Sends a POST request, and waits for the whole response.
    pub fn post(&self, path: &str, body: &str) -> Result<Response> {
        self.send("POST", path, body.as_bytes())
    }

    /// Sends a request with any method, and waits for the whole response. Only POST and PUT
    /// requests have a body.
    pub fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<Response> {
        let (head, body) = self.start(method, path, body)?.into_parts();
        Ok(Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body: body.into_with_config().read_to_vec()?,
        })
    }

    /// Sends a POST request whose response does not end, such as a watch. Fails unless the status
    /// is 200.
    pub fn stream(&self, path: &str, body: &str) -> Result<Lines> {
        let (head, body) = self.start("POST", path, body.as_bytes())?.into_parts();
        ensure!(head.status == 200, "status {}, and no stream", head.status);
        Ok(BufReader::new(body.into_reader()).lines())
    }

    /// Sends a request, and waits for the head of the response.
    fn start(&self, method: &str, path: &str, body: &[u8]) -> Result<http::Response<Body>> {
        let url = format!("{}{path}", self.origin);
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }

        match method {
            "POST" | "PUT" => Ok(self.agent.run(request.body(body)?)?),
            _ => Ok(self.agent.run(request.body(())?)?),
        }
    }
}

/// A complete response.
#[derive(Debug)]
pub struct Response {
    /// The status code, such as 200.
    pub status: u16,
    /// The header fields.
    pub headers: HeaderMap,
    /// The body, without its transfer encoding.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the body as text. Invalid UTF-8 is replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the body if the status means success, and otherwise [`Response::error`].
    pub fn success(self) -> Result<Vec<u8>> {
        ensure!(self.status < 300, self.error());
        Ok(self.body)
    }

    /// Returns an error with the status and the body.
    pub fn error(&self) -> anyhow::Error {
        let text = self.text().replace(char::is_control, " ");
        anyhow!("status {}: {text}", self.status)
    }
}

fn tls_config(tls_dir: &Path, certificate: Option<ClientCert>) -> Result<TlsConfig> {
    let mut roots = Vec::new();
    for authority in CertificateDer::pem_file_iter(tls_dir.join("ca.crt"))? {
        roots.push(Certificate::from_der(&authority?).to_owned());
    }

    let config = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(provider()))
        .root_certs(roots.into())
        .client_cert(certificate);
    Ok(config.build())
}

fn client_certificate(tls_dir: &Path) -> Result<ClientCert> {
    let certificate = CertificateDer::from_pem_file(tls_dir.join("tls.crt"))?;
    let chain = [Certificate::from_der(&certificate).to_owned()];
    let key = std::fs::read(tls_dir.join("tls.key"))?;

    // During a renewal, the key may not match the certificate. ureq would panic then.
    let key_der = PrivateKeyDer::from_pem_slice(&key)?;
    CertifiedKey::from_der(vec![certificate], key_der, &provider())?;

    let key = PrivateKey::from_pem(&key)?;
    Ok(ClientCert::new_with_certs(&chain, key))
}

#[expect(deprecated, reason = "this client needs no post-quantum key exchange")]
fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
