//! Tests TLS handshakes with servers that have certificates typical of etcd deployments.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ServerConfig, SupportedProtocolVersion};

use super::*;

fn file(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/backup/etcd/tls");
    folder.join(name)
}

fn provider() -> CryptoProvider {
    #[expect(deprecated, reason = "as in the code")]
    crypto::ring::default_provider()
}

fn trusting(file: &Path) -> EtcdOptions {
    EtcdOptions {
        ca: Some(file.to_owned()),
        ..EtcdOptions::new(Vec::new())
    }
}

/// Creates a PEM file with a self-signed certificate for `localhost`, and its key.
fn self_signed() -> tempfile::NamedTempFile {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
    file
}

async fn handshake(
    server: CertifiedKey,
    version: &'static SupportedProtocolVersion,
    host: &str,
    options: &EtcdOptions,
) -> Result<(), String> {
    let config = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(server)));
    let (near, far) = tokio::io::duplex(1 << 16);
    let accepted = TlsAcceptor::from(Arc::new(config)).accept(far);
    let (connected, _) = tokio::join!(connect(near, host, options), accepted);
    connected.map(drop).map_err(|why| why.to_string())
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_server_needs_a_trusted_certificate_with_its_name_and_the_key() {
    let p521 = file("test-p521.pem");
    let p256 = self_signed();
    let other = self_signed();
    let load = |file: &Path| own_certificate(file, file, &provider()).unwrap();
    let trusts_anyone = EtcdOptions {
        skip_verify: true,
        ..EtcdOptions::new(Vec::new())
    };

    for version in [&TLS12, &TLS13] {
        for own in [&p521, p256.path()] {
            let shake = async |host, options| handshake(load(own), version, host, &options).await;
            assert_eq!(shake("localhost", trusting(own)).await, Ok(()));
            assert_eq!(shake("other", trusts_anyone.clone()).await, Ok(()));

            let misnamed = shake("other", trusting(own)).await.unwrap_err();
            assert!(misnamed.contains("not valid for name"), "{misnamed}");
            let unknown = shake("localhost", trusting(other.path()))
                .await
                .unwrap_err();
            assert!(unknown.contains("--cacert"), "{unknown}");
        }

        // A server with a copy of the trusted certificate, but another key, must fail the
        // handshake.
        let secret = ::p521::SecretKey::from_slice(&[1; 66]).unwrap();
        let stolen = CertifiedKey::new(load(&p521).cert, p521::key_of(&secret).unwrap());
        let refused = handshake(stolen, version, "localhost", &trusting(&p521)).await;
        assert!(refused.unwrap_err().contains("BadSignature"));
    }
}

#[test]
fn a_certificate_that_is_trusted_itself_ends_too() {
    let own = certificates(&file("test-p521.pem")).unwrap();
    let verifier = Verifier {
        trusted: Some(own.clone()),
        algorithms: p521::added_to(provider().signature_verification_algorithms),
    };
    let name = "localhost".try_into().unwrap();

    for years in [0, 200] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(years * 365 * 86_400));
        let verified = verifier.verify_server_cert(&own[0], &[], &name, &[], now);
        assert!(is_about_time(&verified.unwrap_err()));
    }
}

#[test]
fn a_client_may_have_a_certificate_of_version_1_but_not_the_wrong_key() {
    let old = file("test-version-1.pem");
    let key = self_signed();
    assert!(own_certificate(&old, key.path(), &provider()).is_ok());

    let wrong = own_certificate(self_signed().path(), key.path(), &provider());
    assert!(wrong.unwrap_err().to_string().contains("is not the key of"));
}
