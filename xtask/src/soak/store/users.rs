//! The users of the store. Authentication is enabled, and must stay so.

use std::fs;
use std::io::Write;

use anyhow::{Result, ensure};
use serde_json::json;
use tempfile::{NamedTempFile, TempDir};

use super::protocol::text;
use crate::local::Client;
use crate::soak::cluster::{Cluster, run_cli_json};
use crate::soak::wait_until;

/// The user of the clients with our own protocol.
pub(super) const NATIVE: &str = "native";
/// The user of the clients with the etcd API.
pub(super) const ETCD: &str = "etcd";
pub(crate) const WITH_CERTIFICATES: [&str; 2] = [NATIVE, ETCD];
const WITH_TOKENS: &str = "guest";

/// The key that the user with a token writes.
pub(super) const GUEST_KEY: &str = "app/guest";

pub(crate) fn define(cluster: &Cluster) -> Result<()> {
    cluster.admin("role add app --allow rw:app/*")?;
    for user in [NATIVE, ETCD, WITH_TOKENS] {
        cluster.admin(&format!("user add {user} --role app"))?;
    }
    cluster.admin("access close").map(drop)
}

/// Checks that a new token gives the permissions of its user, until it is revoked.
pub(super) fn issue_and_revoke_token(cluster: &Cluster) -> Result<()> {
    cluster.announce("issue and revoke a token");
    let issued = cluster.admin(&format!("user token {WITH_TOKENS}"))?;
    let mut file = NamedTempFile::new_in(&cluster.folder)?;
    file.write_all(text(&issued, "/token")?.as_bytes())?;
    let token = format!("--token-file={}", file.path().display());

    let tls_dir = TempDir::new_in(&cluster.folder)?;
    let authorities = cluster.certificates.of_user("admin").join("ca.crt");
    fs::copy(authorities, tls_dir.path().join("ca.crt"))?;
    let guest = cluster
        .client(WITH_TOKENS)
        .with_tls(tls_dir.path().to_path_buf());

    let allowed = [&token, "put", GUEST_KEY, "here"];
    run_cli_json(&guest, &allowed)?;
    ensure_rejected(&guest, &[&token, "get", "secret"])?;

    let id = text(&issued, "/id")?;
    cluster.admin(&format!("user token {WITH_TOKENS} --revoke {id}"))?;

    let reply = wait_until("a node to accept or refuse the revoked token", || {
        let reply = guest.json(&allowed)?;
        // A timeout proves nothing.
        if let Ok(code) = text(&reply, "/error/code") {
            ensure!(code == "refused", "{reply}");
        }
        Ok(reply)
    })?;
    ensure!(
        reply.pointer("/error/maybe_applied") == Some(&json!(false)),
        "a revoked token still works: {reply}"
    );

    cluster.cases.add("tokens revoked", 1);
    Ok(())
}

pub(super) fn ensure_rejected(client: &Client, arguments: &[&str]) -> Result<()> {
    let reply = client.json(arguments)?;
    ensure!(
        reply.pointer("/error/code") == Some(&json!("refused")),
        "`{}` was not refused: {reply}",
        arguments.join(" ")
    );
    Ok(())
}
