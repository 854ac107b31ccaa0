//! A small client for HTTP/1.1 over TLS, for servers on this machine.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

pub(crate) const JSON: &str = "application/json";

/// Longer than the minute after which the API server gives up a request.
const TIMEOUT: Duration = Duration::from_secs(70);

/// The API server closes a connection that was idle for three times as long.
const IDLE_MAX: Duration = Duration::from_secs(30);

type Connection = BufReader<StreamOwned<ClientConnection, TcpStream>>;

/// A client for one port. Threads can share it; each request has a connection to itself.
pub(crate) struct Https {
    port: u16,
    tls: Arc<ClientConfig>,
    /// Connections, and when they were last used.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) body: Vec<u8>,
}

impl Https {
    /// A client with the certificate in `tls_dir`.
    pub(crate) fn new(port: u16, tls_dir: &Path) -> Result<Https> {
        let file = |name| tls_dir.join(name);
        let mut roots = RootCertStore::empty();
        for authority in CertificateDer::pem_file_iter(file("ca.crt"))? {
            roots.add(authority?)?;
        }
        let chain = vec![CertificateDer::from_pem_file(file("tls.crt"))?];

        #[expect(deprecated, reason = "this client needs no post-quantum key exchange")]
        let provider = rustls::crypto::ring::default_provider();
        let tls = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(file("tls.key"))?)?;

        Ok(Https {
            port,
            tls: Arc::new(tls),
            idle: Mutex::default(),
        })
    }

    /// Sends a request such as `GET /version`. `media` is the type of both bodies.
    pub(crate) fn send(&self, request: &str, media: &str, body: &[u8]) -> Result<Response> {
        let idle = self.idle().pop();
        let mut connection = match idle {
            Some((connection, used)) if used.elapsed() < IDLE_MAX => connection,
            _ => self.connect()?,
        };

        write_request(&mut connection, request, media, body)?;
        let response = read_response(&mut connection)?;

        self.idle().push((connection, Instant::now()));
        Ok(response)
    }

    /// Sends a request whose response does not end, such as a watch, on a new connection.
    pub(crate) fn stream(&self, request: &str, media: &str, body: &[u8]) -> Result<Lines> {
        let mut connection = self.connect()?;
        write_request(&mut connection, request, media, body)?;

        let Head { status, length } = read_head(&mut connection)?;
        ensure!(
            status == 200 && length.is_none(),
            "status {status}, and no stream"
        );
        Ok(Lines {
            connection,
            received: Vec::new(),
        })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Connection, Instant)>> {
        self.idle.lock().expect("no thread panics with the lock")
    }

    fn connect(&self) -> Result<Connection> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let tls = ClientConnection::new(self.tls.clone(), Ipv4Addr::LOCALHOST.into())?;
        Ok(BufReader::new(StreamOwned::new(tls, socket)))
    }
}

impl Response {
    /// The body, if the request has succeeded.
    pub(crate) fn success(self) -> Result<Vec<u8>> {
        ensure!(self.status < 300, self.error());
        Ok(self.body)
    }

    pub(crate) fn error(&self) -> anyhow::Error {
        let text = String::from_utf8_lossy(&self.body).replace(char::is_control, " ");
        anyhow!("status {}: {text}", self.status)
    }
}

/// The body of a response that is still arriving.
pub(crate) struct Lines {
    connection: Connection,
    received: Vec<u8>,
}

impl Lines {
    /// Waits for the next line. Fails at the end of the body.
    pub(crate) fn read(&mut self) -> Result<Vec<u8>> {
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                return Ok(self.received.drain(..=end).collect());
            }

            let length = read_chunk(&mut self.connection, &mut self.received)?;
            ensure!(length > 0, "the stream has ended");
        }
    }
}

struct Head {
    status: u16,
    /// Without a length, the body comes in chunks.
    length: Option<usize>,
}

fn write_request(
    connection: &mut Connection,
    request: &str,
    media: &str,
    body: &[u8],
) -> Result<()> {
    let head = format!(
        "{request} HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: {media}\r\nContent-Type: {media}\r\n\
         Content-Length: {}\r\n\r\n",
        body.len()
    );
    let stream = connection.get_mut();
    stream.write_all(&[head.as_bytes(), body].concat())?;
    Ok(())
}

fn read_response(stream: &mut impl BufRead) -> Result<Response> {
    let Head { status, length } = read_head(stream)?;

    let mut body = Vec::new();
    match length {
        Some(length) => read_onto(stream, length, &mut body)?,
        None => while read_chunk(stream, &mut body)? > 0 {},
    }
    Ok(Response { status, body })
}

fn read_head(stream: &mut impl BufRead) -> Result<Head> {
    let first = read_line(stream)?;
    let status = first.split(' ').nth(1).context("no status")?.parse()?;

    let mut length = None;
    loop {
        match read_line(stream)?.to_lowercase().split_once(": ") {
            Some(("content-length", bytes)) => length = Some(bytes.parse()?),
            Some(_) => {}
            None => return Ok(Head { status, length }),
        }
    }
}

/// Appends a chunk to `body`, and returns its length. The last one is empty.
fn read_chunk(stream: &mut impl BufRead, body: &mut Vec<u8>) -> Result<usize> {
    let length = usize::from_str_radix(&read_line(stream)?, 16)?;
    read_onto(stream, length, body)?;
    read_line(stream)?;
    Ok(length)
}

fn read_line(stream: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(stream.read_line(&mut line)? > 0, "the connection has ended");
    Ok(line.trim_end().to_owned())
}

fn read_onto(stream: &mut impl Read, length: usize, body: &mut Vec<u8>) -> Result<()> {
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes)?;
    body.append(&mut bytes);
    Ok(())
}
