//! Serves the page that shows the cluster, and takes commands from it.
//!
//! | request | response |
//! |---|---|
//! | `GET /`, `/NAME` | the files in the folder `page` |
//! | `GET /feed?after=N` | the cluster as it is now, with the messages after number N |
//! | `POST /do` | runs the commands in the body, one for each line |
//!
//! The last two need the token that only the terminal shows, because other pages in the same browser
//! can reach 127.0.0.1 too. Each run has a new token, so a tab never mixes two clusters.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::feed::Feed;
use super::page_command::PageCommand;
use super::session::Input;

const REQUEST_BYTES_MAX: u64 = 8 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const HEADERS: &str = "Cache-Control: no-store\r\n\
    Connection: close\r\n\
    Content-Security-Policy: default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
    Referrer-Policy: no-referrer\r\n\
    X-Content-Type-Options: nosniff\r\n";

/// The paths and the texts of the page's scripts.
const SCRIPTS: [(&str, &str); 9] = [
    ("/cluster.js", include_str!("page/cluster.js")),
    ("/commands.js", include_str!("page/commands.js")),
    ("/dom.js", include_str!("page/dom.js")),
    ("/exercises.js", include_str!("page/exercises.js")),
    ("/guide.js", include_str!("page/guide.js")),
    ("/logs.js", include_str!("page/logs.js")),
    ("/main.js", include_str!("page/main.js")),
    ("/stage.js", include_str!("page/stage.js")),
    ("/story.js", include_str!("page/story.js")),
];

/// The web server of the page.
pub(super) struct Page {
    port: u16,
    token: String,
    feed: Arc<Feed>,
    /// Commands go to the same channel as those from standard input.
    inputs: Sender<Input>,
}

struct Request {
    method: String,
    target: String,
    /// Names are in lower case.
    headers: BTreeMap<String, String>,
    body: String,
}

/// Status, content type and body.
type Response = (&'static str, &'static str, String);

impl Page {
    /// Starts to serve the page. Returns its address.
    ///
    /// # Errors
    /// If there is no port or no random number.
    pub(super) fn serve(
        listener: TcpListener,
        feed: Arc<Feed>,
        inputs: Sender<Input>,
    ) -> Result<String> {
        let page = Arc::new(Page {
            port: listener.local_addr()?.port(),
            token: random_token()?,
            feed,
            inputs,
        });
        let address = format!("http://127.0.0.1:{}/#{}", page.port, page.token);

        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let page = Arc::clone(&page);
                thread::spawn(move || page.handle(&stream));
            }
        });
        Ok(address)
    }

    fn handle(&self, mut stream: &TcpStream) {
        // A browser opens connections in advance. It would take an error on an idle one for the
        // response to its next request.
        let has_request = stream.set_read_timeout(Some(REQUEST_TIMEOUT)).is_ok()
            && stream.peek(&mut [0]).is_ok_and(|bytes| bytes > 0);
        if !has_request {
            return;
        }

        let (status, kind, body) = match read_request(stream) {
            Ok(request) => self.respond(&request),
            Err(error) => ("400 Bad Request", "text/plain", format!("{error:#}")),
        };

        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {kind}; charset=utf-8\r\nContent-Length: {}\r\n{HEADERS}\r\n",
            body.len()
        );
        // The write fails if the browser has closed the page.
        let _ = stream.write_all((head + &body).as_bytes());
    }

    /// Passes commands on. Returns false, and runs none of them, if the page must not send one.
    fn forward_commands(&self, lines: &str) -> bool {
        let parse = |line: &str| Some(Input::Page(line.to_owned(), PageCommand::parse(line)?));
        let Some(inputs) = lines.lines().map(parse).collect::<Option<Vec<_>>>() else {
            return false;
        };

        for input in inputs {
            // Sending fails while the cluster stops.
            let _ = self.inputs.send(input);
        }
        true
    }

    fn respond(&self, request: &Request) -> Response {
        let reject = |reason: &str| ("403 Forbidden", "text/plain", reason.to_owned());
        let header = |name| request.headers.get(name).map_or("", String::as_str);

        let host = header("host");
        // Another site can use its own name for 127.0.0.1 (DNS rebinding).
        if ![
            format!("127.0.0.1:{}", self.port),
            format!("localhost:{}", self.port),
        ]
        .iter()
        .any(|own| own == host)
        {
            return reject("open the address that the terminal shows");
        }

        let file = |kind, text: &str| ("200 OK", kind, text.to_owned());
        let (path, query) = request
            .target
            .split_once('?')
            .unwrap_or((&request.target, ""));
        let has_token = header("authorization") == format!("Bearer {}", self.token);
        let script = SCRIPTS.iter().find(|(name, _)| *name == path);

        match (request.method.as_str(), path) {
            ("GET", "/") => file("text/html", include_str!("page/index.html")),
            ("GET", "/page.css") => file("text/css", include_str!("page/page.css")),
            ("GET", _) if let Some((_, text)) = script => file("text/javascript", text),
            (_, "/feed" | "/do") if !has_token => {
                reject("the token is missing or old: open the address that the terminal shows")
            }
            ("GET", "/feed") => {
                let after = query
                    .strip_prefix("after=")
                    .and_then(|number| number.parse().ok());
                file(
                    "application/json",
                    &self.feed.response(after.unwrap_or(0)).to_string(),
                )
            }
            ("POST", "/do") if header("origin") != format!("http://{host}") => {
                reject("the request comes from another page")
            }
            ("POST", "/do") if self.forward_commands(&request.body) => {
                ("200 OK", "text/plain", String::new())
            }
            ("POST", "/do") => reject("this command is only for the terminal"),
            ("GET" | "HEAD", _) => (
                "404 Not Found",
                "text/plain",
                "there is no such page".to_owned(),
            ),
            _ => (
                "405 Method Not Allowed",
                "text/plain",
                "only GET, and POST /do".to_owned(),
            ),
        }
    }
}

fn read_request(stream: &TcpStream) -> Result<Request> {
    // Limit the size, so that an endless request cannot fill the memory.
    let mut reader = BufReader::new(stream.take(REQUEST_BYTES_MAX));

    let mut line = || {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        ensure!(
            line.ends_with('\n'),
            "the request is cut off, or longer than {REQUEST_BYTES_MAX} bytes"
        );
        Ok(line.trim_end().to_owned())
    };

    let first = line()?;
    let [method, target, _version] = first.split(' ').collect::<Vec<_>>()[..] else {
        bail!("this is not HTTP");
    };

    let mut headers = BTreeMap::new();
    loop {
        let line = line()?;
        if line.is_empty() {
            break;
        }
        let (name, value) = line.split_once(':').context("a header has no colon")?;
        // Header names are case-insensitive, and `respond` looks them up in lowercase.
        headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
    }

    let length = headers
        .get("content-length")
        .map_or(Ok(0), |length| length.parse())?;
    let mut body = String::new();
    let received = reader.take(length).read_to_string(&mut body)?;
    anyhow::ensure!(received as u64 == length, "the body ends too early");

    Ok(Request {
        method: method.to_owned(),
        target: target.to_owned(),
        headers,
        body,
    })
}

/// 128 random bits.
fn random_token() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("the system has no random numbers")?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn an_idle_connection_is_closed_without_a_response() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut idle = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        Page::serve(listener, Feed::new(Duration::ZERO), mpsc::channel().0).unwrap();

        let mut response = String::new();
        idle.read_to_string(&mut response).unwrap();
        assert_eq!(response, "");
    }
}
