//! A client of the application. `xtask/soak-app/src/service.rs` describes the requests.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, bail};

/// How long to wait for a response. The application's own timeout is much shorter.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Connection(BufReader<TcpStream>);

/// The outcome of a request, with the reason if it has failed.
pub(super) enum Outcome<T> {
    Done(T),
    Rejected(String),
    Unknown(String),
}

/// The notes of one writer.
pub(super) struct Listing {
    /// The number of notes that were ever added.
    pub(super) count: usize,
    /// The notes that the application still keeps, oldest first.
    pub(super) kept: Vec<String>,
}

impl Listing {
    /// How many notes the application keeps.
    pub(super) const KEPT: usize = 64;

    fn parse(reply: &str) -> Result<Listing> {
        let mut words = reply.split_terminator(' ');
        Ok(Listing {
            count: words.next().unwrap_or_default().parse()?,
            kept: words.map(str::to_owned).collect(),
        })
    }
}

impl<T> Outcome<T> {
    pub(super) fn done(self) -> Result<T> {
        match self {
            Outcome::Done(reply) => Ok(reply),
            Outcome::Rejected(why) | Outcome::Unknown(why) => bail!("{why}"),
        }
    }
}

impl Connection {
    /// Connects to the application whose node has this address.
    pub(super) fn open(endpoint: &str) -> Result<Connection> {
        let stream = TcpStream::connect(endpoint.replace("127.0.0.1", "127.0.0.2"))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Connection(BufReader::new(stream)))
    }

    /// Adds a note, and returns its position.
    pub(super) fn add(&mut self, writer: usize, note: &str) -> Result<Outcome<usize>> {
        self.ask(
            &format!("add {writer} {note}\n"),
            |reply| Ok(reply.parse()?),
        )
    }

    pub(super) fn list(&mut self, writer: usize) -> Result<Outcome<Listing>> {
        self.ask(&format!("list {writer}\n"), Listing::parse)
    }

    /// The bytes that the Rust code of the application has allocated and not freed.
    pub(super) fn heap_bytes(&mut self) -> Result<u64> {
        self.ask("heap\n", |reply| Ok(reply.parse()?))?.done()
    }

    /// Sends a request, and parses the response. Fails only if the application misbehaves.
    fn ask<T>(&mut self, request: &str, parse: fn(&str) -> Result<T>) -> Result<Outcome<T>> {
        let mut line = String::new();
        let sent = self.0.get_mut().write_all(request.as_bytes());
        let received = sent.and_then(|()| self.0.read_line(&mut line));
        if received.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            bail!("the request `{:.20}` hangs", request.trim_end());
        }

        let Some(response) = line.strip_suffix('\n') else {
            return Ok(Outcome::Unknown("the program has ended".to_owned()));
        };
        match response.split_once(' ') {
            Some(("ok", reply)) => Ok(Outcome::Done(parse(reply).context("an invalid reply")?)),
            Some(("refused", why)) => Ok(Outcome::Rejected(why.to_owned())),
            Some(("unknown", why)) => Ok(Outcome::Unknown(why.to_owned())),
            _ => bail!("the request `{:.20}` has {response}", request.trim_end()),
        }
    }
}
