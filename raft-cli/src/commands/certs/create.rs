//! Creates certificates, and writes their files.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use raft_log::{Files, OsFiles};
use raft_net_tcp::advanced::{ANY_NODE, user_name};
use raft_net_tcp::tls::CertificateInfo;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};

use super::{NodeId, show};
use crate::failure::{Exit, Failure, Outcome};
use crate::system;

/// How far certificates are backdated, to tolerate clock skew between machines.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);

/// The loopback host names that every node certificate includes.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const ROTATE_CA_HINT: &str =
    "to change the CA of a cluster, see \"Rotate the CA\" in docs/operations/tls.md";

/// The mode of certificate files, which everyone may read.
const PUBLIC_FILE_MODE: u32 = 0o644;
/// The mode of private key files, which only their owner may read.
const PRIVATE_FILE_MODE: u32 = 0o600;

/// Creates a CA in `dir/ca`. Returns its directory.
pub(super) fn create_ca(dir: &Path, days: u32) -> Result<PathBuf, Failure> {
    let certificate_dir = dir.join("ca");
    for name in ["ca.key", "ca.crt"] {
        let file = certificate_dir.join(name);
        // Unlike `exists`, this also finds a symbolic link whose target is missing.
        if file.symlink_metadata().is_ok() {
            let message = format!(
                "{} already exists, and a CA is never replaced",
                file.display()
            );
            return Err(Failure::usage(message).hint(ROTATE_CA_HINT));
        }
    }

    let key = generate_key_pair()?;
    let mut params = ca_params(&key)?;
    set_validity(&mut params, unix_now_seconds() + u64::from(days) * 86_400);
    let certificate = params.self_signed(&key).map_err(creation_failure)?;

    let files = [
        ("ca.key", key.serialize_pem(), PRIVATE_FILE_MODE),
        ("ca.crt", certificate.pem(), PUBLIC_FILE_MODE),
    ];
    write_files(&certificate_dir, &files)?;
    Ok(certificate_dir)
}

/// A CA that signs certificates.
pub(super) struct Ca {
    issuer: Issuer<'static, KeyPair>,
    /// The content of `ca.crt`. During a CA rotation, the file has the old and the new CA.
    pem: String,
    /// When the CA expires, in Unix seconds.
    expiry_seconds: u64,
}

impl Ca {
    /// Reads the CA in `dir/ca`.
    pub(super) fn open(dir: &Path) -> Result<Ca, Failure> {
        let certificate_file = dir.join("ca/ca.crt");
        let key_file = dir.join("ca/ca.key");
        let pem = read_ca_file(&certificate_file)?;
        let invalid_key = |what| {
            let message = format!("{} {what}", key_file.display());
            Failure::new(Exit::Other, message)
        };

        let key = KeyPair::from_pem(&read_ca_file(&key_file)?)
            .map_err(|_| invalid_key("has no valid private key in PEM format"))?;
        let params = ca_params(&key)?;
        let self_signed = params.self_signed(&key).map_err(creation_failure)?;
        let subject = CertificateInfo::from_der(self_signed.der()).map(|info| info.subject);

        let certificates = show::read_certificates(&certificate_file)?;
        // During a CA rotation, the file has two CAs. Find the CA of this key.
        let ca = certificates
            .iter()
            .filter(|ca| subject.as_ref() == Some(&ca.subject))
            .max_by_key(|ca| ca.expiry)
            .ok_or_else(|| invalid_key("does not belong to the CA in ca.crt"))?;
        if ca.expiry <= unix_now_seconds() {
            let message = format!("the CA in {} has expired", certificate_file.display());
            return Err(Failure::new(Exit::Other, message).hint(ROTATE_CA_HINT));
        }

        Ok(Ca {
            issuer: Issuer::new(params, key),
            pem,
            expiry_seconds: ca.expiry,
        })
    }

    /// Creates or renews the certificate of a node, and returns its path. If `hosts` is empty, the
    /// host names of the existing certificate are kept.
    pub(super) fn create_node(
        &self,
        dir: &Path,
        id: &NodeId,
        hosts: &[String],
        days: u32,
    ) -> Result<PathBuf, Failure> {
        let (certificate_dir, subject, label) = match id {
            NodeId::One(id) => (format!("node-{id}"), format!("node {id}"), id.to_string()),
            NodeId::Any => ("node-any".into(), "any node".into(), "*".into()),
        };
        let certificate_dir = dir.join(certificate_dir);
        let old_certificate = certificate_dir.join("tls.crt");

        let mut names = vec![format!("{label}.{ANY_NODE}"), ANY_NODE.to_owned()];
        names.extend(LOCAL_HOSTS.map(str::to_owned));
        // Without new host names, keep those of the old certificate, so that the node stays
        // reachable.
        let hosts = if hosts.is_empty() && old_certificate.exists() {
            show::read_certificates(&old_certificate)?
                .first()
                .map(show::hosts)
                .unwrap_or_default()
        } else {
            hosts.to_vec()
        };
        names.extend(hosts);

        // Allow both server and client authentication, because nodes connect to each other.
        let usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.issue_certificate(&certificate_dir, &subject, names, usages, days)
    }

    /// Creates or renews the client certificate of a user, and returns its path.
    pub(super) fn create_client(
        &self,
        dir: &Path,
        user: &str,
        days: u32,
    ) -> Result<PathBuf, Failure> {
        let subject = format!("user {user}");
        let usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let names = vec![user_name(user)];
        self.issue_certificate(&dir.join(user), &subject, names, usages, days)
    }

    fn issue_certificate(
        &self,
        certificate_dir: &Path,
        subject: &str,
        names: Vec<String>,
        usages: Vec<ExtendedKeyUsagePurpose>,
        days: u32,
    ) -> Result<PathBuf, Failure> {
        let mut unique: Vec<String> = Vec::new();
        for name in names {
            if !unique.contains(&name) {
                unique.push(name);
            }
        }

        let mut params = CertificateParams::new(unique).map_err(creation_failure)?;
        params.distinguished_name.push(DnType::CommonName, subject);
        // Mark the certificate as no CA, so that its owner cannot sign other certificates.
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        // Let the certificate expire no later than its CA, after which it would be useless.
        let expiry = unix_now_seconds() + u64::from(days) * 86_400;
        set_validity(&mut params, expiry.min(self.expiry_seconds));

        let key = generate_key_pair()?;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(creation_failure)?;

        let files = [
            ("ca.crt", self.pem.clone(), PUBLIC_FILE_MODE),
            ("tls.key", key.serialize_pem(), PRIVATE_FILE_MODE),
            ("tls.crt", certificate.pem(), PUBLIC_FILE_MODE),
        ];
        write_files(certificate_dir, &files)?;
        Ok(certificate_dir.join("tls.crt"))
    }
}

/// The certificate parameters of a CA. The subject is derived from the key, so it can be
/// recomputed, and differs between CAs.
fn ca_params(key: &KeyPair) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(Vec::new()).map_err(creation_failure)?;
    let id: String = params
        .key_identifier(key)
        .iter()
        .take(4)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let subject = format!("raft-kv CA {id}");
    params.distinguished_name.push(DnType::CommonName, subject);
    // Forbid intermediate CAs, because this CA signs nodes and users directly.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Generates a P-256 key pair. With rcgen's default, P-384, a TLS handshake takes several times as
/// long.
fn generate_key_pair() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(creation_failure)
}

fn set_validity(params: &mut CertificateParams, expiry: u64) {
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before =
        epoch + Duration::from_secs(unix_now_seconds()).saturating_sub(CLOCK_SKEW_MAX);
    params.not_after = epoch + Duration::from_secs(expiry);
}

/// The Unix time in seconds.
fn unix_now_seconds() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed();
    now.map_or(0, |now| now.as_secs())
}

fn creation_failure(error: rcgen::Error) -> Failure {
    Failure::new(
        Exit::Other,
        format!("cannot create the certificate: {error}"),
    )
}

fn read_ca_file(file: &Path) -> Result<String, Failure> {
    let text = show::read_file(file).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            let missing = format!("there is no {}", file.display());
            // If only the CA's private key is missing, it is probably kept offline, so ask for it.
            Failure::new(Exit::NotFound, missing).hint(if file.with_extension("crt").exists() {
                "copy it back from where you keep it"
            } else {
                "`raft-cli certs ca` creates a CA; --dir names the directory that has it"
            })
        }
        _ => show::read_failure(file, &error),
    })?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Writes files with their modes, and replaces existing ones by renames. Until all are written,
/// none is replaced.
fn write_files(dir: &Path, files: &[(&str, String, u32)]) -> Outcome {
    let write = || -> io::Result<()> {
        system::create_private_dir(dir)?;
        let temporary_path = |name: &str| dir.join(format!(".{name}.new"));
        for (name, text, mode) in files {
            // An interrupted command may have left its temporary file behind.
            let _ = fs::remove_file(temporary_path(name));
            let mut file = system::create_file(&temporary_path(name), *mode)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
        }

        for (name, _, _) in files {
            fs::rename(temporary_path(name), dir.join(name))?;
        }
        // Sync the directory, or the renames could get lost in a power failure.
        OsFiles.sync_dir(dir)
    };

    write().map_err(|error| {
        let message = format!("cannot write certificates to {}: {error}", dir.display());
        Failure::new(Exit::Other, message)
    })
}
