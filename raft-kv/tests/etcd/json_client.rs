//! A small JSON client for the etcd API. It also checks how responses are split into HTTP chunks.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use xtask_testing::http::Http;

use crate::binary_harness::WAIT_TIMEOUT;

pub(crate) struct Etcd {
    pub(crate) address: String,
}

impl Etcd {
    pub(crate) fn http(&self) -> Http {
        Http::plain(&self.address)
    }

    /// Sends a request, and returns the status and the response.
    pub(crate) fn post(&self, path: &str, body: &str) -> (u16, Value) {
        let response = self.http().post(&format!("/v3/{path}"), body).unwrap();
        let text = response.text();
        (response.status, serde_json::from_str(&text).expect(&text))
    }

    /// Sends a request that must succeed.
    pub(crate) fn post_ok(&self, path: &str, body: Value) -> Value {
        let (status, response) = self.post(path, &body.to_string());
        assert_eq!(status, 200, "{path} {body}: {response}");
        response
    }

    /// Puts a key, and returns the revision.
    pub(crate) fn put(&self, key: &str, value: &str) -> u64 {
        let response = self.post_ok("kv/put", json!({ "key": b64(key), "value": b64(value) }));
        number(&response["header"]["revision"])
    }

    /// Starts a stream. More messages can follow.
    pub(crate) fn stream(&self, path: &str, messages: &[Value]) -> Stream {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        let head = "Host: localhost\r\nTransfer-Encoding: chunked\r\n\r\n";
        let head = format!("POST /v3/{path} HTTP/1.1\r\n{head}");
        socket.write_all(head.as_bytes()).unwrap();
        let mut stream = Stream(BufReader::new(socket));
        for message in messages {
            stream.send(message);
        }
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            stream.0.read_line(&mut line).unwrap();
        }
        stream
    }

    /// Starts a watch.
    pub(crate) fn watch(&self, request: Value) -> Stream {
        self.stream("watch", &[json!({ "create_request": request })])
    }
}

/// The responses of a streaming call.
///
/// It uses a socket, because it checks the boundaries of HTTP chunks, which a library hides.
pub(crate) struct Stream(BufReader<TcpStream>);

impl Stream {
    pub(crate) fn send(&mut self, message: &Value) {
        let message = message.to_string();
        let chunk = format!("{:x}\r\n{message}\r\n", message.len());
        self.0.get_mut().write_all(chunk.as_bytes()).unwrap();
    }

    /// Waits until the node ends the connection.
    pub(crate) fn wait_for_end(&mut self) {
        socket_timeout(&self.0, WAIT_TIMEOUT);
        let end = self.0.read_to_end(&mut Vec::new());
        assert!(!end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
    }

    /// The port of this client.
    pub(crate) fn port(&self) -> u16 {
        self.0.get_ref().local_addr().unwrap().port()
    }

    /// Ends the request body. The response continues.
    pub(crate) fn end_request(&mut self) {
        self.0.get_mut().write_all(b"0\r\n\r\n").unwrap();
    }

    /// The next message. It must be the only one in its HTTP chunk.
    pub(crate) fn next(&mut self) -> Value {
        self.next_within(WAIT_TIMEOUT).expect("a message in time")
    }

    /// The next message; none if there is none within this time, or if the response has ended.
    pub(crate) fn next_within(&mut self, time: Duration) -> Option<Value> {
        socket_timeout(&self.0, time);
        while let Err(error) = self.0.fill_buf() {
            // A pause of the process interrupts a read that has a timeout.
            if error.kind() != ErrorKind::Interrupted {
                return None;
            }
        }
        socket_timeout(&self.0, WAIT_TIMEOUT);
        let mut size = String::new();
        self.0.read_line(&mut size).unwrap();
        let size = usize::from_str_radix(size.trim_end(), 16).expect(&size);
        if size == 0 {
            // The response has ended.
            return None;
        }
        let mut chunk = vec![0; size + 2];
        self.0.read_exact(&mut chunk).unwrap();
        Some(serde_json::from_slice(&chunk).expect("one document in a chunk"))
    }

    /// Reads `count` events, from as many messages as needed. All events of a revision must come in
    /// one message.
    pub(crate) fn events(&mut self, count: usize) -> Vec<Value> {
        let mut events = Vec::new();
        let mut last = 0;
        while events.len() < count {
            let message = self.next();
            let found = message["result"]["events"].as_array().expect("events");
            let revision = |event: &Value| number(&event["kv"]["mod_revision"]);
            assert!(revision(&found[0]) > last, "{message}");
            last = revision(found.last().unwrap());
            assert!(
                number(&message["result"]["header"]["revision"]) >= last,
                "{message}"
            );
            events.extend(found.iter().map(|event| {
                let mut event = event.clone();
                if let Some(id) = message["result"].get("watch_id") {
                    event["watch_id"] = id.clone();
                }
                event
            }));
        }
        events
    }
}

fn socket_timeout(reader: &BufReader<TcpStream>, time: Duration) {
    reader.get_ref().set_read_timeout(Some(time)).unwrap();
}

pub(crate) fn b64(text: &str) -> String {
    BASE64_STANDARD.encode(text.as_bytes())
}

/// Parses a 64-bit number in a response. etcd's JSON omits 0.
pub(crate) fn number(value: &Value) -> u64 {
    value.as_str().map_or(0, |text| text.parse().unwrap())
}
