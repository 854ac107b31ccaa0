//! Writes the directory of a node or a user: its key, its certificate, and the CAs that it trusts.

use std::path::{Path, PathBuf};

use raft_kv_client::access::ADMIN;

use super::authority::Ca;
use super::owner::Owner;
use super::pem_files::{self, Certificate};
use super::staged_files::StagedFiles;
use super::{NodeId, name_constraints, show};
use crate::endpoints;
use crate::failure::{Failure, Outcome};

/// Creates or renews the certificate of a node, and returns its path. If `hosts` is empty, the host
/// names of the existing certificate are kept.
pub(super) fn node(
    ca: &Ca,
    dir: &Path,
    id: NodeId,
    hosts: &[String],
    days: u32,
    files: &mut StagedFiles,
) -> Result<PathBuf, Failure> {
    let dir = node_dir(dir, id);
    // Without new host names, keep those of the old certificate, so that the node stays reachable.
    let hosts = if hosts.is_empty() {
        existing_hosts(&dir)?.unwrap_or_default()
    } else {
        hosts.to_vec()
    };

    let owner = Owner::Node { id, hosts };
    write(ca, &dir, &owner, days, &added_cas(&dir)?, files)?;
    Ok(dir.join("tls.crt"))
}

/// Creates or renews the client certificate of a user, and returns its path. A new directory also
/// gets the administrator's endpoints.
pub(super) fn client(
    ca: &Ca,
    dir: &Path,
    user: &str,
    days: u32,
    files: &mut StagedFiles,
) -> Result<PathBuf, Failure> {
    let user_dir = dir.join(user);
    if !user_dir.exists()
        && let Some(known) = endpoints::read(&dir.join(ADMIN))?
    {
        files.write(&user_dir, endpoints::FILE, &endpoints::format(&known))?;
    }

    let owner = Owner::User(user.to_owned());
    write(ca, &user_dir, &owner, days, &added_cas(&user_dir)?, files)?;
    Ok(user_dir.join("tls.crt"))
}

/// Writes a new key and its certificate to `dir`. Its `ca.crt` gets the CAs in `added` too.
pub(crate) fn write(
    ca: &Ca,
    dir: &Path,
    owner: &Owner,
    days: u32,
    added: &[Certificate],
    files: &mut StagedFiles,
) -> Outcome {
    let (key, chain) = ca.issue(owner, days)?;
    let trusted = pem_files::format(ca.trusted.iter().chain(added));
    files.write(dir, "ca.crt", &trusted)?;
    files.write(dir, "tls.key", &key.serialize_pem())?;
    files.write(dir, "tls.crt", &pem_files::format(&chain))?;
    files
        .verify_certificate(dir)
        .map_err(|failure| name_constraints::violation(ca, owner).unwrap_or(failure))
}

/// Returns the CAs that `dir` trusts for others, such as the clients of a company's CA. The CA that
/// has signed its own certificate is not among them, so that it is trusted only as long as the
/// directory `ca` has it.
pub(crate) fn added_cas(dir: &Path) -> Result<Vec<Certificate>, Failure> {
    let mut trusted = pem_files::read_if_exists(&dir.join("ca.crt"))?;
    // A certificate that cannot be read is about to be replaced.
    let chain = pem_files::read(&dir.join("tls.crt")).unwrap_or_default();
    // A company's root stays, although it is above that CA, because it has other clients too.
    if let Some(own) = chain.first() {
        trusted.retain(|ca| !ca.has_signed(own));
    }
    Ok(trusted)
}

/// The directory of a node among all certificates in `dir`.
pub(crate) fn node_dir(dir: &Path, id: NodeId) -> PathBuf {
    match id {
        NodeId::One(id) => dir.join(format!("node-{id}")),
        NodeId::Any => dir.join("node-any"),
    }
}

/// The host names in the certificate of the directory `dir`, if it has a certificate.
pub(crate) fn existing_hosts(dir: &Path) -> Result<Option<Vec<String>>, Failure> {
    let file = dir.join("tls.crt");
    if !file.exists() {
        return Ok(None);
    }
    Ok(show::read_certificates(&file)?.first().map(show::hosts))
}
