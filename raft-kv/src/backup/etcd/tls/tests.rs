//! Tests TLS handshakes with servers that have certificates typical of etcd deployments.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ServerConfig, SupportedProtocolVersion};

use super::*;

fn fixture_path(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/backup/etcd/tls");
    folder.join(name)
}

fn crypto_provider() -> CryptoProvider {
    #[expect(deprecated, reason = "as in the code")]
    crypto::ring::default_provider()
}

fn options_trusting(file: &Path) -> EtcdOptions {
    EtcdOptions {
        ca: Some(file.to_owned()),
        ..EtcdOptions::new(Vec::new())
    }
}

/// Creates a PEM file with a self-signed certificate for `localhost`, and its key.
fn self_signed_pem() -> tempfile::NamedTempFile {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &file,
        generated.cert.pem() + &generated.signing_key.serialize_pem(),
    )
    .unwrap();
    file
}

async fn handshake(
    server: CertifiedKey,
    version: &'static SupportedProtocolVersion,
    host: &str,
    options: &EtcdOptions,
) -> Result<(), String> {
    let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(server)));
    let (client_stream, server_stream) = tokio::io::duplex(1 << 16);
    let accepted = TlsAcceptor::from(Arc::new(config)).accept(server_stream);
    let (connected, _) = tokio::join!(connect(client_stream, host, options), accepted);
    connected.map(drop).map_err(|error| error.to_string())
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn tls_handshake_requires_a_trusted_certificate_with_matching_name_and_key() {
    let p521 = fixture_path("test-p521.pem");
    let p256 = self_signed_pem();
    let other = self_signed_pem();
    let load = |file: &Path| load_client_certificate(file, file, &crypto_provider()).unwrap();
    let trusts_anyone = EtcdOptions {
        skip_verify: true,
        ..EtcdOptions::new(Vec::new())
    };

    for version in [&TLS12, &TLS13] {
        for pem_file in [&p521, p256.path()] {
            let try_handshake =
                async |host, options| handshake(load(pem_file), version, host, &options).await;
            assert_eq!(
                try_handshake("localhost", options_trusting(pem_file)).await,
                Ok(())
            );
            assert_eq!(try_handshake("other", trusts_anyone.clone()).await, Ok(()));

            let misnamed = try_handshake("other", options_trusting(pem_file))
                .await
                .unwrap_err();
            assert!(misnamed.contains("not valid for name"), "{misnamed}");
            let unknown = try_handshake("localhost", options_trusting(other.path()))
                .await
                .unwrap_err();
            assert!(unknown.contains("--cacert"), "{unknown}");
        }

        // A server with a copy of the trusted certificate, but another key, must fail the
        // handshake.
        let secret = ::p521::SecretKey::from_slice(&[1; 66]).unwrap();
        let stolen = CertifiedKey::new(
            load(&p521).cert,
            p521::signing_key_from_secret(&secret).unwrap(),
        );
        let rejected = handshake(stolen, version, "localhost", &options_trusting(&p521)).await;
        assert!(rejected.unwrap_err().contains("BadSignature"));
    }
}

#[test]
fn directly_trusted_certificate_is_rejected_outside_its_validity_period() {
    let server_certificate = read_pem_certificates(&fixture_path("test-p521.pem")).unwrap();
    let verifier = EtcdCertVerifier {
        trusted: Some(server_certificate.clone()),
        algorithms: p521::with_p521_algorithms(crypto_provider().signature_verification_algorithms),
    };
    let name = "localhost".try_into().unwrap();

    for years in [0, 200] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(years * 365 * 86_400));
        let verified = verifier.verify_server_cert(&server_certificate[0], &[], &name, &[], now);
        assert!(is_validity_period_error(&verified.unwrap_err()));
    }
}

#[test]
fn client_certificate_may_be_x509_v1_but_a_mismatched_key_is_rejected() {
    let v1_certificate = fixture_path("test-version-1.pem");
    let key = self_signed_pem();
    assert!(load_client_certificate(&v1_certificate, key.path(), &crypto_provider()).is_ok());

    let mismatched =
        load_client_certificate(self_signed_pem().path(), key.path(), &crypto_provider());
    assert!(
        mismatched
            .unwrap_err()
            .to_string()
            .contains("is not the key of")
    );
}
