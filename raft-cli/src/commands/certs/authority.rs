//! The certificate authority (CA) in the directory `ca`: our own, or one of a company.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use raft_kv_command_line::quoting::quote_path;
use raft_net_tcp::tls::pem_file;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SigningKey,
    date_time_ymd,
};
use x509_parser::prelude::ParsedExtension;

use super::owner::Owner;
use super::pem_files::{self, Certificate};
use super::show;
use super::staged_files::StagedFiles;
use crate::commands::access::unix_now_seconds;
use crate::failure::{Exit, Failure};

/// How far certificates are backdated, to tolerate clock skew between machines.
const CLOCK_SKEW_SECONDS_MAX: u64 = 3600;
const DAY_SECONDS: u64 = 86_400;

const ROTATE_CA_HINT: &str =
    "to change the CA of a cluster, see \"Rotate the CA\" in docs/operations/tls.md";

/// A CA that signs certificates.
pub(crate) struct Ca {
    key: KeyPair,
    /// The certificate of `key`.
    pub(super) certificate: Certificate,
    /// All certificates in `ca.crt`. During a CA rotation, it has the old and the new CA.
    pub(super) trusted: Vec<Certificate>,
}

impl Ca {
    /// Creates a CA in `dir/ca`.
    pub(crate) fn create(dir: &Path, days: u32, files: &mut StagedFiles) -> Result<Ca, Failure> {
        let dir = dir.join("ca");
        for name in ["ca.key", "ca.crt"] {
            let file = dir.join(name);
            // Unlike `exists`, this also finds a symbolic link whose target is missing.
            if file.symlink_metadata().is_ok() {
                let file = file.display();
                let message = format!("{file} already exists, and a CA is never replaced");
                return Err(Failure::usage(message).hint(ROTATE_CA_HINT));
            }
        }

        let key = generate_key_pair()?;
        let mut params = valid_until(expiry_after(days));
        // Derive the name from the key, so that it differs between CAs.
        let key_id = params.key_identifier(&key);
        let id: String = key_id
            .iter()
            .take(4)
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let subject = format!("raft-kv CA {id}");
        params.distinguished_name.push(DnType::CommonName, subject);
        // Forbid intermediate CAs, because this CA signs nodes and users directly.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let signed = params.self_signed(&key).map_err(creation_failure)?;

        files.write(&dir, "ca.key", &key.serialize_pem())?;
        files.write(&dir, "ca.crt", &signed.pem())?;
        let certificate = well_formed(signed.der().to_vec());
        Ok(Ca {
            key,
            trusted: vec![certificate.clone()],
            certificate,
        })
    }

    /// Reads the CA in `dir/ca`.
    pub(crate) fn open(dir: &Path) -> Result<Ca, Failure> {
        let certificate_file = dir.join("ca/ca.crt");
        let key_file = dir.join("ca/ca.key");
        if !certificate_file.exists() {
            let hint = "name your cluster's directory with --dir; only a new cluster needs a new \
                        CA, from `raft-cli init` or `raft-cli certs ca`";
            return Err(missing_file_failure(&certificate_file).hint(hint));
        }
        let trusted = pem_files::read(&certificate_file)?;
        let key = read_key(&key_file)?;

        let has_key = |ca: &&Certificate| {
            *ca.parsed().public_key().subject_public_key.data == *key.der_bytes()
        };
        let certificate = trusted.iter().filter(has_key).max_by_key(|ca| expiry(ca));
        let certificate = certificate.cloned().ok_or_else(|| {
            let message = format!("{} does not belong to the CA in ca.crt", key_file.display());
            Failure::new(Exit::Other, message)
        })?;

        let file = certificate_file.display();
        if !certificate.parsed().is_ca() {
            let message = format!("the certificate in {file} is not allowed to sign others");
            return Err(Failure::new(Exit::Other, message)
                .hint("ask for an intermediate CA, which has the basic constraint CA:TRUE"));
        }
        if expiry(&certificate) <= unix_now_seconds() {
            let message = format!("the CA in {file} has expired");
            return Err(Failure::new(Exit::Other, message).hint(ROTATE_CA_HINT));
        }
        Ok(Ca {
            key,
            certificate,
            trusted,
        })
    }

    /// Creates a key and its certificate. Returns the key, and the chain for `tls.crt`.
    pub(super) fn issue(
        &self,
        owner: &Owner,
        days: u32,
    ) -> Result<(KeyPair, Vec<Certificate>), Failure> {
        // Let the certificate expire no later than its CA, after which it would be useless.
        let mut params = valid_until(expiry_after(days).min(expiry(&self.certificate)));
        let names = CertificateParams::new(owner.names()).map_err(creation_failure)?;
        params.subject_alt_names = names.subject_alt_names;
        let subject = owner.to_string();
        params.distinguished_name.push(DnType::CommonName, subject);
        // Mark the certificate as no CA, so that its owner cannot sign other certificates.
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A node is a client too, because nodes connect to each other.
        if matches!(owner, Owner::Node { .. }) {
            params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ClientAuth);

        let mut issuer = CertificateParams::default();
        if let Some(id) = self.key_identifier() {
            issuer.key_identifier_method = KeyIdMethod::PreSpecified(id);
            params.use_authority_key_identifier_extension = true;
        }
        let key = generate_key_pair()?;
        let draft = params
            .signed_by(&key, &Issuer::from_params(&issuer, &self.key))
            .map_err(creation_failure)?;

        let mut chain = vec![self.sign_with_own_name(draft.der())?];
        // Add the intermediate CAs, for clients that trust only a company's root.
        let mut next = Some(&self.certificate);
        while let Some(ca) = next.filter(|ca| !ca.has_signed(ca) && !chain.contains(ca)) {
            chain.push(ca.clone());
            next = self.trusted.iter().find(|parent| parent.has_signed(ca));
        }
        Ok((key, chain))
    }

    fn key_identifier(&self) -> Option<Vec<u8>> {
        let certificate = self.certificate.parsed();
        let mut extensions = certificate.iter_extensions();
        extensions.find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        })
    }

    /// Puts the exact bytes of this CA's name into `draft` as its issuer, and signs it again. rcgen
    /// cannot write a name that repeats an attribute, such as Active Directory's `DC=corp,DC=com`.
    fn sign_with_own_name(&self, draft: &[u8]) -> Result<Certificate, Failure> {
        // RFC 5280, section 4.1, defines both sequences.
        let [content, algorithm, _signature] = &split_sequence(draft)[..] else {
            unreachable!("a certificate has three fields");
        };
        let mut fields = split_sequence(content);
        let [_version, _serial_number, _algorithm, issuer, ..] = &mut fields[..] else {
            unreachable!("a certificate of version 3 has these fields");
        };
        *issuer = self.certificate.parsed().subject().as_raw().to_vec();

        let content = join_sequence(&fields);
        let signature = self.key.sign(&content).map_err(creation_failure)?;
        let signature =
            yasna::construct_der(|der| der.write_bitvec_bytes(&signature, 8 * signature.len()));
        Ok(well_formed(join_sequence(&[
            content,
            algorithm.clone(),
            signature,
        ])))
    }
}

fn read_key(file: &Path) -> Result<KeyPair, Failure> {
    // If only the CA's private key is missing, it is probably kept offline, so ask for it.
    if !file.exists() {
        return Err(missing_file_failure(file).hint("copy it back from where you keep it"));
    }

    // OpenSSL empties its output before it reads its input, so they must differ.
    let (key, new) = (quote_path(file), quote_path(&file.with_extension("new")));
    let hint =
        format!("convert and decrypt it: openssl pkey -in {key} -out {new} && mv {new} {key}");

    let der = match pem_file::read_private_key(file) {
        Ok(der) => der,
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            return Err(show::read_failure(file, &error).hint(hint));
        }
        Err(error) => return Err(show::read_failure(file, &error)),
    };
    KeyPair::try_from(der).map_err(|_| {
        let message = format!(
            "{} has no valid private key: it must be RSA, P-256, P-384 or Ed25519, as PKCS #8",
            file.display()
        );
        Failure::new(Exit::Other, message).hint(hint)
    })
}

/// Splits a DER sequence that rcgen has written into its encoded fields.
#[expect(
    clippy::redundant_closure_for_method_calls,
    reason = "the method is not generic over the reader's lifetimes"
)]
fn split_sequence(der: &[u8]) -> Vec<Vec<u8>> {
    yasna::parse_der(der, |sequence| {
        sequence.collect_sequence_of(|field| field.read_der())
    })
    .expect("rcgen writes valid DER")
}

fn join_sequence(fields: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|der| {
        der.write_sequence(|sequence| {
            for field in fields {
                sequence.next().write_der(field);
            }
        });
    })
}

fn well_formed(der: Vec<u8>) -> Certificate {
    Certificate::new(der).expect("our own certificates are well-formed")
}

/// Generates a P-256 key pair. With rcgen's default, P-384, a TLS handshake takes several times as
/// long.
fn generate_key_pair() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(creation_failure)
}

/// The parameters of a certificate that is valid from now until `expiry`, in Unix seconds.
fn valid_until(expiry: u64) -> CertificateParams {
    let epoch = date_time_ymd(1970, 1, 1);
    let start = unix_now_seconds().saturating_sub(CLOCK_SKEW_SECONDS_MAX);
    let mut params = CertificateParams::default();
    params.not_before = epoch + Duration::from_secs(start);
    params.not_after = epoch + Duration::from_secs(expiry);
    params
}

fn expiry_after(days: u32) -> u64 {
    unix_now_seconds() + u64::from(days) * DAY_SECONDS
}

/// When a certificate expires, in Unix seconds.
fn expiry(certificate: &Certificate) -> u64 {
    u64::try_from(certificate.parsed().validity().not_after.timestamp()).unwrap_or(0)
}

fn missing_file_failure(file: &Path) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no {}", file.display()))
}

fn creation_failure(error: rcgen::Error) -> Failure {
    Failure::new(
        Exit::Other,
        format!("cannot create the certificate: {error}"),
    )
}
