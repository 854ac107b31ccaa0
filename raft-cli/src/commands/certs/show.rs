//! Finds certificates, and prints their owners and expiry dates.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raft_kv_api::{days_until, expires_in};
use raft_net_tcp::tls::CertificateInfo;
use rcgen::date_time_ymd;
use serde_json::{Value, json};

use super::owner::Owner;
use super::pem_files;
use crate::arg_parsers::format_time;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{Output, format_table, replace_control_characters};

/// The subdirectory of a node's directory that has the certificate of its backup job.
pub(crate) const BACKUP_DIR: &str = "backup";

/// A certificate, with the path of its file.
pub(super) type CertificateFile = (PathBuf, CertificateInfo);

/// Finds the certificates in files and directories. A CA that several files have is found once.
pub(super) fn find_certificates(paths: &[PathBuf]) -> Result<Vec<CertificateFile>, Failure> {
    let mut found: Vec<CertificateFile> = Vec::new();
    for path in paths {
        let files = certificate_files(path).map_err(|error| read_failure(path, &error))?;
        for file in files {
            for info in read_certificates(&file)? {
                if !(info.is_ca && found.iter().any(|(_, other)| *other == info)) {
                    found.push((file.clone(), info));
                }
            }
        }
    }

    if found.is_empty() {
        let message = format!("there are no certificates in {}", join_paths(paths));
        return Err(Failure::new(Exit::NotFound, message)
            .hint("`raft-cli certs --help` explains how to create some"));
    }
    Ok(found)
}

fn join_paths(paths: &[PathBuf]) -> String {
    let paths: Vec<String> = paths
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    paths.join(", ")
}

/// Lists the certificate files at `path`: the file itself, those in the directory or, if it has
/// none, those in its subdirectories.
fn certificate_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.metadata()?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let certificates = |dir: &Path| {
        let files = ["ca.crt", "tls.crt"].map(|name| dir.join(name));
        files.into_iter().filter(|file| file.exists())
    };
    let own: Vec<PathBuf> = certificates(path).collect();
    if !own.is_empty() {
        return Ok(own);
    }

    let dirs = certificate_dirs(path)?;
    Ok(dirs.iter().flat_map(|dir| certificates(dir)).collect())
}

/// Lists the subdirectories of `dir`, and those in which nodes have the certificate of their backup
/// job.
pub(crate) fn certificate_dirs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        dirs.extend([path.join(BACKUP_DIR), path]);
    }
    dirs.retain(|dir| dir.is_dir());
    // List the CA first, so that its other copies are left out.
    dirs.sort_by_key(|dir| (!dir.ends_with("ca"), dir.clone()));
    Ok(dirs)
}

/// Reads the certificates in a file.
pub(super) fn read_certificates(file: &Path) -> Result<Vec<CertificateInfo>, Failure> {
    pem_files::read_with(file, |der| CertificateInfo::from_der(&der))
}

pub(crate) fn read_failure(path: &Path, error: &io::Error) -> Failure {
    let exit = match error.kind() {
        io::ErrorKind::NotFound => Exit::NotFound,
        _ => Exit::Other,
    };
    Failure::new(exit, format!("cannot read {}: {error}", path.display()))
}

/// Prints the certificates as a table, or as JSON.
pub(super) fn print_certificates(found: &[CertificateFile], output: &mut Output) -> Outcome {
    if output.is_json() {
        let certificates: Vec<Value> = found
            .iter()
            .map(|(file, info)| {
                json!({
                    "file": file.to_string_lossy(),
                    "for": describe_owner(info),
                    "expires": format_unix_time(info.expiry),
                    "days": days_until(info.expiry),
                    "hosts": hosts(info),
                })
            })
            .collect();
        output.write_json(&json!({ "certificates": certificates }))?;
    } else {
        let rows: Vec<Vec<String>> = found
            .iter()
            .map(|(file, info)| {
                let date = format_unix_time(info.expiry)
                    .chars()
                    .take_while(|c| *c != 'T')
                    .collect();
                let days = days_until(info.expiry).to_string();
                let file = file.display().to_string();
                let cells = [
                    file,
                    describe_owner(info),
                    date,
                    days,
                    hosts(info).join(" "),
                ];
                // Replace control characters, because a certificate can contain terminal escape
                // sequences.
                cells
                    .map(|cell: String| replace_control_characters(&cell))
                    .to_vec()
            })
            .collect();
        let heading = ["FILE", "FOR", "EXPIRES", "DAYS", "HOSTS"];
        output.write_text(format_table(&heading, &["DAYS"], &rows))?;
    }
    Ok(output.flush()?)
}

/// Fails if a certificate is due for renewal.
pub(super) fn check_renewal_due(found: &[CertificateFile]) -> Outcome {
    let expiring: Vec<String> = found
        .iter()
        .filter(|(_, info)| days_until(info.renewal_deadline()) == 0)
        .map(|(file, info)| (file, days_until(info.expiry)))
        .map(|(file, days)| format!("{} {}", file.display(), expires_in(days)))
        .collect();
    if expiring.is_empty() {
        return Ok(());
    }

    let failure = Failure::new(Exit::Unhealthy, expiring.join("; ")).without_json_error();
    Err(failure.hint("run `raft-cli certs renew` where you keep the CA, and copy the new files; for a CA, see \"Rotate the CA\" in docs/operations/tls.md"))
}

/// Names the owner of a certificate: the CA, a node or a user. Otherwise returns `-`.
fn describe_owner(info: &CertificateInfo) -> String {
    if info.is_ca {
        return "CA".to_owned();
    }
    Owner::of(info).map_or_else(|| "-".to_owned(), |owner| owner.to_string())
}

/// The host names in a certificate, without the internal names that identify nodes and users.
pub(super) fn hosts(info: &CertificateInfo) -> Vec<String> {
    let names = info.names.iter();
    let hosts = names.filter(|name| !name.ends_with(".raft-kv.internal"));
    hosts.cloned().collect()
}

/// Formats a Unix time, such as `2027-12-20T14:31:00Z`.
fn format_unix_time(seconds: u64) -> String {
    format_time(date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds))
}
