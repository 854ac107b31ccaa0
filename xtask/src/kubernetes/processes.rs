//! Starts the store and the API server, with TLS and permissions as in `docs/kubernetes.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use xtask_process::hermetic_command;
use xtask_testing::http::Http;

use super::api::Api;
use super::object::{LEASE, NODE, POD};
use crate::abort;
use crate::cargo::Binaries;
use crate::local::{Client, Echo, Journal, LocalCluster, Node, Settings, free_port};

/// Three nodes with a user for Kubernetes.
pub(super) struct Store {
    pub(super) cluster: LocalCluster,
    pub(super) admin: Client,
    certs: PathBuf,
}

impl Store {
    /// Creates all certificates in `folder`, starts the nodes, and enables authentication.
    pub(super) fn start(binaries: Binaries, folder: &Path) -> Result<Store> {
        let mut settings = Settings::new(binaries, folder, 3)?;
        settings.echo = Echo::Files;
        let mut cluster = LocalCluster::new(settings)?;
        let client = cluster.client().with_timeout(Duration::from_secs(60));

        let certs = folder.join("certs");
        let dir = format!("--dir={}", certs.display());
        for command in [
            "certs ca",
            "certs node 1 2 3",
            "certs client admin kubernetes",
        ] {
            let arguments: Vec<&str> = command.split(' ').chain([dir.as_str()]).collect();
            client.run(&arguments)?.success()?;
        }

        cluster.use_tls(certs.clone());
        cluster.start_all()?;
        let admin = client.with_tls(certs.join("admin"));
        let mut store = Store {
            cluster,
            admin,
            certs,
        };
        store.wait_until_healthy()?;

        for command in [
            "role add root",
            "user add kubernetes --role root",
            "user limit kubernetes 100",
            "access close",
        ] {
            let arguments: Vec<&str> = command.split(' ').collect();
            store.admin.run(&arguments)?.success()?;
        }
        Ok(store)
    }

    pub(super) fn wait_until_healthy(&mut self) -> Result<()> {
        for id in self.cluster.ids() {
            let node = self.http(id)?;
            abort::retry("a node to be healthy", || {
                abort::on_error(self.cluster.ensure_no_unexpected_exit())?;
                node.get("/health")?.success()
            })?;
        }
        Ok(())
    }

    /// Whether the first write is no longer in the history.
    pub(super) fn is_compacted(&self) -> Result<bool> {
        let read = r#"{"key": "YQ==", "revision": 2}"#;
        let response = self.http(1)?.post("/v3/kv/range", read)?;
        Ok(response.text().contains("has been compacted"))
    }

    fn http(&self, id: u8) -> Result<Http> {
        Http::mutual_tls(&self.cluster.endpoint(id), &self.certs.join("admin"))
    }
}

/// The process of kube-apiserver. Dropping it kills the process.
pub(super) struct ApiServer {
    command: Command,
    process: Node,
    address: String,
    certs: PathBuf,
}

impl ApiServer {
    /// Prepares a process that runs in the directory of the certificates. Its log is beside that.
    pub(super) fn new(binary: &Path, store: &Store, compaction_seconds: u32) -> Result<ApiServer> {
        let port = free_port()?;
        let url = |endpoint| format!("https://{endpoint}");
        let servers: Vec<String> = store.cluster.endpoints().into_iter().map(url).collect();

        // The first three lines concern the store. The rest lets it run without a cluster around
        // it, with a certificate and a key that it borrows from a node.
        let flags = format!(
            "--etcd-servers={} --etcd-cafile=kubernetes/ca.crt
             --etcd-certfile=kubernetes/tls.crt --etcd-keyfile=kubernetes/tls.key
             --etcd-compaction-interval={compaction_seconds}s --event-ttl=1m
             --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
             --tls-cert-file=node-1/tls.crt --tls-private-key-file=node-1/tls.key
             --client-ca-file=ca/ca.crt --service-account-issuer=https://localhost
             --service-account-key-file=node-1/tls.crt
             --service-account-signing-key-file=node-1/tls.key
             --service-cluster-ip-range=10.0.0.0/24 --endpoint-reconciler-type=none
             --disable-admission-plugins=ServiceAccount,DefaultTolerationSeconds
             --enable-priority-and-fairness=false",
            servers.join(",")
        );

        let found = fs::canonicalize(binary);
        let binary = found.with_context(|| format!("cannot find {}", binary.display()))?;
        let mut command = hermetic_command(binary);
        command
            .args(flags.split_whitespace())
            .current_dir(&store.certs);
        // With this variable, the API server exits if a cache differs from the store.
        command.env("KUBE_WATCHCACHE_CONSISTENCY_CHECKER", "true");

        let log = store.certs.with_file_name("kube-apiserver.log");
        Ok(ApiServer {
            command,
            process: Node::new(Journal::with_file(0, &log)?),
            address: format!("127.0.0.1:{port}"),
            certs: store.certs.clone(),
        })
    }

    /// Starts the API server, and waits until it has filled its caches.
    pub(super) fn start(&mut self) -> Result<Api> {
        self.process.start_command(&mut self.command)?;
        let api = Api::new(Http::mutual_tls(&self.address, &self.certs.join("admin"))?);

        let cached = |path| format!("{path}?resourceVersion=0&labelSelector=none");
        let lists = [NODE.path, LEASE.path, POD.path].map(cached);
        for path in lists.iter().map(String::as_str).chain(["/readyz"]) {
            abort::retry("the API server", || {
                self.ensure_no_unexpected_exit()?;
                api.get(path)
            })?;
        }

        Ok(api)
    }

    pub(super) fn kill(&mut self) -> Result<()> {
        self.ensure_no_unexpected_exit()?;
        self.process.kill()
    }

    /// Aborts the run if the process has ended by itself.
    pub(super) fn ensure_no_unexpected_exit(&mut self) -> Result<()> {
        let Some(status) = self.process.reap()? else {
            return Ok(());
        };

        let last = self.process.journal.last_line().unwrap_or_default();
        abort::on_error(Err(anyhow!("kube-apiserver has ended ({status}): {last}")))
    }
}
