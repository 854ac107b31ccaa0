//! TLS: who may connect to whom, with real sockets and certificates.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::common::{
    dial, dial_node, expect_handshake_failure, local, network_with_long_timeouts,
    pause_clock_during_stalls, read_to_end, spawn_echo_server, wait_for_status, with_timeout,
};
use raft_net_tcp::advanced::{Secured, Socket};
use raft_net_tcp::tls::Tls;
use raft_net_tcp::{
    AdmitAll, CloseReason, ConnectError, Hello, Link, Listener, Local, NetworkConfig, Overflow,
    Peer, Plain, Policy, Refusal, Role, Transport,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use xtask_testing::certificates::{Authority, replace};

const HTTP: &[&str] = &["http/1.1"];

fn temp_dir() -> TempDir {
    tempfile::tempdir().unwrap()
}

fn node_tls(dir: impl AsRef<Path>, id: u64) -> Arc<Tls> {
    Arc::new(Tls::for_node(dir.as_ref(), id, false, HTTP).unwrap())
}

fn migrating_tls(dir: impl AsRef<Path>, id: u64) -> Arc<Tls> {
    Arc::new(Tls::for_node(dir.as_ref(), id, true, HTTP).unwrap())
}

fn client_tls(dir: impl AsRef<Path>) -> Arc<Tls> {
    Arc::new(Tls::for_client(dir.as_ref()).unwrap())
}

/// Listens as node 1.
async fn listen(transport: Arc<dyn Transport>) -> Listener {
    listen_with(transport, network_with_long_timeouts(), None).await
}

async fn listen_with(
    transport: Arc<dyn Transport>,
    config: NetworkConfig,
    http: Option<mpsc::Sender<Secured>>,
) -> Listener {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    Listener::from_tcp(socket, config, transport, local(1), TokenPolicy, http).unwrap()
}

/// Accepts everyone with a certificate or the right token.
struct TokenPolicy;

impl Policy for TokenPolicy {
    fn admit(&self, _: &Hello) -> Result<(), Refusal> {
        Ok(())
    }

    fn admit_unauthenticated(&self, remote: &Hello) -> Result<(), Refusal> {
        match &remote.application[..] {
            b"token" => Ok(()),
            _ => AdmitAll.admit_unauthenticated(remote),
        }
    }
}

async fn connect(
    listener: &Listener,
    dial: raft_net_tcp::Dial,
    transport: Arc<dyn Transport>,
) -> Result<Link, ConnectError> {
    let address = listener.local_addr().to_string();
    with_timeout(dial.transport(transport).connect(&address)).await
}

/// The results of both sides of a connection. The first is that of the acceptor.
async fn secure_both_sides(
    acceptor: &Tls,
    dialer: &Tls,
    expected_node: Option<u64>,
) -> (io::Result<Secured>, io::Result<Secured>) {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(socket.local_addr().unwrap())
        .await
        .unwrap();
    let (far, _) = socket.accept().await.unwrap();
    with_timeout(async {
        tokio::join!(
            acceptor.accept(Socket::from(far)),
            dialer.connect(Socket::from(near), expected_node)
        )
    })
    .await
}

#[tokio::test]
async fn tls_authenticates_nodes_users_and_token_clients() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let mut listener = listen(node_tls(ca.node(1), 1)).await;
    let node_2 = node_tls(ca.node(2), 2);
    let dial_peer = || {
        let identity = local(2);
        raft_net_tcp::Dial::new(network_with_long_timeouts(), Role::Peer, identity).expect_node(1)
    };
    let near = connect(&listener, dial_peer(), node_2).await.unwrap();
    let far = with_timeout(listener.accept()).await;
    assert!(near.security.certificate.unwrap().is_node(1));
    let certificate = far.security.certificate.unwrap();
    assert!(certificate.is_node(2) && !certificate.is_node(1) && certificate.user().is_none());

    let web = client_tls(ca.user("web"));
    let _near = connect(&listener, dial(Role::Client), web).await.unwrap();
    let far = with_timeout(listener.accept()).await;
    assert_eq!(far.security.certificate.unwrap().user(), Some("web"));

    // A client that proves in its hello who it is needs only the CA's certificate.
    let token = home.path().join("token");
    fs::create_dir(&token).unwrap();
    fs::write(token.join("ca.crt"), ca.pem()).unwrap();
    let with = |application: &'static str| {
        let with = move || Local {
            application: application.into(),
            ..local(9)()
        };
        raft_net_tcp::Dial::new(network_with_long_timeouts(), Role::Client, with)
    };
    for wrong in ["", "x"] {
        let result = connect(&listener, with(wrong), client_tls(&token)).await;
        let reason = expect_handshake_failure(result).to_string();
        assert!(
            reason.contains("log in with a certificate or a token"),
            "{reason}"
        );
    }
    let _near = connect(&listener, with("token"), client_tls(token))
        .await
        .unwrap();
    let far = with_timeout(listener.accept()).await;
    assert!(far.security.tls && far.security.certificate.is_none());
}

/// Consul CVE-2021-37219 and Nomad CVE-2021-37218: a client's certificate could speak Raft. etcd
/// CVE-2018-16886 and NATS CVE-2026-33248: the subject of a certificate said who it is.
#[tokio::test]
async fn a_peer_needs_the_certificate_of_its_own_id() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let listener = listen(node_tls(ca.node(1), 1)).await;
    let subject_only = ca.issue(
        "9.node.raft-kv.internal",
        &[],
        &[rcgen::ExtendedKeyUsagePurpose::ClientAuth],
    );
    // The hello claims to be node 9.
    for (dir, its_name) in [
        (ca.node(2), "2.node.raft-kv.internal"),
        (ca.user("web"), "web.user.raft-kv.internal"),
        (subject_only, "no name"),
    ] {
        for role in [Role::Peer, Role::PeerBulk] {
            let result = connect(&listener, dial(role), client_tls(&dir)).await;
            let CloseReason::Remote(Refusal::WrongCertificate { message }) =
                expect_handshake_failure(result)
            else {
                panic!("another reason");
            };
            assert!(message.contains("9.node.raft-kv.internal"), "{message}");
            assert!(message.contains(its_name), "{message}");
        }
    }
    let ca_only = home.path().join("nothing");
    fs::create_dir(&ca_only).unwrap();
    fs::write(ca_only.join("ca.crt"), ca.pem()).unwrap();
    let result = connect(&listener, dial(Role::Peer), client_tls(ca_only)).await;
    assert!(matches!(
        expect_handshake_failure(result),
        CloseReason::Remote(Refusal::WrongCertificate { .. })
    ));
}

/// etcd CVE-2020-15136: some connections did not verify the other side.
#[tokio::test]
async fn wrong_certificate_is_rejected_with_a_reason_on_both_sides() {
    let (home, other_home) = (temp_dir(), temp_dir());
    let ca = Authority::new(home.path());
    let other_ca = Authority::new(other_home.path());
    let node_1 = node_tls(ca.node(1), 1);
    let web = client_tls(ca.user("web"));

    let (accepted, connected) = secure_both_sides(&node_1, &web, Some(2)).await;
    for error in [accepted.unwrap_err(), connected.unwrap_err()] {
        let error = error.to_string();
        assert!(error.contains("1.node.raft-kv.internal"), "{error}");
        assert!(error.contains("2.node.raft-kv.internal"), "{error}");
    }
    // A user cannot pose as a node, whether or not the dialer wants a certain one.
    for expected_node in [None, Some(1)] {
        let (_, connected) = secure_both_sides(&web, &node_1, expected_node).await;
        let error = connected.unwrap_err().to_string();
        assert!(error.contains("a node also serverAuth"), "{error}");
    }
    let untrusted_node = node_tls(other_ca.node(1), 1);
    let (_, connected) = secure_both_sides(&untrusted_node, &web, None).await;
    let error = connected.unwrap_err().to_string();
    assert!(error.contains("no CA in ca.crt has signed"), "{error}");
}

/// The certificate of another CA is rejected by every protocol of the port, also after the CA was
/// trusted before. etcd GHSA-3wh4-j44w-pg92: one listener lacked a setting.
#[tokio::test]
async fn certificate_of_a_removed_ca_is_rejected_for_frames_and_https() {
    let (home, old_home) = (temp_dir(), temp_dir());
    let ca = Authority::new(home.path());
    let old = Authority::new(old_home.path());
    let dir = ca.node(1);
    replace(&dir.join("ca.crt"), &(ca.pem() + &old.pem()));
    let tls = node_tls(&dir, 1);
    let (http, mut pages) = mpsc::channel(8);
    let mut listener = listen_with(tls.clone(), network_with_long_timeouts(), Some(http)).await;
    // It trusts both CAs, so only the node refuses.
    let web = old.user("web");
    replace(&web.join("ca.crt"), &(ca.pem() + &old.pem()));
    let _open = connect(&listener, dial(Role::Client), client_tls(&web))
        .await
        .unwrap();
    let certificate = with_timeout(listener.accept())
        .await
        .security
        .certificate
        .unwrap();
    assert!(!tls.reload().unwrap(), "nothing has changed");

    replace(&dir.join("ca.crt"), &ca.pem());
    assert!(tls.reload().unwrap());
    // Each waits for a random part of a minute.
    let mut ends = JoinSet::new();
    for _ in 0..60 {
        let mut certificate = certificate.clone();
        ends.spawn(async move { certificate.ca_removed().await });
    }
    with_timeout(ends.join_next()).await;
    let reason =
        expect_handshake_failure(connect(&listener, dial(Role::Client), client_tls(&web)).await);
    assert!(
        matches!(&reason, CloseReason::Tls(why) if why.contains("refuses the certificate")),
        "{reason}"
    );
    assert!(https_get(&listener, &web).await.is_err());
    assert!(pages.try_recv().is_err());
    // The same request passes with a certificate of the CA that is left.
    let trusted = ca.user("web");
    let served = tokio::spawn(async move {
        let mut page = pages.recv().await.unwrap();
        let who = page.security.certificate.unwrap();
        page.stream
            .write_all(who.to_string().as_bytes())
            .await
            .unwrap();
        page.stream.shutdown().await.unwrap();
    });
    let response = https_get(&listener, &trusted).await.unwrap();
    assert_eq!(response, "web.user.raft-kv.internal");
    served.await.unwrap();
}

/// Sends a request over HTTPS as old HTTP clients do: with TLS 1.2, and without ALPN.
async fn https_get(listener: &Listener, dir: &Path) -> io::Result<String> {
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    let read = |name| CertificateDer::pem_file_iter(dir.join(name)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    for ca in read("ca.crt") {
        roots.add(ca.unwrap()).unwrap();
    }
    let chain = read("tls.crt").map(Result::unwrap).collect();
    let key = PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap();
    #[expect(deprecated, reason = "as in the crate")]
    let provider = rustls::crypto::ring::default_provider();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .unwrap();
    let tcp = TcpStream::connect(listener.local_addr()).await?;
    let name = ServerName::try_from("localhost").unwrap();
    let mut tls = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await?;
    tls.write_all(b"GET / HTTP/1.1\r\n\r\n").await?;
    let mut response = String::new();
    with_timeout(tls.read_to_string(&mut response)).await?;
    Ok(response)
}

/// A chain of 100 made-up certificates takes 20 times as long as an honest one.
#[tokio::test]
async fn long_certificate_chains_are_rejected_by_both_sides() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let (http, mut pages) = mpsc::channel(8);
    let listener = listen_with(
        node_tls(ca.node(1), 1),
        network_with_long_timeouts(),
        Some(http),
    )
    .await;
    tokio::spawn(async move {
        while let Some(mut page) = pages.recv().await {
            page.stream.shutdown().await.unwrap();
        }
    });
    let web = ca.user("web");
    let server = ca.node(2);
    let client = client_tls(ca.user("other"));
    for dir in [&web, &server] {
        let file = dir.join("tls.crt");
        let own = fs::read_to_string(&file).unwrap();
        // The others are not needed, but the other side finds that out only by checking them.
        for (between, fits) in [(3, true), (4, false)] {
            replace(&file, &(own.clone() + &ca.pem().repeat(between)));
            assert_eq!(https_get(&listener, dir).await.is_ok(), fits, "{between}");
            let loaded = Tls::for_client(dir);
            let why = "more than 3 certificates between";
            let is_named = |error: String| error.contains(why);
            assert_eq!(
                loaded.is_err_and(|error| is_named(error.to_string())),
                !fits
            );
            if dir == &server {
                let connected = connect_to_unchecked_server(dir, &client).await;
                let is_rejected = connected.is_err_and(|error| is_named(error.to_string()));
                assert_eq!(is_rejected, !fits);
            }
        }
    }
}

/// Connects to a server that does not check its own certificate.
async fn connect_to_unchecked_server(dir: &Path, client: &Tls) -> io::Result<Secured> {
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    let chain = CertificateDer::pem_file_iter(dir.join("tls.crt"))
        .unwrap()
        .map(Result::unwrap)
        .collect();
    let key = PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap();
    #[expect(deprecated, reason = "as in the crate")]
    let provider = rustls::crypto::ring::default_provider();
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(socket.local_addr().unwrap()).await?;
    let (far, _) = socket.accept().await?;
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let (_, connected) = with_timeout(async {
        tokio::join!(
            acceptor.accept(far),
            client.connect(Socket::from(near), None)
        )
    })
    .await;
    connected
}

#[tokio::test]
async fn tls_mismatch_is_refused_with_a_readable_reason() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let mut listener = listen(node_tls(ca.node(1), 1)).await;
    let reason =
        expect_handshake_failure(connect(&listener, dial(Role::Client), Arc::new(Plain)).await);
    assert_eq!(reason, CloseReason::Remote(Refusal::TlsOnly));

    let mut browser = TcpStream::connect(listener.local_addr()).await.unwrap();
    browser.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let response = String::from_utf8(read_to_end(&mut browser).await).unwrap();
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    assert!(
        response.ends_with("this node takes TLS only: use https\n"),
        "{response}"
    );

    let plain = listen(Arc::new(Plain)).await;
    let reason = expect_handshake_failure(
        connect(&plain, dial(Role::Client), client_tls(ca.user("web"))).await,
    );
    assert!(
        matches!(&reason, CloseReason::Tls(why) if why.contains("the other side has no TLS")),
        "{reason}"
    );
    let web = client_tls(home.path().join("web"));
    let _ = connect(&listener, dial(Role::Client), web).await.unwrap();
    let _ = with_timeout(listener.accept()).await;
}

/// While a cluster changes to TLS, a node uses it with each node that has it.
#[tokio::test]
async fn migrating_node_uses_plaintext_only_with_nodes_without_tls() {
    let (home, other_home) = (temp_dir(), temp_dir());
    let ca = Authority::new(home.path());
    let dir = ca.node(1);
    let other = Authority::new(other_home.path()).node(1);
    let migrates = migrating_tls(ca.node(9), 9);
    let peer = || dial_node(Role::Peer, 1);

    for (transport, tls) in [
        (Arc::new(Plain) as Arc<dyn Transport>, false),
        (migrating_tls(&dir, 1), true),
        (node_tls(&dir, 1), true),
    ] {
        let mut listener = listen(transport).await;
        let near = connect(&listener, peer(), migrates.clone()).await.unwrap();
        let far = with_timeout(listener.accept()).await;
        assert_eq!((near.security.tls, far.security.tls), (tls, tls));
    }
    let mut listener = listen(migrating_tls(&dir, 1)).await;
    let _ = connect(&listener, peer(), Arc::new(Plain)).await.unwrap();
    assert!(!with_timeout(listener.accept()).await.security.tls);

    // A wrong certificate is never a reason to go on without TLS.
    let impostor = listen(migrating_tls(&other, 1)).await;
    let reason = expect_handshake_failure(connect(&impostor, peer(), migrates).await);
    assert!(matches!(reason, CloseReason::Tls(_)), "{reason}");
    // A client that has certificates insists on them.
    let plain = listen(Arc::new(Plain)).await;
    let result = connect(&plain, dial(Role::Client), client_tls(ca.user("web"))).await;
    assert!(matches!(
        expect_handshake_failure(result),
        CloseReason::Tls(_)
    ));
}

#[tokio::test]
async fn reload_keeps_the_old_certificates_if_the_new_files_are_invalid() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let dir = ca.node(1);
    let tls = node_tls(&dir, 1);
    let web = client_tls(ca.user("web"));
    let (_, near) = secure_both_sides(&tls, &web, Some(1)).await;
    near.unwrap();

    let key = fs::read_to_string(dir.join("tls.key")).unwrap();
    ca.node(1);
    assert!(tls.reload().unwrap());
    assert!(!tls.reload().unwrap());
    // The key belongs to the earlier certificate.
    replace(&dir.join("tls.key"), &key);
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("tls.crt"), "{error}");
    let (_, near) = secure_both_sides(&tls, &web, Some(1)).await;
    near.unwrap();
    // Another CA has signed it.
    ca.node(1);
    let other = Authority::new(&home.path().join("other"));
    replace(&dir.join("ca.crt"), &other.pem());
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("no CA in ca.crt has signed"), "{error}");
    replace(&dir.join("ca.crt"), &ca.pem());
    // It comes from a template for clients.
    let names = ["1.node.raft-kv.internal", "node.raft-kv.internal"];
    ca.issue(
        "node-1",
        &names,
        &[rcgen::ExtendedKeyUsagePurpose::ClientAuth],
    );
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("a node also serverAuth"), "{error}");
    // It is that of another node, or missing.
    let other = ca.node(2);
    fs::copy(other.join("tls.crt"), dir.join("tls.crt")).unwrap();
    fs::copy(other.join("tls.key"), dir.join("tls.key")).unwrap();
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("not for node 1"), "{error}");
    fs::remove_file(dir.join("tls.crt")).unwrap();
    fs::remove_file(dir.join("tls.key")).unwrap();
    let error = tls.reload().unwrap_err().to_string();
    assert!(error.contains("a node needs a certificate"), "{error}");
    let (_, near) = secure_both_sides(&tls, &web, Some(1)).await;
    near.unwrap();
}

/// The other node may be an impostor with a stolen key. Each connection ends within a minute, so
/// the first of 60 is enough here.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_peer_connects_again_after_a_ca_was_removed() {
    let (home, old_home) = (temp_dir(), temp_dir());
    let ca = Authority::new(home.path());
    let old = Authority::new(old_home.path());
    let dir = ca.node(9);
    replace(&dir.join("ca.crt"), &(ca.pem() + &old.pem()));
    let tls = node_tls(&dir, 9);
    // Nothing else ends these connections.
    let mut config = network_with_long_timeouts();
    config.peer.silence_timeout = Duration::from_secs(600);
    let listener = listen_with(node_tls(ca.node(1), 1), config.clone(), None).await;
    let address = listener.local_addr().to_string();
    spawn_echo_server(listener);
    let mut again = JoinSet::new();
    for seed in 0..60 {
        let dial = raft_net_tcp::Dial::new(config.clone(), Role::Peer, local(9))
            .expect_node(1)
            .transport(tls.clone());
        let peer = Peer::spawn(address.clone(), dial, Overflow::DropOldest, seed).unwrap();
        wait_for_status(&peer, |status| status.connections == 1).await;
        again.spawn(async move {
            let mut status = peer.status();
            drop(status.wait_for(|status| status.connections > 1).await);
        });
    }
    replace(&dir.join("ca.crt"), &ca.pem());
    assert!(tls.reload().unwrap());
    with_timeout(again.join_next()).await;
}

/// A wrong clock looks like a certificate that has expired, or that is not valid yet.
#[test]
fn certificate_is_rejected_outside_its_validity_period() {
    let home = temp_dir();
    let mut ca = Authority::new(home.path());
    ca.lifetime = Some(Duration::from_secs(3600));
    let tls = node_tls(ca.node(1), 1);
    let now = SystemTime::now();
    assert_eq!(tls.rejection_reason(now), None);
    let late = tls
        .rejection_reason(now + Duration::from_secs(7200))
        .unwrap();
    assert!(late.contains("the certificate has expired"), "{late}");
    let early = tls.rejection_reason(SystemTime::UNIX_EPOCH).unwrap();
    assert!(
        early.contains("the certificate is not valid yet"),
        "{early}"
    );
}

#[test]
fn load_errors_name_insecure_invalid_and_missing_certificate_files() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let error = |dir: &Path, id| {
        let loaded = Tls::for_node(dir, id, false, HTTP);
        loaded.unwrap_err().to_string()
    };
    let dir = ca.node(1);
    let for_node_2 = error(&dir, 2);
    assert!(
        for_node_2.contains("1.node.raft-kv.internal") && for_node_2.contains("not for node 2")
    );
    let key = dir.join("tls.key");
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        fs::set_permissions(&key, fs::Permissions::from_mode(0o604)).unwrap();
        assert!(error(&dir, 1).contains("chmod 600"));
        fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    }
    Tls::for_node(&dir, 1, false, HTTP).unwrap();
    fs::write(&key, "-----BEGIN PRIVATE KEY-----\nsecret\n").unwrap();
    let invalid = error(&dir, 1);
    assert!(
        invalid.contains("tls.key") && !invalid.contains("secret"),
        "{invalid}"
    );
    fs::remove_file(&key).unwrap();
    assert!(error(&dir, 1).contains("tls.key"));
    fs::remove_file(dir.join("tls.crt")).unwrap();
    assert!(error(&dir, 1).contains("a node needs a certificate"));
    assert!(error(Path::new("/nowhere"), 1).contains("/nowhere/ca.crt"));
}

/// TLS buffers what the socket does not take. Without a flush, the end of this would arrive only
/// with the next ping.
#[tokio::test]
async fn tls_buffer_is_flushed_without_a_further_write() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let mut config = network_with_long_timeouts();
    config.client.silence_timeout = Duration::from_secs(600);
    config.client.ping_interval = Duration::from_secs(300);
    let mut listener = listen_with(node_tls(ca.node(1), 1), config.clone(), None).await;
    let dial = raft_net_tcp::Dial::new(config, Role::Client, local(9));
    let near = connect(&listener, dial, client_tls(ca.user("web")))
        .await
        .unwrap();
    let mut far = with_timeout(listener.accept()).await;
    // The frames exceed the capacity of all buffers.
    for id in 0..7 {
        near.sender.try_send(1, id, vec![7; 1 << 20]).unwrap();
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    for id in 0..7 {
        let frame = with_timeout(far.receiver.recv()).await.unwrap();
        assert_eq!((frame.request_id, frame.body.len()), (id, 1 << 20));
    }
}

/// Followers notice a leader whose process was killed by this. Otherwise they would wait for an
/// election timeout.
#[tokio::test]
async fn tls_connection_ends_when_the_remote_process_is_killed() {
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let mut listener = listen(node_tls(ca.node(1), 1)).await;
    // Closes the connection without the last words of TLS, as the kernel does for a dead process.
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap();
    let target = listener.local_addr();
    let (kill, killed) = tokio::sync::oneshot::channel::<()>();
    tokio::spawn(async move {
        let (mut near, _) = proxy.accept().await.unwrap();
        let mut far = TcpStream::connect(target).await.unwrap();
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
            _ = killed => {}
        }
    });
    let dial = dial(Role::Client).transport(client_tls(ca.user("web")));
    let _near = with_timeout(dial.connect(&address.to_string()))
        .await
        .unwrap();
    let mut far = with_timeout(listener.accept()).await;
    drop(kill);
    assert_eq!(
        with_timeout(far.receiver.recv()).await,
        Err(CloseReason::Ended)
    );
}

/// etcd CVE-2026-73500: unlimited TLS handshakes. Some connections send nothing, some begin a
/// handshake, and some send a byte of it now and then.
#[tokio::test]
async fn unfinished_tls_handshakes_do_not_lock_out_clients() {
    pause_clock_during_stalls();
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let mut config = network_with_long_timeouts();
    config.pending_handshakes_max = 32;
    let mut listener = listen_with(node_tls(ca.node(1), 1), config, None).await;
    let mut idle = Vec::new();
    for number in 0..200 {
        let mut stream = TcpStream::connect(listener.local_addr()).await.unwrap();
        if number % 2 == 0 {
            // A record of 512 bytes that never ends.
            stream.write_all(b"\x16\x03\x01\x02\x00\x01").await.unwrap();
        }
        idle.push(stream);
    }
    for _ in 0..100 {
        let mut stream = TcpStream::connect(listener.local_addr()).await.unwrap();
        tokio::spawn(async move {
            let start = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03";
            for byte in start.iter().chain([&0; 400]) {
                if stream.write_all(&[*byte]).await.is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(30)).await;
            }
        });
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    let _ = connect(&listener, dial(Role::Client), client_tls(ca.user("web")))
        .await
        .unwrap();
    assert!(with_timeout(listener.accept()).await.security.tls);
}

/// Connects with a pause after the first byte, like a machine that starts thousands of clients.
async fn connect_slowly(address: SocketAddr, tls: Arc<Tls>, delay: Duration) -> bool {
    let slow = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let slow_address = slow.local_addr().unwrap().to_string();
    let relay = async {
        let (mut near, _) = slow.accept().await.unwrap();
        let mut far = TcpStream::connect(address).await.unwrap();
        far.write_u8(near.read_u8().await.unwrap()).await.unwrap();
        tokio::time::sleep(delay).await;
        let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
    };
    let dial = dial(Role::Client).transport(tls);
    tokio::select! {
        connected = with_timeout(dial.connect(&slow_address)) => connected.is_ok(),
        () = relay => false,
    }
}

#[tokio::test]
async fn slow_dialers_do_not_displace_each_other_once_one_has_shown_a_certificate() {
    pause_clock_during_stalls();
    let home = temp_dir();
    let ca = Authority::new(home.path());
    let mut config = network_with_long_timeouts();
    config.pending_handshakes_max = 1;
    let listener = listen_with(node_tls(ca.node(1), 1), config, None).await;
    let tls = client_tls(ca.user("web"));
    let slowly = || connect_slowly(listener.local_addr(), tls.clone(), Duration::from_secs(1));

    assert!(slowly().await);
    assert_eq!(tokio::join!(slowly(), slowly()), (true, true));
}
