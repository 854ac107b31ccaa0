//! Serves the page that shows the cluster, and takes commands from it.
//!
//! | request | response |
//! |---|---|
//! | `GET /`, `/page.css`, `/page.js` | the files in the folder `page` |
//! | `GET /feed?after=N` | the events after number N, see `feed.rs` |
//! | `GET /status`, `/status.css` | the status page of the first node that responds |
//! | `POST /do` | runs the command in the body, like one from standard input |
//!
//! Other pages in the same browser can reach 127.0.0.1 too. So a command needs the token that only
//! the terminal shows, and only a few commands are allowed.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::feed::Feed;
use super::session::Input;

const REQUEST_BYTES_MAX: u64 = 8 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const HEADERS: &str = "Cache-Control: no-store\r\n\
    Connection: close\r\n\
    Content-Security-Policy: default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
    Referrer-Policy: no-referrer\r\n\
    X-Content-Type-Options: nosniff\r\n";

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

    /// Passes a command on. Returns false if the page must not send it.
    fn forward_command(&self, line: &str) -> bool {
        let words: Vec<&str> = line.split(' ').collect();
        if !words.iter().all(|word| is_literal(word)) {
            return false;
        }

        let input = match words[..] {
            ["put", key, value] => Input::Write {
                key: key.to_owned(),
                value: value.to_owned(),
            },
            ["heal"]
            | [
                "kill" | "start" | "pause" | "resume" | "isolate" | "heal" | "transfer",
                _,
            ] => Input::Line(line.to_owned()),
            _ => return false,
        };

        // Sending fails while the cluster stops.
        let _ = self.inputs.send(input);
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
        match (request.method.as_str(), path) {
            ("GET", "/") => file("text/html", include_str!("page/index.html")),
            ("GET", "/page.css") => file("text/css", include_str!("page/page.css")),
            ("GET", "/page.js") => file("text/javascript", include_str!("page/page.js")),
            ("GET", "/feed") => {
                let after = query
                    .strip_prefix("after=")
                    .and_then(|number| number.parse().ok());
                file(
                    "application/json",
                    &self.feed.after(after.unwrap_or(0)).to_string(),
                )
            }
            ("GET", "/status") => file("text/html", &self.feed.fetch("/?part=main")),
            ("GET", "/status.css") => file("text/css", &self.feed.fetch("/page.css")),
            ("POST", "/do") if header("origin") != format!("http://{host}") => {
                reject("the request comes from another page")
            }
            ("POST", "/do") if header("authorization") != format!("Bearer {}", self.token) => {
                reject("the token is missing or old: open the address that the terminal shows")
            }
            ("POST", "/do") if self.forward_command(&request.body) => {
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

/// Whether a word is only text: no option, file name, quotation mark or second line.
fn is_literal(word: &str) -> bool {
    let is_known = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    !word.is_empty() && !word.starts_with('-') && word.chars().all(is_known)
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
        Page::serve(listener, Feed::new(None), mpsc::channel().0).unwrap();

        let mut response = String::new();
        idle.read_to_string(&mut response).unwrap();
        assert_eq!(response, "");
    }

    #[test]
    fn the_page_can_only_send_harmless_commands() {
        let (inputs, received) = mpsc::channel();
        let page = Page {
            port: 1,
            token: String::new(),
            feed: Feed::new(None),
            inputs,
        };

        let allowed = ["heal", "heal 2", "kill leader", "start 1", "transfer 3"];
        assert!(allowed.iter().all(|line| page.forward_command(line)));
        assert!(page.forward_command("put demo 1"));

        for line in [
            "",
            "quit",
            "cli get a",
            "add",
            "remove 1",
            "kill",
            "kill 1 2",
            "kill 1\nquit",
            "put a",
            "put a @/etc/passwd",
            "put a -",
            "put --ttl 1",
            "put a 'b",
            "heal ",
        ] {
            assert!(!page.forward_command(line), "{line}");
        }

        let lines = allowed.map(|line| Input::Line(line.to_owned()));
        let write = Input::Write {
            key: "demo".to_owned(),
            value: "1".to_owned(),
        };
        let expected: Vec<Input> = lines.into_iter().chain([write]).collect();
        assert_eq!(received.try_iter().collect::<Vec<_>>(), expected);
    }
}
