//! Mutual TLS between nodes and clients: migration, certificate rotation, and hostile connections.

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_kv::api::NodeRole;
use raft_kv::client::{Client, WriteError, raw};
use raft_kv::{Server, ServerConfig};
use raft_kv_api::Admin;
use raft_kv_api::access::encode_hello;
use raft_net_tcp::tls::Tls;
use raft_net_tcp::{CloseReason, Dial, Link, Local, ProcessIdentity, Refusal, Role};
use tempfile::TempDir;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::sleep;
use xtask_process::{Process, Signal, hermetic_command, usage};
use xtask_testing::certificates::{Authority, replace};
use xtask_testing::free_ports;
use xtask_testing::http::Http;

use crate::access_control::change_access;
use crate::binary_harness;
use crate::node_harness::{
    SHORT_TIMEOUT, admin_rejection, config, is_healthy, long_timeout_options,
    network_with_long_timeouts, stop, wait_until, with_stable_leader, with_timeout,
};
use crate::process_harness::Processes;
use crate::serve_cluster::peer_hello;

/// Three nodes in this process, each with its own certificate.
pub(crate) struct Nodes {
    home: TempDir,
    pub(crate) ca: Authority,
    pub(crate) cluster: BTreeMap<u64, String>,
    pub(crate) running: BTreeMap<u64, Server>,
}

impl Nodes {
    pub(crate) async fn start(change: impl Fn(ServerConfig) -> ServerConfig) -> Nodes {
        let home = tempfile::tempdir().unwrap();
        let mut nodes = Nodes {
            ca: Authority::new(&home.path().join("certs")),
            home,
            cluster: free_ports::addresses(3),
            running: BTreeMap::new(),
        };
        for id in 1..=3 {
            nodes.ca.node(id);
            nodes.start_node_with(id, change(nodes.config(id))).await;
        }
        nodes
    }

    /// Like [`start`](Self::start), but disables authentication.
    pub(crate) async fn start_open(change: impl Fn(ServerConfig) -> ServerConfig) -> Nodes {
        let nodes = Self::start(change).await;
        let admin = nodes.client(Some(nodes.ca.user("admin")));
        change_access(&admin, |access| access.auth_enabled = false).await;

        // A node trusts that setting only once it has caught up, which its status does not show.
        let visitor = nodes.ca.user("visitor");
        for address in nodes.cluster.values() {
            wait_until(async || {
                let (certificate, address) = (visitor.clone(), address.clone());
                let asked = spawn_blocking(move || metrics_status(&certificate, &address));
                asked.await.unwrap() == 200
            })
            .await;
        }
        nodes
    }

    pub(crate) fn certificates(&self, name: &str) -> PathBuf {
        self.home.path().join("certs").join(name)
    }

    /// The settings of a node with TLS.
    pub(crate) fn config(&self, id: u64) -> ServerConfig {
        let mut config = with_stable_leader(config(self.home.path(), id, &self.cluster).into());
        // A handshake may take two heartbeats, and is slow without optimization.
        config.node.heartbeat = Duration::from_millis(500);
        config.node.tls_dir = Some(self.certificates(&format!("node-{id}")));
        config
    }

    /// Starts a node for the first time or again.
    pub(crate) async fn start_node_with(&mut self, id: u64, config: ServerConfig) {
        self.stop(id).await;
        let server = Server::start(config).await.unwrap();
        self.running.insert(id, server);
    }

    /// Stops a node, if it runs.
    pub(crate) async fn stop(&mut self, id: u64) {
        if let Some(server) = self.running.remove(&id) {
            stop(&server).await;
        }
    }

    /// Restarts one node after the other. Each has to know a leader before the next one stops.
    pub(crate) async fn rolling_restart(&mut self, change: impl Fn(ServerConfig) -> ServerConfig) {
        for id in 1..=3 {
            self.start_node_with(id, change(self.config(id))).await;
            with_timeout(self.running[&id].ready()).await.unwrap();
        }
    }

    /// Makes all running nodes reload their certificates at once.
    async fn reload_certificates(&self) {
        for server in self.running.values() {
            server.reload_certificates().await.unwrap();
        }
    }

    pub(crate) fn client(&self, certificates: Option<PathBuf>) -> Client {
        let mut options = long_timeout_options();
        options.tls_dir = certificates;
        Client::connect(self.cluster.values().cloned(), options).unwrap()
    }
}

/// Changes settings for a test that waits for several election timeouts.
pub(crate) fn with_short_election_timeout(mut config: ServerConfig) -> ServerConfig {
    config.node.election_timeout = Duration::from_millis(500);
    config.node.heartbeat = Duration::from_millis(50);
    config
}

pub(crate) fn without_tls(mut config: ServerConfig) -> ServerConfig {
    config.node.tls_dir = None;
    config
}

pub(crate) fn with_tls_migration(mut config: ServerConfig) -> ServerConfig {
    config.node.tls_migrate = true;
    config
}

/// A task that increments one key by compare-and-swap until it is stopped. Every error ends the
/// test.
struct Counter {
    stop: Arc<AtomicBool>,
    task: JoinHandle<u64>,
}

impl Counter {
    fn start(client: Client) -> Counter {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut done = 0;
            while !stopped.load(Ordering::Relaxed) {
                let value = client.get("count").await.unwrap().kv.unwrap().value;
                let count: u64 = std::str::from_utf8(&value).unwrap().parse().unwrap();
                let next = (count + 1).to_string();
                match client.compare_and_swap("count", value, next).await {
                    Ok(_) => done += 1,
                    Err(WriteError::ConditionFailed { .. }) => {}
                    Err(other) => panic!("{other}"),
                }
            }
            done
        });
        Counter { stop, task }
    }

    async fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        with_timeout(self.task).await.unwrap()
    }
}

/// No step interrupts the clients, and each change is applied once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_running_cluster_migrates_to_tls_and_rotates_its_certificates_and_ca() {
    let mut nodes = Nodes::start(without_tls).await;
    let client = nodes.client(None);
    client.put("count", "0").await.unwrap();
    let counters = [Counter::start(client.clone()), Counter::start(client)];

    nodes.rolling_restart(with_tls_migration).await;
    let web = nodes.ca.user("web");
    let secure = nodes.client(Some(web.clone()));
    let status = secure.status(&nodes.cluster[&1]).await.unwrap();
    assert!(
        status.problems_text().contains("without --tls-migrate"),
        "{}",
        status.problems_text()
    );
    let more = [
        Counter::start(nodes.client(Some(web.clone()))),
        Counter::start(nodes.client(Some(web.clone()))),
    ];
    let mut total = 0;
    for counter in counters {
        total += counter.finish().await;
    }
    for address in nodes.cluster.values() {
        let done = "no connection without TLS is open";
        wait_until(async || {
            secure
                .status(address)
                .await
                .unwrap()
                .problems_text()
                .contains(done)
        })
        .await;
    }
    nodes.rolling_restart(|config| config).await;

    // New certificates of the same CA.
    for id in 1..=3 {
        nodes.ca.node(id);
    }
    nodes.ca.user("web");
    nodes.reload_certificates().await;
    // A file that cannot be used is an error.
    let file = nodes.certificates("node-1").join("ca.crt");
    replace(&file, "no certificate");
    let error = nodes.running[&1].reload_certificates().await.unwrap_err();
    assert!(error.to_string().contains("ca.crt"), "{error}");
    // A new CA: trust it, use it, and then forget the old one. It replaces files in the same
    // directories.
    let new = Authority::new(&nodes.certificates(""));
    let both = nodes.ca.pem() + &new.pem();
    let dirs = [1, 2, 3].map(|id| nodes.certificates(&format!("node-{id}")));
    for dir in dirs.iter().chain([&web]) {
        replace(&dir.join("ca.crt"), &both);
    }
    nodes.reload_certificates().await;
    for id in 1..=3 {
        new.node(id);
    }
    new.user("web");
    nodes.reload_certificates().await;
    for dir in dirs.iter().chain([&web]) {
        replace(&dir.join("ca.crt"), &new.pem());
    }
    nodes.reload_certificates().await;
    // New connections, also between the nodes.
    nodes.rolling_restart(|config| config).await;
    for counter in more {
        total += counter.finish().await;
    }
    let secure = nodes.client(Some(web));
    let count = secure.get("count").await.unwrap().kv.unwrap().value;
    assert_eq!(count, total.to_string());
    wait_until(async || is_healthy(&raw::status(&secure, &nodes.cluster[&1]).await.unwrap())).await;
}

/// The leader requires the certificate of the new node's id, whichever process listens at the
/// address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_needs_the_certificate_of_its_id() {
    let nodes = Nodes::start(|config| config).await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let join = |id: u64, certificate: PathBuf| {
        let mut config = nodes.config(1);
        config.node.cluster = BTreeMap::new();
        config.node.join = true;
        config.node.listen = "127.0.0.1:0".into();
        config.node.tls_dir = Some(certificate);
        config.node.data_dir = nodes.home.path().join(format!("new-{id}"));
        config.node.id = id;
        config
    };
    // The node itself rejects a certificate for another id.
    let error = Server::start(join(4, nodes.certificates("node-3")))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("3.node.raft-kv.internal") && error.contains("not for node 4"),
        "{error}"
    );
    let other = Server::start(join(5, nodes.ca.node(5))).await.unwrap();
    let add = |id, server: &Server| Admin::AddMember {
        id,
        address: server.local_addr().to_string(),
        voter: true,
        standby: false,
        force: false,
    };
    // The leader rejects admin requests until it has caught up after its start.
    with_timeout(raw::admin(&admin, Admin::HashState))
        .await
        .unwrap();
    let why = admin_rejection(&admin, add(4, &other)).await;
    assert!(
        why.contains("5.node.raft-kv.internal") && why.contains("4.node.raft-kv.internal"),
        "{why}"
    );
    with_timeout(raw::admin(&admin, add(5, &other)))
        .await
        .unwrap();
    with_timeout(other.ready()).await.unwrap();
    // Embedded nodes make the same check as the binary.
    let mut open = join(6, PathBuf::new());
    open.node.listen = "0.0.0.0:0".into();
    open.node.tls_dir = None;
    let error = Server::start(open).await.unwrap_err().to_string();
    assert!(error.contains("can be reached by others"), "{error}");
}

/// A client without a certificate can neither read nor write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn clients_need_a_certificate() {
    let nodes = Nodes::start_open(|config| config).await;
    let known = nodes.client(Some(nodes.ca.user("web")));
    known.put("a", "1").await.unwrap();
    let ca_only_dir = nodes.certificates("stranger");
    std::fs::create_dir(&ca_only_dir).unwrap();
    replace(&ca_only_dir.join("ca.crt"), &nodes.ca.pem());
    let client = nodes
        .client(Some(ca_only_dir.clone()))
        .timeout(SHORT_TIMEOUT);
    let error = client.get("a").await.unwrap_err().to_string();
    assert!(
        error.contains("log in with a certificate or a token"),
        "{error}"
    );
    client.put("a", "2").await.unwrap_err();
    // A claim in the hello does not help.
    let claims = || Local {
        application: "x".into(),
        ..Local::new(
            raft_kv_api::wire::PROTOCOL_VERSIONS,
            ProcessIdentity::default(),
        )
    };
    let tls = Arc::new(Tls::for_client(&ca_only_dir).unwrap());
    let dial = Dial::new(network_with_long_timeouts(), Role::Client, claims).transport(tls);
    let error = with_timeout(dial.connect(&nodes.cluster[&1]))
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("log in with a certificate or a token"),
        "{error}"
    );
    assert_eq!(known.get("a").await.unwrap().kv.unwrap().value, "1");
}

/// Unauthenticated clients get a response, and do not keep the slots of authorized users.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn unauthenticated_clients_do_not_block_the_metrics_page() {
    use std::io::Write;
    use std::process::Stdio;

    let nodes = Nodes::start_open(|config| config).await;
    let certificate = nodes.ca.user("web");
    let address = nodes.cluster[&1].clone();
    let asked = tokio::task::spawn_blocking(move || {
        let unauthenticated_clients = (0..70).map(|_| {
            let mut openssl = hermetic_command("openssl")
                .args(["s_client", "-quiet", "-connect", &address])
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap();
            let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
            openssl.stdin.as_mut().unwrap().write_all(request).unwrap();
            Process::from(openssl)
        });
        let unauthenticated_clients: Vec<_> = unauthenticated_clients.collect();
        std::thread::sleep(Duration::from_secs(1));
        let status = metrics_status(&certificate, &address);
        drop(unauthenticated_clients);
        status
    });
    assert_eq!(asked.await.unwrap(), 200);
}

/// Asks a node for its metrics with the certificate of a user. Returns the HTTP status.
pub(crate) fn metrics_status(certificate: &Path, address: &str) -> u16 {
    let node = Http::mutual_tls(address, certificate).unwrap();
    node.get("/metrics").unwrap().status
}

/// etcd CVE-2020-15136: some connections did not verify the other side. The same code follows a
/// hint to the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_refuse_an_untrusted_certificate_at_every_address() {
    let nodes = Nodes::start(|config| config).await;
    let address = &nodes.cluster[&1];
    let port = address.rsplit_once(':').unwrap().1;
    let other = Authority::new(&nodes.certificates("other"));
    // A client that no node accepts does not wait until its time is over.
    let mut options = long_timeout_options();
    options.timeout = Duration::from_secs(3600);
    options.tls_dir = Some(other.user("web"));
    let expected_text = "no CA in ca.crt has signed";
    for endpoint in [address.clone(), format!("localhost:{port}")] {
        let client = Client::connect([endpoint], options.clone()).unwrap();
        let error = with_timeout(client.get("a")).await.unwrap_err().to_string();
        assert!(error.contains(expected_text), "{error}");
    }
    let plain = nodes.client(None).timeout(Duration::from_secs(3600));
    let error = with_timeout(plain.put("a", "1")).await.unwrap_err();
    assert!(matches!(error, WriteError::NotApplied(_)), "{error}");
    assert!(error.to_string().contains("takes TLS only"), "{error}");
    let removal = Admin::RemoveMember {
        id: 3,
        force: false,
    };
    let error = with_timeout(raw::admin(&plain, removal))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("takes TLS only"), "{error}");
    // An address that the client learned later.
    let client = Client::connect(["127.0.0.1:1"], options).unwrap();
    let error = client.status(address).await.unwrap_err().to_string();
    assert!(error.contains(expected_text), "{error}");
}

fn dial(certificates: &Path) -> Dial {
    let local = || Local {
        application: encode_hello("admin", None),
        ..Local::new(
            raft_kv_api::wire::PROTOCOL_VERSIONS,
            ProcessIdentity::default(),
        )
    };
    let tls = Tls::for_client(certificates).unwrap();
    Dial::new(network_with_long_timeouts(), Role::Client, local).transport(Arc::new(tls))
}

/// Connects to a node again and again with the certificate of node 5 and made-up incarnations.
/// Waits until most connections have ended, and returns all of them.
async fn flood_with_peer_connections(certificates: &Path, address: &str) -> Vec<Link> {
    let client = dial(certificates).connect(address).await.unwrap();
    let cluster = client.hello.identity.cluster;
    let mut open = Vec::new();
    let tls = Arc::new(Tls::for_client(certificates).unwrap());
    for incarnation in 0..70 {
        let identity = ProcessIdentity {
            cluster,
            node: 5,
            incarnation,
            boot: 1,
        };
        let local = move || peer_hello(identity);
        let dial =
            Dial::new(network_with_long_timeouts(), Role::Peer, local).transport(tls.clone());
        open.extend(with_timeout(dial.connect(address)).await);
    }
    // A node has one slot, and one more for an earlier data directory.
    wait_until(async || open.iter().filter(|link| !link.sender.is_closed()).count() <= 2).await;
    open
}

/// An attacker may have the private key of a removed node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn connections_of_a_non_member_do_not_keep_members_out() {
    let mut nodes = Nodes::start_open(|config| config).await;
    let client = nodes.client(Some(nodes.ca.user("web")));
    with_timeout(client.put("a", "1")).await.unwrap();
    let stolen = nodes.ca.node(5);
    for id in 1..=3 {
        nodes.stop(id).await;
    }
    let mut open = Vec::new();
    for id in 1..=3 {
        nodes.start_node_with(id, nodes.config(id)).await;
        open.extend(flood_with_peer_connections(&stolen, &nodes.cluster[&id]).await);
    }
    with_timeout(client.put("a", "2")).await.unwrap();
    drop(open);
}

async fn connect_all(count: usize, dial: &Dial, address: &str) -> Vec<Link> {
    let mut connecting = JoinSet::new();
    for _ in 0..count {
        let dial = dial.clone();
        let address = address.to_owned();
        connecting.spawn(async move {
            loop {
                match dial.connect(&address).await {
                    Ok(link) => return link,
                    // The node does not listen yet.
                    Err(_) => sleep(Duration::from_millis(20)).await,
                }
            }
        });
    }
    with_timeout(connecting.join_all()).await
}

/// The connections end over the course of a minute. The first of 60 is enough here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn connections_end_after_their_ca_was_removed() {
    let nodes = Nodes::start_open(|config| config).await;
    let old = Authority::new(&nodes.certificates("old"));
    let dir = nodes.certificates("node-1");
    replace(&dir.join("ca.crt"), &(nodes.ca.pem() + &old.pem()));
    nodes.reload_certificates().await;
    let admin = old.user("admin");
    replace(&admin.join("ca.crt"), &(nodes.ca.pem() + &old.pem()));
    let links = connect_all(60, &dial(&admin), &nodes.cluster[&1]).await;
    replace(&dir.join("ca.crt"), &nodes.ca.pem());
    nodes.reload_certificates().await;
    let mut open = JoinSet::new();
    for mut link in links {
        open.spawn(async move {
            loop {
                if let Err(reason) = link.receiver.recv().await {
                    return reason;
                }
            }
        });
    }
    let first = with_timeout(open.join_next()).await.unwrap().unwrap();
    assert_eq!(first, CloseReason::Remote(Refusal::Finished));
}

#[test]
fn a_public_listen_address_needs_tls_or_the_insecure_flag() {
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    let certificates = Authority::new(home.path()).node(1);
    let data_dir = data.to_str().unwrap();
    let tls_dir = certificates.to_str().unwrap();
    let serve = ["serve", "--id", "1", "--join", "--data-dir", data_dir];
    let with = |more: &[&'static str]| [&serve[..], more].concat();
    let open = with(&["--listen", "0.0.0.0:0"]);
    let expected_text = [
        "0.0.0.0:",
        "can be reached by others",
        "--tls-dir",
        "--insecure",
    ];
    binary_harness::assert_fails(&open, 2, &expected_text);
    assert!(!data.exists());
    binary_harness::assert_fails(
        &with(&["--listen", "127.0.0.1:0", "--tls-migrate"]),
        2,
        &["needs --tls-dir"],
    );
    let secure = [&open[..], &["--tls-dir", tls_dir]].concat();
    binary_harness::assert_fails(&[&secure[..], &["--insecure"]].concat(), 2, &["either"]);

    binary_harness::Node::start(&[&open[..], &["--insecure"]].concat())
        .wait_for_log_line("neither encrypted");
    // etcd CVE-2021-28235 and GHSA-528j-9r78-wffx: secrets in logs.
    let key_pem = std::fs::read_to_string(certificates.join("tls.key")).unwrap();
    let key = key_pem.lines().nth(1).unwrap();
    // Its standard input is closed from the start.
    let mut traced = binary_harness::command();
    traced.args(&secure).arg("--exit-with-stdin");
    let traced = binary_harness::finish(traced.env("RUST_LOG", "trace").spawn().unwrap());
    let log = String::from_utf8(traced.stderr).unwrap();
    assert!(
        log.contains("every connection uses TLS") && !log.contains(key),
        "{log}"
    );

    let node = binary_harness::Node::start(&secure);
    node.wait_for_log_line("every connection uses TLS");
    // With certificates, this signal does not end the node.
    replace(&certificates.join("ca.crt"), "damaged");
    node.signal(Signal::HUP);
    node.wait_for_log_line("the new certificates are not used");
}

/// Starts three processes with certificates. Also returns the TLS directory of a user.
fn start_processes() -> (Processes, PathBuf) {
    let mut processes = Processes::new(3);
    let ca = Authority::new(processes.home.path());
    for id in 1..=3 {
        ca.node(id);
    }

    processes.local.use_tls(processes.home.path().to_owned());
    processes.local.start_all().unwrap();
    (processes, ca.user("admin"))
}

fn client_of(processes: &Processes, tls_dir: &Path) -> Client {
    Client::connect(
        processes.local.endpoints(),
        long_timeout_options().tls_dir(tls_dir),
    )
    .unwrap()
}

/// etcd CVE-2026-73500: unlimited TLS handshakes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn two_thousand_unfinished_handshakes_cost_little_memory_and_cause_no_election() {
    use std::io::Write;

    let (processes, admin) = start_processes();
    let client = client_of(&processes, &admin);
    client.put("a", "1").await.unwrap();
    let leader = client.leader().await.unwrap();
    let address = leader.address.clone();
    let term = client.status(&leader.address).await.unwrap().term;
    let pid = processes.local[leader.node as u8].pid().unwrap();
    let before = usage::resident_kib(pid).unwrap();
    let mut idle = Vec::new();
    for number in 0..2000 {
        let address = address.clone();
        let connect = tokio::task::spawn_blocking(move || TcpStream::connect(address));
        let mut stream = with_timeout(connect).await.unwrap().unwrap();
        if number % 2 == 0 {
            // The start of a ClientHello.
            stream.write_all(b"\x16\x03\x01\x02\x00\x01\x00").unwrap();
        }
        idle.push(stream);
        if number % 500 == 499 {
            let probe = Http::tls(&leader.address, &admin).unwrap();
            assert_eq!(probe.get("/livez").unwrap().status, 200);
            client_of(&processes, &admin).put("a", "2").await.unwrap();
        }
    }
    let now = usage::resident_kib(pid).unwrap();
    let grown = now.saturating_sub(before);
    assert!(grown < 32 << 10, "{grown} KiB");
    let status = client.status(&leader.address).await.unwrap();
    assert_eq!((status.term, status.role), (term, NodeRole::Leader));
}

/// A client without a certificate must not be able to use much memory, nor the time of the leader.
#[cfg(feature = "etcd")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; needs openssl"]
async fn a_flood_of_health_checks_costs_little_memory_and_no_leadership() {
    use std::io::Write;
    use std::process::Stdio;

    /// The requests that each connection tries to send.
    const REQUESTS: u32 = 20_000;

    let (processes, admin) = start_processes();
    let client = client_of(&processes, &admin);
    client.put("a", "1").await.unwrap();
    let leader = client.leader().await.unwrap();
    let term = client.status(&leader.address).await.unwrap().term;
    let pid = processes.local[leader.node as u8].pid().unwrap();
    let before = usage::resident_kib(pid).unwrap();
    let mut floods = JoinSet::new();
    for path in ["/health", "/readyz", "/metrics"].repeat(4) {
        let address = leader.address.clone();
        let byte = |length: usize| u8::try_from(length).unwrap();
        // GET and https are entries of the static table.
        let start = [&b"\x82\x87\0\x05:path"[..], &[byte(path.len())]].concat();
        let head = [&start[..], path.as_bytes(), b"\0\x0a:authority\x01a"].concat();
        let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for request in 0..REQUESTS {
            frames.extend([0, 0, byte(head.len()), 1, 5]);
            frames.extend((2 * request + 1).to_be_bytes());
            frames.extend(&head);
        }
        floods.spawn_blocking(move || {
            for _ in 0..5 {
                let mut openssl = hermetic_command("openssl")
                    .args(["s_client", "-quiet", "-alpn", "h2", "-connect", &address])
                    .stdin(Stdio::piped())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()
                    .unwrap();
                // The node ends the connection before it has all of them.
                let _ = openssl.stdin.take().unwrap().write_all(&frames);
                openssl.wait().unwrap();
            }
        });
    }
    with_timeout(floods.join_all()).await;
    let most = usage::peak_resident_kib(pid).unwrap();
    let grown = most.saturating_sub(before);
    assert!(grown < 32 << 10, "{grown} KiB");
    let status = client.status(&leader.address).await.unwrap();
    assert_eq!((status.term, status.role), (term, NodeRole::Leader));
}

/// Without optimization, 300 handshakes take as long as thousands in a release build.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs alone; use cargo xtask test"]
async fn many_clients_reconnecting_to_a_node_cause_no_election() {
    let (mut processes, admin) = start_processes();
    let client = client_of(&processes, &admin);
    client.put("a", "1").await.unwrap();
    let leader = client.leader().await.unwrap();
    let term = client.status(&leader.address).await.unwrap().term;
    let follower = 1 + leader.node as u8 % 3;
    let address = processes.address(follower);
    let dial = dial(&admin);
    let links = connect_all(300, &dial, &address).await;
    processes.kill(follower);
    let mut open = JoinSet::new();
    for mut link in links {
        open.spawn(async move { while link.receiver.recv().await.is_ok() {} });
    }
    with_timeout(open.join_all()).await;
    processes.local.start(follower).unwrap();
    let started = std::time::Instant::now();
    let links = connect_all(300, &dial, &address).await;
    println!("all are back after {:?}", started.elapsed());
    assert!(
        links
            .iter()
            .all(|link| link.receiver.close_reason().is_none())
    );
    client.put("a", "2").await.unwrap();
    let status = client.status(&leader.address).await.unwrap();
    assert_eq!((status.term, status.role), (term, NodeRole::Leader));
}
