//! A client of the etcd API: as JSON, and over gRPC with `etcdctl`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use xtask_process::hermetic_command;
use xtask_testing::http::{Http, Lines, Response};

use super::protocol::{Condition, Item, NoReply, Protocol, list, text};
use crate::soak::cluster::Cluster;

const NOT_FOUND: u16 = 404;
const TOO_MANY_REQUESTS: u16 = 429;
const UNAVAILABLE: u16 = 503;

/// A client moves to the next node after this many requests. Otherwise, all clients would end up at
/// the node that never stops.
const REQUESTS_PER_CONNECTION: u32 = 200;

/// A client that uses one node after the other.
pub(super) struct Etcd {
    ports: Vec<u16>,
    tls_dir: PathBuf,
    connection: Option<Http>,
    requests: u32,
}

impl Etcd {
    pub(super) fn new(cluster: &Cluster, user: &str) -> Etcd {
        Etcd {
            ports: cluster.ports.clone(),
            tls_dir: cluster.certificates.of_user(user),
            connection: None,
            requests: 0,
        }
    }

    /// Sends a request that must succeed if the store is available.
    pub(super) fn call(&mut self, path: &str, request: &Value) -> Result<Value> {
        let body = self.send(path, request)?.success()?;
        Ok(serde_json::from_slice(&body)?)
    }

    pub(super) fn watch(&mut self, request: &Value) -> Result<Lines> {
        let body = json!({ "create_request": request }).to_string();
        let stream = self.next_node()?.stream("/v3/watch", &body);
        stream.map_err(NoReply::because)
    }

    /// The command line of `etcdctl` for the same user, up to its command.
    pub(super) fn etcdctl(&self) -> Command {
        let mut command = hermetic_command("etcdctl");
        command.arg("--write-out=json");
        for port in &self.ports {
            command.arg(format!("--endpoints=https://127.0.0.1:{port}"));
        }
        for (flag, file) in [
            ("--cacert", "ca.crt"),
            ("--cert", "tls.crt"),
            ("--key", "tls.key"),
        ] {
            command.arg(flag).arg(self.tls_dir.join(file));
        }
        command
    }

    fn send(&mut self, path: &str, request: &Value) -> Result<Response> {
        self.requests += 1;
        let connection = match self.connection.take() {
            Some(connection) if self.requests < REQUESTS_PER_CONNECTION => connection,
            _ => self.next_node()?,
        };

        let body = request.to_string();
        let response = connection
            .post(&format!("/v3/{path}"), &body)
            .map_err(NoReply::because)?;
        if is_temporary(&response) {
            return Err(NoReply::because(response.error()));
        }

        self.connection = Some(connection);
        Ok(response)
    }

    fn next_node(&mut self) -> Result<Http> {
        self.requests = 0;
        self.ports.rotate_left(1);
        let port = *self.ports.first().expect("there are ports");

        // During a renewal, the key may not match the certificate.
        Http::mutual_tls(&format!("127.0.0.1:{port}"), &self.tls_dir).map_err(NoReply::because)
    }

    fn finds_lease(&mut self, path: &str, request: &Value) -> Result<bool> {
        let response = self.send(path, request)?;
        if response.status == NOT_FOUND {
            return Ok(false);
        }
        response.success().map(|_| true)
    }
}

impl Protocol for Etcd {
    fn get(&mut self, key: &str) -> Result<Option<Item>> {
        let reply = self.call("kv/range", &json!({ "key": encode(key) }))?;
        list(&reply, "/kvs").first().map(item).transpose()
    }

    fn put_if(&mut self, condition: Condition<'_>, puts: &[(&str, &str)]) -> Result<bool> {
        let compare = match condition {
            Condition::Version(key, version) => {
                json!({ "key": encode(key), "target": "VERSION", "version": version })
            }
            Condition::CreateRevision(key, revision) => {
                json!({ "key": encode(key), "target": "CREATE", "create_revision": revision })
            }
        };
        let puts = puts.iter().map(|(key, value)| {
            let put = json!({ "key": encode(key), "value": encode(value) });
            json!({ "request_put": put })
        });
        let transaction = json!({ "compare": [compare], "success": Value::from_iter(puts) });

        let reply = self.call("kv/txn", &transaction)?;
        Ok(reply.get("succeeded") == Some(&json!(true)))
    }

    fn grant(&mut self, ttl: Duration) -> Result<String> {
        let reply = self.call("lease/grant", &json!({ "TTL": ttl.as_secs() }))?;
        Ok(text(&reply, "/ID")?.to_owned())
    }

    fn attach(&mut self, key: &str, lease: &str) -> Result<bool> {
        self.finds_lease("kv/put", &json!({ "key": encode(key), "lease": lease }))
    }

    fn renew(&mut self, lease: &str) -> Result<bool> {
        let reply = self.call("lease/keepalive", &json!({ "ID": lease }))?;
        // This is a stream, so an error comes in the body.
        match reply.get("result") {
            Some(result) => Ok(result.get("TTL").is_some()),
            None => {
                self.connection = None;
                Err(NoReply::because(reply))
            }
        }
    }

    fn revoke(&mut self, lease: &str) -> Result<()> {
        self.finds_lease("lease/revoke", &json!({ "ID": lease }))
            .map(drop)
    }
}

/// Whether a fault or a busy machine explains the error in a response.
fn is_temporary(response: &Response) -> bool {
    match response.status {
        UNAVAILABLE => true,
        // A full store has this status too. In the etcd API, only the text tells them apart.
        TOO_MANY_REQUESTS => response.text().contains("too many requests"),
        _ => false,
    }
}

pub(super) fn encode(text: &str) -> String {
    STANDARD.encode(text)
}

pub(super) fn item(json: &Value) -> Result<Item> {
    Item::parse(json, |text| Ok(String::from_utf8(STANDARD.decode(text)?)?))
}
