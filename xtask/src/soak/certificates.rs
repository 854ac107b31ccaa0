//! The certificates of a run. Each renewal also makes one of the three steps of a CA rotation.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;

use super::cluster::IDS;
use crate::local::Client;

pub(crate) struct Certificates {
    cli: Client,
    folder: PathBuf,
    users: Vec<&'static str>,
    renewals: u32,
}

impl Certificates {
    /// Creates a CA, and certificates for all nodes, for `admin` and for `users`.
    pub(super) fn create(cli: Client, folder: PathBuf, users: &[&'static str]) -> Result<Self> {
        let certificates = Certificates {
            cli,
            folder,
            users: [&["admin"], users].concat(),
            renewals: 0,
        };

        certificates.run(&certificates.folder, &["ca"])?;
        certificates.issue()?;
        Ok(certificates)
    }

    pub(crate) fn of_user(&self, user: &str) -> PathBuf {
        self.folder.join(user)
    }

    pub(super) fn of_node(&self, id: u8) -> PathBuf {
        self.folder.join(format!("node-{id}"))
    }

    /// Replaces all certificates. Nodes and clients must have loaded the previous certificates.
    pub(super) fn renew(&mut self) -> Result<()> {
        let authority = |number: u32| self.folder.join(format!("authority-{number}"));
        let next = authority(self.renewals / 3);
        let trusted = self.folder.join("ca/ca.crt");
        let old = next.join("old.crt");
        let new = next.join("ca/ca.crt");

        // Trust both CAs; then sign with the new one; then trust only that.
        let authorities = match self.renewals % 3 {
            0 => {
                self.run(&next, &["ca"])?;
                fs::copy(&trusted, &old)?;
                [fs::read(old)?, fs::read(new)?].concat()
            }
            1 => {
                fs::copy(next.join("ca/ca.key"), self.folder.join("ca/ca.key"))?;
                [fs::read(new)?, fs::read(old)?].concat()
            }
            _ => fs::read(new)?,
        };
        fs::write(trusted, authorities)?;

        self.renewals += 1;
        self.issue()
    }

    /// Issues the certificates of all nodes and users, and copies the trusted CAs into each
    /// directory.
    fn issue(&self) -> Result<()> {
        for id in IDS {
            self.run(&self.folder, &["node", &id.to_string()])?;
        }
        self.run(&self.folder, &[&["client"], &self.users[..]].concat())
    }

    fn run(&self, folder: &Path, arguments: &[&str]) -> Result<()> {
        let dir = format!("--dir={}", folder.display());
        let arguments = [&["certs"], arguments, &[&dir]].concat();
        self.cli.run(&arguments)?.success().map(drop)
    }
}
