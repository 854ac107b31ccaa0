//! `certs renew`: renews every certificate in a directory, without changing whom it identifies.

use std::path::{Path, PathBuf};

use super::authority::Ca;
use super::owner::Owner;
use super::pem_files::{self, Certificate};
use super::staged_files::StagedFiles;
use super::{create, show};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_note;

/// Renews the certificates of all nodes and users in `dir`, and returns their paths. No directory
/// trusts the CAs in the file `drop_ca` afterwards.
pub(super) fn renew_all(
    dir: &Path,
    days: u32,
    drop_ca: Option<&Path>,
    files: &mut StagedFiles,
) -> Result<Vec<PathBuf>, Failure> {
    let mut ca = Ca::open(dir)?;
    let dropped = match drop_ca {
        Some(file) => read_cas_to_drop(file, &ca)?,
        None => Vec::new(),
    };
    let own_cas = ca.trusted.clone();
    ca.trusted.retain(|trusted| !dropped.contains(trusted));

    let dirs = show::certificate_dirs(dir).map_err(|error| show::read_failure(dir, &error))?;
    let mut renewed = Vec::new();
    for dir in dirs {
        let Some(owner) = find_owner(&dir, &own_cas)? else {
            remove_cas(&dir, &dropped, files)?;
            continue;
        };
        let mut added = create::added_cas(&dir)?;
        added.retain(|trusted| !dropped.contains(trusted));
        check_not_trusted_indirectly(&dir, &dropped, ca.trusted.iter().chain(&added))?;
        create::write(&ca, &dir, &owner, days, &added, files)?;
        renewed.push(dir.join("tls.crt"));
    }

    if renewed.is_empty() {
        let message = format!(
            "{} has no certificate that its CA has signed",
            dir.display()
        );
        return Err(Failure::new(Exit::NotFound, message)
            .hint("create certificates with `raft-cli certs node` and `certs client`"));
    }
    Ok(renewed)
}

fn read_cas_to_drop(file: &Path, ca: &Ca) -> Result<Vec<Certificate>, Failure> {
    let dropped = pem_files::read(file)?;
    if dropped.contains(&ca.certificate) {
        let message = format!("{} has the CA that signs the certificates", file.display());
        return Err(Failure::usage(message).hint("see \"Rotate the CA\" in docs/operations/tls.md"));
    }
    Ok(dropped)
}

/// Fails if `dir` would still accept the certificates of a dropped CA, through the root above it.
fn check_not_trusted_indirectly<'a>(
    dir: &Path,
    dropped: &[Certificate],
    mut trusted: impl Iterator<Item = &'a Certificate>,
) -> Outcome {
    if trusted.any(|root| dropped.iter().any(|ca| root.has_signed(ca))) {
        let message = format!(
            "{} would still trust the dropped CA, through the CA that has signed it",
            dir.display()
        );
        return Err(Failure::usage(message).hint("add that CA to the file for --drop-ca"));
    }
    Ok(())
}

/// Returns the node or user whose certificate is in `dir`, if one of `own_cas` has signed it.
fn find_owner(dir: &Path, own_cas: &[Certificate]) -> Result<Option<Owner>, Failure> {
    let file = dir.join("tls.crt");
    if !file.exists() {
        return Ok(None);
    }

    // The administrator of another cluster must keep its key, and get no access to this cluster.
    let chain = pem_files::read(&file)?;
    let certificate = chain
        .first()
        .expect("a file without a certificate is an error");
    if !own_cas.iter().any(|ca| ca.has_signed(certificate)) {
        print_note(format_args!(
            "{} is not renewed, because another CA has signed it",
            file.display()
        ));
        return Ok(None);
    }

    let owner = show::read_certificates(&file)?.first().and_then(Owner::of);
    if owner.is_none() {
        print_note(format_args!(
            "{} is not renewed, because raft-cli has not created it",
            file.display()
        ));
    }
    Ok(owner)
}

/// Removes CAs from a directory whose certificate is not renewed: the CA's own, or the directory of
/// a client with a token. A file with only such CAs stays, because it is their own certificate.
fn remove_cas(dir: &Path, dropped: &[Certificate], files: &mut StagedFiles) -> Outcome {
    let before = pem_files::read_if_exists(&dir.join("ca.crt"))?;
    let after: Vec<&Certificate> = before.iter().filter(|ca| !dropped.contains(ca)).collect();
    if after.is_empty() || after.len() == before.len() {
        return Ok(());
    }
    files.write(dir, "ca.crt", &pem_files::format(after))
}
