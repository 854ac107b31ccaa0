//! Starts the store and the API server, with TLS and rights as in `docs/kubernetes.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde_json::Value;
use xtask_http::Http;
use xtask_process::{hermetic_command, usage};

use super::api::Api;
use super::object::{LEASE, NODE, POD};
use crate::abort;
use crate::cargo::Binaries;
use crate::local::{Client, Journal, Node, free_ports};

/// Creates all certificates in `folder`, and returns their directory.
pub(super) fn create_certificates(binaries: &Binaries, folder: &Path) -> Result<PathBuf> {
    let certs = folder.join("certs");
    let client = Client::new(&binaries.client, vec!["127.0.0.1:1".to_owned()]);
    for what in ["ca", "node 1 2 3", "client admin kubernetes"] {
        let mut arguments = vec!["certs"];
        arguments.extend(what.split(' '));
        let dir = format!("--dir={}", certs.display());
        arguments.push(&dir);
        client.run(&arguments)?.success()?;
    }
    Ok(certs)
}

/// A program that can be killed and started again. Dropping it kills the process.
struct Server {
    command: Command,
    node: Node,
    port: u16,
    log: PathBuf,
}

impl Server {
    /// Prepares a process that runs in the directory of the certificates. Its log is beside it.
    fn new(program: &Path, name: &str, port: u16, certs: &Path, flags: &str) -> Result<Server> {
        let found = fs::canonicalize(program);
        let program = found.with_context(|| format!("cannot find {}", program.display()))?;
        let mut command = hermetic_command(program);
        command.args(flags.split_whitespace()).current_dir(certs);

        let log = certs.with_file_name(format!("{name}.log"));
        Ok(Server {
            command,
            node: Node::new(Journal::with_file(0, &log)?),
            port,
            log,
        })
    }

    fn start(&mut self) -> Result<()> {
        self.node.start_command(&mut self.command)
    }

    /// Aborts the run if the process has ended by itself.
    fn all_well(&mut self) -> Result<()> {
        let Some(status) = self.node.reap()? else {
            return Ok(());
        };

        let program = self.command.get_program().display();
        let log = self.log.display();
        let last = self.node.journal.last_line().unwrap_or_default();
        abort::on_error(Err(anyhow!(
            "{program} has ended ({status}), see {log}: {last}"
        )))
    }

    /// There is none while the process is down.
    fn processor_time(&self) -> Option<Duration> {
        usage::processor_time(self.node.pid()?).ok()
    }

    fn peak_memory_kib(&self) -> Option<u64> {
        usage::peak_resident_kib(self.node.pid()?).ok()
    }
}

/// Three nodes of this store or of etcd. Both get the same requests, except for the set-up.
pub(super) struct Store {
    pub(super) name: &'static str,
    nodes: Vec<Server>,
    certs: PathBuf,
    /// The processor time of the processes that were killed.
    time_of_killed: Duration,
    /// The most memory that a killed process has used.
    kib_of_killed: u64,
}

impl Store {
    /// Starts this store, and closes access.
    pub(super) fn raft_kv(binaries: &Binaries, certs: &Path) -> Result<Store> {
        let ports = free_ports(3)?;
        let cluster = numbered(&ports, "127.0.0.1");
        let store = Store::start_all("raft-kv", &binaries.server, certs, &ports, |id, _| {
            format!(
                "serve --id={id} --data-dir=../raft-kv-{id} --cluster={cluster} \
                 --tls-dir=node-{id} --exit-with-stdin"
            )
        })?;

        let endpoints = ports.iter().map(|port| format!("127.0.0.1:{port}"));
        let client = Client::new(&binaries.client, endpoints.collect());
        let client = client.with_timeout(Duration::from_secs(60));
        let admin = format!("--tls-dir={}", certs.join("admin").display());
        for command in [
            "role add root",
            "user add kubernetes --role root",
            "user limit kubernetes 100",
            "access close",
        ] {
            let arguments: Vec<&str> = command.split(' ').chain([admin.as_str()]).collect();
            client.run(&arguments)?.success()?;
        }

        Ok(store)
    }

    /// Starts etcd with the settings of kubeadm.
    pub(super) fn etcd(program: &Path, certs: &Path) -> Result<Store> {
        let ports = free_ports(3)?;
        let peer_ports = free_ports(3)?;
        let cluster = numbered(&peer_ports, "https://127.0.0.1");
        Store::start_all("etcd", program, certs, &ports, |id, port| {
            let url = format!("https://127.0.0.1:{port}");
            let peer_port = peer_ports.get(id - 1).unwrap_or(&0);
            let peer = format!("https://127.0.0.1:{peer_port}");
            let tls = ["--", "--peer-"].map(|flag| {
                format!(
                    "{flag}client-cert-auth {flag}trusted-ca-file=node-{id}/ca.crt \
                     {flag}cert-file=node-{id}/tls.crt {flag}key-file=node-{id}/tls.key"
                )
            });

            format!(
                "--name={id} --data-dir=../etcd-{id} --initial-cluster={cluster} {} \
                 --listen-client-urls={url} --advertise-client-urls={url} \
                 --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
                 --snapshot-count=10000 --watch-progress-notify-interval=5s",
                tls.join(" ")
            )
        })
    }

    fn start_all(
        name: &'static str,
        program: &Path,
        certs: &Path,
        ports: &[u16],
        flags: impl Fn(usize, u16) -> String,
    ) -> Result<Store> {
        let node = |(id, &port)| {
            Server::new(
                program,
                &format!("{name}-{id}"),
                port,
                certs,
                &flags(id, port),
            )
        };

        let mut store = Store {
            name,
            nodes: (1..).zip(ports).map(node).collect::<Result<_>>()?,
            certs: certs.to_owned(),
            time_of_killed: Duration::ZERO,
            kib_of_killed: 0,
        };

        store.nodes.iter_mut().try_for_each(Server::start)?;
        store.wait_until_healthy()?;
        Ok(store)
    }

    pub(super) fn start(&mut self, index: usize) -> Result<()> {
        self.nodes.get_mut(index).context("no such node")?.start()
    }

    pub(super) fn kill(&mut self, index: usize) -> Result<()> {
        let process = self.nodes.get_mut(index).context("no such node")?;
        self.time_of_killed += process.processor_time().unwrap_or_default();
        let kib = process.peak_memory_kib().unwrap_or_default();
        self.kib_of_killed = self.kib_of_killed.max(kib);

        process.node.kill()
    }

    pub(super) fn all_well(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Server::all_well)
    }

    pub(super) fn wait_until_healthy(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(|node| {
            let https = Http::mutual_tls(
                &format!("127.0.0.1:{}", node.port),
                &self.certs.join("admin"),
            )?;
            abort::retry("a node to be healthy", || {
                node.all_well()?;
                https.get("/health")?.success().map(drop)
            })
        })
    }

    /// The index of the leader.
    pub(super) fn leader(&self) -> Result<usize> {
        let leads = |node: &Server| {
            let https = Http::mutual_tls(
                &format!("127.0.0.1:{}", node.port),
                &self.certs.join("admin"),
            )?;
            let status = https.post("/v3/maintenance/status", "{}")?;
            let status: Value = serde_json::from_slice(&status.success()?)?;
            anyhow::Ok(status.get("leader") == status.pointer("/header/member_id"))
        };

        abort::retry("a leader", || {
            let roles = self.nodes.iter().map(leads).collect::<Result<Vec<_>>>()?;
            roles.iter().position(|leads| *leads).context("no leader")
        })
    }

    /// Whether the first write is no longer in the history.
    pub(super) fn is_compacted(&self) -> Result<bool> {
        let https = Http::mutual_tls(
            &format!("127.0.0.1:{}", self.nodes.first().context("no node")?.port),
            &self.certs.join("admin"),
        )?;
        let read = https.post("/v3/kv/range", r#"{"key": "YQ==", "revision": 2}"#)?;
        Ok(String::from_utf8_lossy(&read.body).contains("has been compacted"))
    }

    /// The processor time of all nodes so far.
    pub(super) fn processor_time(&self) -> Duration {
        let running = self.nodes.iter().filter_map(Server::processor_time);
        self.time_of_killed + running.sum::<Duration>()
    }

    /// The most memory that a node has used so far.
    pub(super) fn peak_memory_mib(&self) -> u64 {
        let running = self.nodes.iter().filter_map(Server::peak_memory_kib);
        running.fold(self.kib_of_killed, u64::max) / 1024
    }
}

/// A list of members: `1=HOST:PORT,2=…`.
fn numbered(ports: &[u16], host: &str) -> String {
    let member = |(id, port)| format!("{id}={host}:{port}");
    let members: Vec<String> = (1..).zip(ports).map(member).collect();
    members.join(",")
}

/// The process of kube-apiserver.
pub(super) struct ApiServer {
    process: Server,
    certs: PathBuf,
}

impl ApiServer {
    pub(super) fn new(program: &Path, store: &Store, compaction_seconds: u32) -> Result<ApiServer> {
        let port = free_ports(1)?.pop().context("no free port")?;
        let url = |node: &Server| format!("https://127.0.0.1:{}", node.port);
        let servers: Vec<String> = store.nodes.iter().map(url).collect();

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

        let name = format!("kube-apiserver-on-{}", store.name);
        let mut process = Server::new(program, &name, port, &store.certs, &flags)?;
        // With this, it ends if a cache differs from the store.
        let checker = "KUBE_WATCHCACHE_CONSISTENCY_CHECKER";
        process.command.env(checker, "true");
        let certs = store.certs.clone();

        Ok(ApiServer { process, certs })
    }

    /// Starts the API server, and waits until it has filled its caches.
    pub(super) fn start(&mut self) -> Result<Api> {
        self.process.start()?;
        let api = Api::new(Http::mutual_tls(
            &format!("127.0.0.1:{}", self.process.port),
            &self.certs.join("admin"),
        )?);

        let cached = |path| format!("{path}?resourceVersion=0&labelSelector=none");
        let lists = [NODE.path, LEASE.path, POD.path].map(cached);
        for path in lists.iter().map(String::as_str).chain(["/readyz"]) {
            abort::retry("the API server", || {
                self.all_well()?;
                api.get(path)
            })?;
        }

        Ok(api)
    }

    pub(super) fn kill(&mut self) -> Result<()> {
        self.all_well()?;
        self.process.node.kill()
    }

    pub(super) fn all_well(&mut self) -> Result<()> {
        self.process.all_well()
    }
}
