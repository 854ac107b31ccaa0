//! The clients that send fuzz inputs, and what each of them must not be able to do.
//!
//! Each sender has its own node, so the inputs of an admin cannot give permissions to the others.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use raft_kv::{NodeConfig, Server};
use raft_kv_api::access::{ADMIN, Token, encode_hello};
use raft_kv_api::{Access, AccessToken, KeyGrant, KeyRange, Permissions, User};
use raft_kv_client::{Client, Options};
use raft_net_tcp::advanced::{Socket, Stream};
use raft_net_tcp::tls::Tls;
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use tokio_rustls::{TlsConnector, TlsStream};
use xtask_testing::certificates::Authority;

use crate::input::split_once;
use crate::running_node::{self, HANG_TIMEOUT, RunningNode};

/// A token of the limited user, except on the nodes of unauthenticated clients.
pub(super) const TOKEN: &str = "rkv_limited_0123456789012345678901234567890123456789012";
const SECRET_KEY: &str = "secret";

/// The identity of a client. Except for `WithoutTls`, its node has TLS and authentication enabled.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Sender {
    WithoutTls,
    WithoutCertificate,
    UnknownUser,
    LimitedUser,
    Admin,
}

const SENDERS: [Sender; 5] = [
    Sender::WithoutTls,
    Sender::WithoutCertificate,
    Sender::UnknownUser,
    Sender::LimitedUser,
    Sender::Admin,
];

static NODES: [Mutex<Option<RunningNode>>; SENDERS.len()] =
    [const { Mutex::new(None) }; SENDERS.len()];

/// Puts the number of each sender before its seeds.
pub(super) fn seeds(of_sender: fn(Sender) -> Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for sender in SENDERS {
        for (nth, seed) in of_sender(sender).iter().enumerate() {
            // The check of the seeds starts a node for each, so those with TLS take turns.
            let is_selected = SENDERS[nth % SENDERS.len()] == sender;
            if cfg!(fuzzing) || sender == Sender::WithoutTls || is_selected {
                seeds.push([&[sender as u8], &seed[..]].concat());
            }
        }
    }
    seeds
}

impl Sender {
    /// The first byte of an input chooses the sender.
    pub(super) fn split(input: &[u8]) -> Option<(Self, &[u8])> {
        let (&number, rest) = input.split_first()?;
        Some((SENDERS[usize::from(number) % SENDERS.len()], rest))
    }

    /// The user that the sender claims to be.
    pub(super) fn user(self) -> &'static str {
        match self {
            Self::WithoutTls => "",
            Self::WithoutCertificate | Self::LimitedUser => "limited",
            Self::UnknownUser => "unknown",
            Self::Admin => ADMIN,
        }
    }

    fn is_unauthenticated(self) -> bool {
        matches!(self, Self::WithoutCertificate | Self::UnknownUser)
    }

    fn has_all_permissions(self) -> bool {
        matches!(self, Self::WithoutTls | Self::Admin)
    }

    /// The value of [`SECRET_KEY`]. The fuzzer learns values from comparisons, so each node has
    /// another one.
    fn secret(self) -> String {
        Token::from_password_hash("secret", &[self as u8; 43])
            .hash()
            .to_hex()
    }

    pub(super) fn check_may_read(self, response: &[u8]) {
        if self.has_all_permissions() {
            return;
        }
        for secret in [self.secret(), BASE64_STANDARD.encode(self.secret())] {
            let found = split_once(response, secret.as_bytes());
            assert!(found.is_none(), "{self:?} has read the secret");
        }
    }

    /// Runs an input, and checks that it has changed only what the sender may change.
    pub(super) fn with_node(self, input: impl AsyncFnOnce(&Store) -> Option<()>) -> Option<()> {
        let start = async |config| Store::start(config, self).await;
        RunningNode::with(&NODES[self as usize], start, async |node| {
            let accepted = input(node).await;
            assert_eq!(node.read_protected().await, node.protected, "{self:?}");
            accepted
        })
    }
}

/// The node of one sender.
pub(crate) struct Store {
    pub(crate) server: Server,
    sender: Sender,
    /// The certificates of the sender.
    tls_dir: Option<PathBuf>,
    admin: Client,
    /// The data that the sender must not change, as it was at the start.
    protected: Vec<String>,
}

impl Store {
    async fn start(mut config: NodeConfig, sender: Sender) -> Self {
        let mut options = Options::default();
        let mut tls_dir = None;
        if sender != Sender::WithoutTls {
            let authority = Authority::new(&config.data_dir.with_file_name("tls"));
            config.tls_dir = Some(authority.node(1));
            options.tls_dir = Some(authority.user(ADMIN));

            let dir = authority.user(sender.user());
            if sender == Sender::WithoutCertificate {
                fs::remove_file(dir.join("tls.crt")).unwrap();
                fs::remove_file(dir.join("tls.key")).unwrap();
            }
            tls_dir = Some(dir);
        }

        let server = Server::start(config).await.unwrap();
        server.ready().await.unwrap();
        let admin = Client::connect([server.local_addr().to_string()], options)
            .unwrap()
            .timeout(HANG_TIMEOUT);
        if tls_dir.is_some() {
            admin.put(SECRET_KEY, sender.secret()).await.unwrap();
            let version = admin.access().await.unwrap().version;
            admin
                .set_access(version, &access_with_limited_user(sender))
                .await
                .unwrap();
        }

        let mut node = Self {
            server,
            sender,
            tls_dir,
            admin,
            protected: Vec::new(),
        };
        node.protected = node.read_protected().await;
        node
    }

    async fn read_protected(&self) -> Vec<String> {
        if self.sender.has_all_permissions() {
            return Vec::new();
        }

        let secret = self.admin.get(SECRET_KEY).await.unwrap();
        let access = self.admin.access().await.unwrap();
        let status = self.server.timeout(HANG_TIMEOUT).status().await.unwrap();
        let mut state = vec![
            format!("{:?}", secret.kv),
            format!("access {}", access.version),
        ];
        state.extend(status.members.into_iter().map(|member| member.address));

        if self.sender.is_unauthenticated() {
            state.push(format!("revision {}", secret.header.revision));
            state.push(format!("{:?}", self.admin.leases().await.unwrap()));
        }
        state
    }

    /// Connects with our own protocol. None if the node refuses the sender's connection.
    pub(super) async fn connect(&self) -> Option<raft_net_tcp::Client> {
        let user = self.sender.user();
        let mut dial = running_node::dial(match self.sender {
            Sender::WithoutTls => Bytes::new(),
            Sender::WithoutCertificate => encode_hello(user, Token::parse(TOKEN).as_ref()),
            _ => encode_hello(user, None),
        });
        if let Some(dir) = &self.tls_dir {
            dial = dial.transport(Arc::new(Tls::for_client(dir).unwrap()));
        }

        let address = self.server.local_addr().to_string();
        raft_net_tcp::Client::connect(&address, &dial).await.ok()
    }

    /// Connects for HTTP. `version` is the HTTP version, as ALPN names it.
    pub(super) async fn connect_http(&self, version: &str) -> Box<dyn Stream> {
        let stream = TcpStream::connect(self.server.local_addr()).await.unwrap();
        stream.set_nodelay(true).unwrap();
        // Otherwise, closed connections would soon hold all ports of the machine.
        stream.set_zero_linger().unwrap();
        let socket = Socket::from(stream);
        let Some(dir) = &self.tls_dir else {
            return Box::new(socket);
        };

        let mut config = tls_config(dir);
        config.alpn_protocols = vec![version.into()];
        let name = "localhost".try_into().unwrap();
        let stream = TlsConnector::from(Arc::new(config)).connect(name, socket);
        Box::new(TlsStream::from(stream.await.unwrap()))
    }
}

fn access_with_limited_user(sender: Sender) -> Access {
    let grant = |prefix: &'static str| KeyGrant {
        permissions: Permissions::ReadWrite,
        keys: KeyRange::Prefix(prefix.into()),
    };
    let name = Sender::LimitedUser.user();
    let token = if sender.is_unauthenticated() {
        Token::generate(name).unwrap()
    } else {
        Token::parse(TOKEN).unwrap()
    };
    let user = User {
        grants: ["a", "b", "e", "l"].map(grant).into(),
        tokens: vec![AccessToken {
            hash: token.hash(),
            created_seconds: 1,
            expires_seconds: None,
            password_salt: None,
        }],
        ..User::default()
    };

    let mut access = Access::for_new_cluster();
    access.users.insert(name.into(), user);
    access
}

fn tls_config(dir: &Path) -> ClientConfig {
    let certificate = |name| CertificateDer::from_pem_file(dir.join(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca.crt")).unwrap();

    #[allow(deprecated, reason = "the product uses ring too")]
    let provider = Arc::new(crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    match PrivateKeyDer::from_pem_file(dir.join("tls.key")) {
        Ok(key) => config
            .with_client_auth_cert(vec![certificate("tls.crt")], key)
            .unwrap(),
        Err(_) => config.with_no_client_auth(),
    }
}
