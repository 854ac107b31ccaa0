//! Signatures on the curve P-521, which ring lacks. `etcd --auto-tls` creates such keys.

use std::fmt;
use std::sync::{Arc, OnceLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use p521::ecdsa::{self, Signature, VerifyingKey};
use p521::pkcs8::DecodePrivateKey;
use p521::{FieldBytes, SecretKey};
use sha2::{Digest, Sha256, Sha384, Sha512};
use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, alg_id,
};
use tokio_rustls::rustls::sign::{Signer, SigningKey};
use tokio_rustls::rustls::{Error, SignatureAlgorithm, SignatureScheme};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// Returns the signature verification algorithms of ring, extended by those for P-521.
pub(super) fn with_p521_algorithms(ring: WebPkiSupportedAlgorithms) -> WebPkiSupportedAlgorithms {
    // rustls needs lists that are never freed, so they are made only once.
    static ALGORITHMS: OnceLock<WebPkiSupportedAlgorithms> = OnceLock::new();
    *ALGORITHMS.get_or_init(|| {
        let concat_static =
            |existing: &[Algorithm], added: &[Algorithm]| &*[existing, added].concat().leak();

        // In TLS 1.2, a scheme names only the hash, and a key on any curve may use it.
        let schemes = ring.mapping.iter().map(|&(scheme, existing)| match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => {
                (scheme, concat_static(existing, &[&P521Verifier::Sha256]))
            }
            SignatureScheme::ECDSA_NISTP384_SHA384 => {
                (scheme, concat_static(existing, &[&P521Verifier::Sha384]))
            }
            _ => (scheme, existing),
        });
        // List the P-521 scheme last, or members with keys on other curves would choose it too.
        let p521_scheme = (P521_SCHEME, concat_static(&[], &[&P521Verifier::Sha512]));

        WebPkiSupportedAlgorithms {
            all: concat_static(
                ring.all,
                &[
                    &P521Verifier::Sha256,
                    &P521Verifier::Sha384,
                    &P521Verifier::Sha512,
                ],
            ),
            mapping: schemes.chain([p521_scheme]).collect::<Vec<_>>().leak(),
        }
    })
}

const P521_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// Verifies ECDSA signatures on P-521, with one variant for each hash function.
#[derive(Debug)]
enum P521Verifier {
    Sha256,
    Sha384,
    Sha512,
}

impl SignatureVerificationAlgorithm for P521Verifier {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = match self {
            Self::Sha256 => Sha256::digest(message).to_vec(),
            Self::Sha384 => Sha384::digest(message).to_vec(),
            Self::Sha512 => Sha512::digest(message).to_vec(),
        };
        // The `p521` crate rejects short hashes. Leading zeros do not change the hash's numeric
        // value.
        let padded = [vec![0; size_of::<FieldBytes>() - hash.len()], hash].concat();

        let key = VerifyingKey::from_sec1_bytes(public_key).map_err(|_| InvalidSignature)?;
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        let verified = key.verify_prehash(&padded, &signature);
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self {
            Self::Sha256 => alg_id::ECDSA_SHA256,
            Self::Sha384 => alg_id::ECDSA_SHA384,
            Self::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

/// Loads a client's private key for signing. None if it is not a P-521 key.
pub(super) fn signing_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let secret = match key {
        PrivateKeyDer::Pkcs8(key) => SecretKey::from_pkcs8_der(key.secret_pkcs8_der()).ok()?,
        PrivateKeyDer::Sec1(key) => SecretKey::from_sec1_der(key.secret_sec1_der()).ok()?,
        _ => return None,
    };
    signing_key_from_secret(&secret)
}

pub(super) fn signing_key_from_secret(secret: &SecretKey) -> Option<Arc<dyn SigningKey>> {
    let key = ecdsa::SigningKey::from_bytes(&secret.to_bytes()).ok()?;
    Some(Arc::new(P521SigningKey(key)))
}

#[derive(Clone)]
struct P521SigningKey(ecdsa::SigningKey);

impl fmt::Debug for P521SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").finish_non_exhaustive()
    }
}

impl SigningKey for P521SigningKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if !offered.contains(&P521_SCHEME) {
            return None;
        }
        Some(Box::new(self.clone()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521SigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self
            .0
            .try_sign(message)
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        P521_SCHEME
    }
}
