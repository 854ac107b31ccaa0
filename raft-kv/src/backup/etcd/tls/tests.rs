//! Tests TLS handshakes with servers that have certificates typical of etcd deployments.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::sign::{Signer, SigningKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ServerConfig, SignatureAlgorithm, SupportedProtocolVersion};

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

fn options_trusting_anyone() -> EtcdOptions {
    EtcdOptions {
        skip_verify: true,
        ..EtcdOptions::new(Vec::new())
    }
}

/// Creates a PEM file with a self-signed certificate for `localhost`, and its key.
fn self_signed_pem() -> tempfile::NamedTempFile {
    self_signed_pem_with(IsCa::NoCa)
}

/// Like [`self_signed_pem`], but the certificate is marked as a CA.
fn own_ca_pem() -> tempfile::NamedTempFile {
    self_signed_pem_with(IsCa::Ca(BasicConstraints::Unconstrained))
}

fn self_signed_pem_with(is_ca: IsCa) -> tempfile::NamedTempFile {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = is_ca;
    params.not_after = date_time_ymd(2150, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, certificate.pem() + &key.serialize_pem()).unwrap();
    file
}

/// Loads a PEM file that has a certificate and its key.
fn load(file: &Path) -> CertifiedKey {
    load_client_certificate(file, file, &crypto_provider()).unwrap()
}

/// Stands in for a server's key on P-521. As in etcd, the handshake fails unless the client offers
/// that curve. The signatures are invalid.
#[derive(Debug)]
struct FakeP521Key;

impl SigningKey for FakeP521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if !offered.contains(&self.scheme()) {
            return None;
        }
        Some(Box::new(FakeP521Key))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for FakeP521Key {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(vec![1; 139])
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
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
    let own_ca = own_ca_pem();
    let self_signed = self_signed_pem();
    let other = self_signed_pem();

    for version in [&TLS12, &TLS13] {
        for pem_file in [own_ca.path(), self_signed.path()] {
            let try_handshake =
                async |host, options| handshake(load(pem_file), version, host, &options).await;
            assert_eq!(
                try_handshake("localhost", options_trusting(pem_file)).await,
                Ok(())
            );
            assert_eq!(
                try_handshake("other", options_trusting_anyone()).await,
                Ok(())
            );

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
        let stolen = CertifiedKey::new(load(own_ca.path()).cert, load(other.path()).key);
        let rejected = handshake(
            stolen,
            version,
            "localhost",
            &options_trusting(own_ca.path()),
        )
        .await;
        assert!(rejected.unwrap_err().contains("BadSignature"));
    }
}

#[tokio::test]
async fn member_with_a_p521_key_is_rejected_with_advice_that_works() {
    let p521 = fixture_path("test-p521.pem");
    let certificates = read_pem_certificates(&p521).unwrap();
    let member = CertifiedKey::new(certificates, Arc::new(FakeP521Key));
    let other = self_signed_pem();

    for version in [&TLS12, &TLS13] {
        let try_handshake =
            async |options| handshake(member.clone(), version, "localhost", &options).await;

        for trusted in [&p521, other.path()] {
            let why = try_handshake(options_trusting(trusted)).await.unwrap_err();
            assert_eq!(why, P521Certificate.to_string());
        }
        assert_eq!(try_handshake(options_trusting_anyone()).await, Ok(()));
    }
}

#[tokio::test]
async fn ca_with_a_p521_key_is_rejected_with_advice_that_works() {
    let ca = fixture_path("test-p521.pem");
    let member = fixture_path("test-signed-by-p521.pem");
    let try_handshake = async |trusted| {
        handshake(
            load(&member),
            &TLS13,
            "localhost",
            &options_trusting(trusted),
        )
        .await
    };

    let why = try_handshake(&ca).await.unwrap_err();
    assert!(
        why.contains("P-521; give the member's own certificate with --cacert"),
        "{why}"
    );
    assert_eq!(try_handshake(&member).await, Ok(()));
}

#[test]
fn client_key_on_p521_is_rejected_with_advice() {
    let p521 = fixture_path("test-p521.pem");
    let loaded = load_client_certificate(&p521, &p521, &crypto_provider());

    let why = loaded.unwrap_err().to_string();
    assert!(
        why.contains("P-521") && why.contains("an RSA or P-256 key"),
        "{why}"
    );
}

#[test]
fn directly_trusted_certificate_is_rejected_outside_its_validity_period() {
    let server_certificate = read_pem_certificates(own_ca_pem().path()).unwrap();
    let verifier = EtcdCertVerifier {
        trusted: Some(server_certificate.clone()),
        algorithms: crypto_provider().signature_verification_algorithms,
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
