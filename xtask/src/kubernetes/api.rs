//! The requests that the load sends to the API server.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask_testing::http::{Http, Response};

use super::object::{Kind, Object, Objects, content, fields, first, text};
use crate::abort;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// The page size of `kubectl` and of informers.
const PAGE_OBJECTS: usize = 500;

/// A client of the API server.
pub(super) struct Api {
    http: Http,
    /// Sends and accepts Protocol Buffers.
    protobuf: Http,
}

pub(super) struct List {
    pub(super) objects: Objects,
    pub(super) revision: u64,
}

/// An event of a watch.
pub(super) enum Change {
    Added(Object),
    Modified(Object),
    Deleted(Object),
    /// The watch cannot continue, usually with the status 410.
    Expired,
}

impl Api {
    pub(super) fn new(http: Http) -> Api {
        Api {
            protobuf: http
                .with_header("Accept", PROTOBUF)
                .with_header("Content-Type", PROTOBUF),
            http,
        }
    }

    pub(super) fn get(&self, path: &str) -> Result<Vec<u8>> {
        let body = self.http.get(path).and_then(Response::success);
        body.with_context(|| format!("GET {path}"))
    }

    pub(super) fn version(&self) -> Result<String> {
        let response: Value = serde_json::from_slice(&self.get("/version")?)?;
        let version = response.get("gitVersion").and_then(Value::as_str);
        Ok(version.context("no version")?.to_owned())
    }

    pub(super) fn metrics(&self) -> Result<Metrics> {
        Ok(Metrics(String::from_utf8(self.get("/metrics")?)?))
    }

    /// Creates an object, or updates it if it has a revision. Returns it with its new revision.
    pub(super) fn write(&self, kind: &Kind, object: &Object) -> Result<Object> {
        let path = format!("{}/{}", kind.path, object.name);
        let (method, target) = match object.revision {
            0 => ("POST", kind.path),
            _ => ("PUT", path.as_str()),
        };

        let (mut response, is_repeated) = self.send(method, target, &object.encode(kind))?;
        // Each object has one writer, so only an earlier attempt may cause a conflict. Any other
        // conflict means that the store has lost a write, or has applied this one twice.
        if response.status == 409 && is_repeated {
            response = self.send("GET", &path, &[])?.0;
        }

        let body = response.success().context(format!("{method} {path}"))?;
        let stored = Object::decode(content(&body)?)?;
        ensure!(
            stored.updates == object.updates && stored.revision > object.revision,
            "wrote {object:?}, but got {stored:?}"
        );
        Ok(stored)
    }

    pub(super) fn delete(&self, kind: &Kind, object: &Object) -> Result<()> {
        let path = format!("{}/{}", kind.path, object.name);
        match self.send("DELETE", &path, &[])? {
            // An earlier attempt has deleted it.
            (Response { status: 404, .. }, true) => Ok(()),
            (response, _) => response
                .success()
                .map(drop)
                .context(format!("DELETE {path}")),
        }
    }

    /// Repeats a request until its outcome is known. Also returns whether it was repeated.
    fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<(Response, bool)> {
        let mut attempts = 0;
        let response = abort::retry(&format!("{method} {path}"), || {
            attempts += 1;
            let response = self.protobuf.send(method, path, body)?;
            if response.status == 429 || response.status >= 500 {
                return Err(response.error());
            }
            Ok(response)
        })?;

        Ok((response, attempts > 1))
    }

    /// Lists the newest state of all objects, in pages. No page is repeated after an error.
    pub(super) fn list(&self, kind: &Kind) -> Result<List> {
        let mut objects = Objects::new();
        let mut token = String::new();
        loop {
            let path = format!("{}?limit={PAGE_OBJECTS}&continue={token}", kind.path);
            let page = self.protobuf.get(&path)?.success().context(path)?;

            let page = content(&page)?;
            for object in fields(page, 2) {
                let object = Object::decode(object)?;
                let doubled = objects.insert(object.name.clone(), object);
                ensure!(doubled.is_none(), "a list has {doubled:?} twice");
            }

            let metadata = first(page, 1);
            text(metadata, 3)?.clone_into(&mut token);
            if token.is_empty() {
                let revision = text(metadata, 2)?.parse()?;
                return Ok(List { objects, revision });
            }
        }
    }

    /// Watches for a second, and returns the changes after `revision`.
    pub(super) fn watch(&self, kind: &Kind, revision: u64) -> Result<Vec<Change>> {
        let query = format!("watch=true&timeoutSeconds=1&resourceVersion={revision}");
        let (response, _) = self.send("GET", &format!("{}?{query}", kind.path), &[])?;
        let body = response.success()?;

        let mut frames = body.as_slice();
        let mut changes = Vec::new();
        while let Some((length, rest)) = frames.split_first_chunk() {
            let split = rest.split_at_checked(u32::from_be_bytes(*length) as usize);
            let (event, rest) = split.context("a watch ends within an event")?;
            let object = || Object::decode(content(first(first(event, 2), 1))?);
            changes.push(match text(event, 1)? {
                "ADDED" => Change::Added(object()?),
                "MODIFIED" => Change::Modified(object()?),
                "DELETED" => Change::Deleted(object()?),
                _ => Change::Expired,
            });
            frames = rest;
        }

        Ok(changes)
    }
}

/// The metrics of the API server, in the text format of Prometheus.
pub(super) struct Metrics(String);

impl Metrics {
    /// Adds up the series with this name whose labels contain all of these texts.
    pub(super) fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        let series = self.0.lines().filter_map(|line| line.strip_prefix(name));
        series
            .filter(|line| line.starts_with('{') && labels.iter().all(|text| line.contains(text)))
            .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
            .fold(0.0, |sum, value: f64| sum + value)
    }
}
