//! Certificates for tests. The tests of `raft-kv` include this file, too.

use std::fs;
#[cfg(unix)]
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

/// A CA, and a directory for each certificate that it signs.
pub(crate) struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    home: PathBuf,
    /// How long new certificates are valid. By default, they do not end.
    pub(crate) lifetime: Option<Duration>,
}

fn key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}

impl Authority {
    /// `home` gets the directories.
    pub(crate) fn new(home: &Path) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
            .distinguished_name
            .push(DnType::CommonName, home.display().to_string());
        Self {
            issuer: CertifiedIssuer::self_signed(params, key()).unwrap(),
            home: home.to_owned(),
            lifetime: None,
        }
    }

    /// The content of its `ca.crt`.
    pub(crate) fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// A directory with the certificate of a node.
    pub(crate) fn node(&self, id: u64) -> PathBuf {
        let names = [
            &format!("{id}.node.raft-kv.internal"),
            "node.raft-kv.internal",
            "localhost",
            "127.0.0.1",
        ];
        let both = [
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.issue(&format!("node-{id}"), &names, &both)
    }

    /// A directory with the certificate of a user.
    pub(crate) fn user(&self, name: &str) -> PathBuf {
        let names = [format!("{name}.user.raft-kv.internal")];
        self.issue(name, &[&names[0]], &[ExtendedKeyUsagePurpose::ClientAuth])
    }

    /// Signs a certificate whose subject is the name of the directory. Replaces an earlier one, and
    /// keeps `ca.crt`.
    pub(crate) fn issue(
        &self,
        dir: &str,
        names: &[&str],
        usages: &[ExtendedKeyUsagePurpose],
    ) -> PathBuf {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, dir);
        params.extended_key_usages = usages.to_vec();
        params.use_authority_key_identifier_extension = true;
        if let Some(lifetime) = self.lifetime {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
            params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now + lifetime;
        }
        let key = key();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let dir = self.home.join(dir);
        fs::create_dir_all(&dir).unwrap();
        if !dir.join("ca.crt").exists() {
            replace(&dir.join("ca.crt"), &self.pem());
        }
        replace(&dir.join("tls.key"), &key.serialize_pem());
        replace(&dir.join("tls.crt"), &certificate.pem());
        dir
    }
}

/// Replaces a file by renaming, as `raft-cli certs` does.
pub(crate) fn replace(path: &Path, text: &str) {
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    #[cfg(unix)]
    fs::set_permissions(&new, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(&new, path).unwrap();
}
