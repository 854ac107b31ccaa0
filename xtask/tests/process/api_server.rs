//! A real kube-apiserver keeps its objects in three nodes, with TLS and permissions as in
//! `docs/guide/kubernetes.md`. The leader and then a follower are killed while a client writes.
//!
//! No kubelet, scheduler or controller runs, because they never talk to the store.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use anyhow::{Context, ensure};
use serde_json::{Deserializer, Value, json};
use xtask::local::Client;
use xtask_process::{Process, free_port, hermetic_command};
use xtask_testing::http::{Http, Response};

use crate::harness::{TestCluster, WAIT_TIMEOUT, eventually, prepared_with_arguments};
use crate::tls::run_certs_command;

const CONFIG_MAPS: &str = "/api/v1/namespaces/test/configmaps";

/// Events are the only objects that expire with a lease of the store.
const EVENTS: &str = "/api/v1/namespaces/test/events";

/// The `resourceVersion` and the data of each ConfigMap, by its name.
type Objects = BTreeMap<String, (Value, Value)>;

#[test]
#[ignore = "runs alone; needs kube-apiserver"]
fn kubernetes_loses_nothing_when_nodes_are_killed() {
    let mut store = Store::start();
    let server = ApiServer::start(&store, "5m");
    let api = &server.api;
    api.write("POST", "/api/v1/namespaces", &named("test"));
    let cache_fills = api.count_cache_fills();

    let mut written = Objects::new();
    for role in ["leader", "follower"] {
        let leader = eventually("a leader", || store.admin.leader());
        let victim = match role {
            "leader" => leader,
            _ => leader % 3 + 1,
        };
        let revision = api.revision();

        let changes = thread::scope(|scope| {
            // The channel has no buffer, so the writer cannot finish before the kill.
            let (sender, acknowledged) = mpsc::sync_channel(0);
            let writer = scope.spawn(move || write_objects(api, role, &sender));

            let mut changes: Vec<_> = acknowledged.iter().take(20).collect();
            store.cluster.kill(victim);
            changes.extend(acknowledged);
            written.extend(writer.join().unwrap());
            changes
        });

        api.assert_watch_reports(revision, &changes);
        assert_eq!(api.list(), written);
        // No Node changes, so this list needs a progress notification from the store.
        api.get("/api/v1/nodes");

        let mut event = named(role);
        event["involvedObject"] = json!({"namespace": "test"});
        api.write("POST", EVENTS, &event);

        store.cluster.start(victim).unwrap();
        store.wait_until_healthy();
    }

    // The API server fills a cache again if its own watch of the store cannot continue.
    assert_eq!(api.count_cache_fills(), cache_fills);

    // A new API server knows only what is in the store. Its user may also compact the history.
    drop(server);
    let server = ApiServer::start(&store, "2s");
    assert_eq!(server.api.list(), written);
    store.wait_for_compaction();
    store.cluster.ensure_no_unexpected_exit().unwrap();
}

/// Creates and updates ConfigMaps, and deletes every third one. Reports each acknowledged change,
/// and returns the objects that remain.
fn write_objects(api: &Api, prefix: &str, acknowledged: &SyncSender<Change>) -> Objects {
    let report = |kind: &str, object: &Value| acknowledged.send(Change::new(kind, object)).unwrap();

    let mut remaining = Objects::new();
    for number in 0..30 {
        let name = format!("{prefix}-{number}");
        let path = format!("{CONFIG_MAPS}/{name}");

        let mut object = named(&name);
        object["data"] = json!({"state": "created"});
        object = api.write("POST", CONFIG_MAPS, &object);
        report("ADDED", &object);

        // The update succeeds only if the stored object still has this `resourceVersion`.
        object["data"] = json!({"state": "updated"});
        object = api.write("PUT", &path, &object);
        report("MODIFIED", &object);

        if number % 3 == 0 {
            api.delete(&path);
            report("DELETED", &object);
        } else {
            remaining.extend([entry_of(&object)]);
        }
    }
    remaining
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

/// The entry of an object in [`Objects`].
fn entry_of(object: &Value) -> (String, (Value, Value)) {
    let revision = object["metadata"]["resourceVersion"].clone();
    (name_of(object).into(), (revision, object["data"].clone()))
}

/// A write, or the event that a watch reports for it.
#[derive(Debug, PartialEq)]
struct Change {
    kind: String,
    name: String,
    data: Value,
}

impl Change {
    fn new(kind: &str, object: &Value) -> Change {
        Change {
            kind: kind.to_owned(),
            name: name_of(object).to_owned(),
            data: object["data"].clone(),
        }
    }
}

/// Three nodes with a user for Kubernetes.
struct Store {
    cluster: TestCluster,
    admin: Client,
    certs: PathBuf,
}

impl Store {
    fn start() -> Store {
        let mut cluster = prepared_with_arguments(3, Vec::new());
        let certs = cluster.path("certs");
        run_certs_command(&certs, &["ca"]);
        run_certs_command(&certs, &["node", "1", "2", "3"]);
        run_certs_command(&certs, &["client", "admin", "kubernetes"]);

        let client = cluster.client().with_timeout(WAIT_TIMEOUT);
        let admin = client.with_tls(certs.join("admin"));
        cluster.use_tls(certs.clone());
        cluster.start_all().unwrap();
        let store = Store {
            cluster,
            admin,
            certs,
        };
        store.wait_until_healthy();

        let add_user = ["user", "add", "kubernetes", "--role", "root"];
        store.admin.run(&add_user).unwrap().success().unwrap();
        store
    }

    fn wait_until_healthy(&self) {
        let health = ["health", "--all"];
        eventually("healthy nodes", || self.admin.run(&health)?.success());
    }

    /// Waits until the first write is no longer in the history.
    fn wait_for_compaction(&self) {
        let node = admin_client(&self.cluster.endpoint(1), &self.certs);
        eventually("a compaction", || {
            let response = node.post("/v3/kv/range", r#"{"key": "YQ==", "revision": 2}"#)?;
            ensure!(
                response.text().contains("has been compacted"),
                response.error()
            );
            Ok(())
        });
    }
}

fn admin_client(address: &str, certs: &Path) -> Http {
    Http::mutual_tls(address, &certs.join("admin")).unwrap()
}

/// The process of kube-apiserver. Dropping it kills the process.
struct ApiServer {
    api: Api,
    process: Process,
    log: PathBuf,
}

impl ApiServer {
    /// Starts the API server, and waits until it has filled its caches.
    fn start(store: &Store, compaction_interval: &str) -> ApiServer {
        let port = free_port().unwrap();
        let servers = store.cluster.endpoints().join(",https://");

        // The first three lines concern the store. The rest lets it run without a cluster around
        // it, with a certificate and a key that it borrows from a node.
        let flags = format!(
            "--etcd-servers=https://{servers} --etcd-cafile=kubernetes/ca.crt
             --etcd-certfile=kubernetes/tls.crt --etcd-keyfile=kubernetes/tls.key
             --etcd-compaction-interval={compaction_interval}
             --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
             --tls-cert-file=node-1/tls.crt --tls-private-key-file=node-1/tls.key
             --client-ca-file=ca/ca.crt --service-account-issuer=https://localhost
             --service-account-key-file=node-1/tls.crt
             --service-account-signing-key-file=node-1/tls.key
             --service-cluster-ip-range=10.0.0.0/24 --endpoint-reconciler-type=none
             --enable-priority-and-fairness=false"
        );

        let log = store.cluster.path("kube-apiserver.log");
        let mut command = hermetic_command("kube-apiserver");
        command.args(flags.split_whitespace());
        command.current_dir(&store.certs);
        command.stderr(File::create(&log).unwrap());

        let http = admin_client(&format!("127.0.0.1:{port}"), &store.certs);
        let mut server = ApiServer {
            api: Api(http.with_header("Content-Type", "application/json")),
            process: Process::start(&mut command).unwrap(),
            log,
        };

        let cached = |path| format!("{path}?resourceVersion=0&labelSelector=none");
        for path in [
            cached(CONFIG_MAPS),
            cached("/api/v1/nodes"),
            "/readyz".into(),
        ] {
            eventually("the API server", || {
                assert_eq!(server.process.reap()?, None, "kube-apiserver has ended");
                server.api.0.get(&path)?.success()
            });
        }
        server
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("the log of kube-apiserver:\n{log}");
        }
    }
}

/// A client of the API server.
struct Api(Http);

impl Api {
    /// Reads something. Unlike a write, this may not fail even once.
    fn get(&self, path: &str) -> Vec<u8> {
        let body = self.0.get(path).and_then(Response::success);
        body.with_context(|| format!("GET {path}")).unwrap()
    }

    fn list(&self) -> Objects {
        let list: Value = serde_json::from_slice(&self.get(CONFIG_MAPS)).unwrap();
        let items = list["items"].as_array().unwrap();
        items.iter().map(entry_of).collect()
    }

    /// The revision of a list of the ConfigMaps.
    fn revision(&self) -> u64 {
        revision_of(&serde_json::from_slice(&self.get(CONFIG_MAPS)).unwrap())
    }

    /// Creates or updates an object, and returns it with its new `resourceVersion`.
    fn write(&self, method: &str, path: &str, object: &Value) -> Value {
        let (response, is_repeated) = self.send(method, path, &object.to_string());

        // Each object has one writer, so only an earlier attempt may cause a conflict. Any other
        // conflict means that the store has lost a write, or has applied this one twice.
        let body = match (response.status, method) {
            (409, "POST") if is_repeated => self.get(&format!("{path}/{}", name_of(object))),
            (409, "PUT") if is_repeated => self.get(path),
            _ => response.success().unwrap(),
        };

        let stored: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(stored["data"], object["data"], "{method} {path}");
        stored
    }

    fn delete(&self, path: &str) {
        let (response, is_repeated) = self.send("DELETE", path, "");
        let was_deleted_before = is_repeated && response.status == 404;
        if !was_deleted_before {
            response.success().unwrap();
        }
    }

    /// Repeats a request until its outcome is known. Also returns whether it was repeated.
    fn send(&self, method: &str, path: &str, body: &str) -> (Response, bool) {
        let mut attempts = 0;
        let response = eventually(&format!("{method} {path}"), || {
            attempts += 1;
            let response = self.0.send(method, path, body.as_bytes())?;
            ensure!(
                response.status != 429 && response.status < 500,
                response.error()
            );
            Ok(response)
        });
        (response, attempts > 1)
    }

    /// Checks that a watch from `revision` reports exactly these changes, in their order.
    fn assert_watch_reports(&self, mut revision: u64, expected: &[Change]) {
        let mut seen = Vec::new();
        eventually("all changes in a watch", || {
            let query = format!("watch=true&timeoutSeconds=1&resourceVersion={revision}");
            let body = self.get(&format!("{CONFIG_MAPS}?{query}"));

            for event in Deserializer::from_slice(&body).into_iter::<Value>() {
                let event = event.unwrap();
                let kind = event["type"].as_str().unwrap();
                assert_ne!(kind, "ERROR", "{event}");
                assert!(revision_of(&event["object"]) > revision, "{event}");

                revision = revision_of(&event["object"]);
                seen.push(Change::new(kind, &event["object"]));
            }
            ensure!(seen.len() >= expected.len(), "it has only {seen:?}");
            Ok(())
        });
        assert_eq!(seen, expected);
    }

    /// How often the API server has filled one of its watch caches from the store.
    fn count_cache_fills(&self) -> u64 {
        let metrics = String::from_utf8(self.get("/metrics")).unwrap();
        let mut fills = 0;
        for line in metrics.lines() {
            if line.starts_with("apiserver_watch_cache_initializations_total{") {
                fills += line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
            }
        }

        assert!(fills > 0, "the API server has no metrics of its caches");
        fills
    }
}

fn revision_of(object: &Value) -> u64 {
    let revision = object["metadata"]["resourceVersion"].as_str();
    revision.unwrap().parse().unwrap()
}
