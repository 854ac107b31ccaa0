//! The `access` command, and the functions with which `user` and `role` read and change the access
//! document.

mod format;

use std::ffi::OsString;

use clap::Subcommand;
use raft_kv_api::{Access, AccessReply, KeyGrant, Refusal, counted};
use raft_kv_client::{WriteError, WriteRefusal};
use serde_json::{Value, json};

use super::status::overview;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::add;

pub(super) use self::format::{format_grants, format_quota, grant_parser};

/// Enable or disable authentication, and show permissions
///
/// By default, access is open: every client with a valid certificate or token may do everything
/// except change users and roles, which needs the user `admin` or the role `root`. `access close`
/// enforces role-based access control (RBAC), like `etcdctl auth enable`.
///
/// Create the users first. The leader then counts the requests that their permissions would not
/// allow, and `access show` reports them. Stale reads and watches on other nodes are not counted.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Example:
  raft-cli user add web --allow 'rw:/app/*'
  raft-cli access show
  raft-cli access close")]
pub(crate) enum AccessCommand {
    /// Show whether permissions are enforced, and which requests they would reject
    Show,
    /// Enable authentication: enforce the permissions of each user
    Close {
        /// Enable authentication even if that would lock out users or nodes
        #[arg(long)]
        force: bool,
    },
    /// Stop enforcing permissions: give full access to every valid certificate or token
    Open,
    /// Replace all users and roles with those in a file from `access show -o json`
    ///
    /// The field `closed` enables or disables authentication; without it, that setting is
    /// unchanged. A user without the field `tokens` keeps the existing tokens.
    Set {
        /// File to read, or - for standard input
        file: OsString,
        /// Enable authentication even if that would lock out users or nodes
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn access(context: &mut Context, command: AccessCommand) -> Outcome {
    match command {
        AccessCommand::Show => show(context).await,
        AccessCommand::Close { force } => close(context, force).await,
        AccessCommand::Open => {
            let open = |access: &mut Access| {
                access.closed = false;
                Ok(OPEN.to_owned())
            };
            update(context, open).await
        }
        AccessCommand::Set { file, force } => set(context, file, force).await,
    }
}

async fn show(context: &mut Context) -> Outcome {
    let (reply, access) = read(context).await?;
    let output = &mut context.output;
    let refused = &reply.would_refuse;

    if output.is_json() {
        let refused: Vec<Value> = refused
            .iter()
            .map(|refused| {
                json!({
                    "user": refused.last.user,
                    "last": refused.last.to_string(),
                    "ago_ms": refused.ago_ms,
                    "count": refused.count,
                })
            })
            .collect();
        let mut document = format::to_json(&access);
        add(&mut document, "version", json!(reply.version));
        add(&mut document, "would_refuse", json!(refused));
        add(&mut document, "counted_ms", json!(reply.counted_ms));
        output.json(&document)?;
        return Ok(());
    }

    output.line(state(&access))?;
    // The remaining output is about requests that are only allowed while authentication is
    // disabled.
    if access.closed {
        return Ok(());
    }
    if access.users.is_empty() {
        output.line(NO_USERS)?;
        return Ok(());
    }
    if refused.is_empty() {
        let counted = duration(reply.counted_ms);
        output.line(format_args!(
            "with authentication enabled, nothing would have been rejected since users were last changed, {counted} ago"
        ))?;
        return Ok(());
    }

    output.line("with authentication enabled, these requests would have been rejected:")?;
    for refused in refused {
        let ago = duration(refused.ago_ms);
        output.line(format_args!(
            "  {}: {}, last {ago} ago",
            refused.last,
            counted(refused.count, "time")
        ))?;
    }
    Ok(())
}

const OPEN: &str = "open: every client with a certificate or a token has full access";
const CLOSED: &str = "closed: authentication is enabled, and permissions are enforced";
const NO_USERS: &str =
    "no users are defined: with authentication enabled, only admin would have access";

fn state(access: &Access) -> &'static str {
    if access.closed { CLOSED } else { OPEN }
}

/// Formats an age in seconds, minutes or hours, rounded down.
fn duration(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

async fn close(context: &mut Context, force: bool) -> Outcome {
    if !force {
        let (known, access) = read(context).await?;
        if !access.closed {
            check_closing(context, &known, &access).await?;
        }
    }

    let close = |access: &mut Access| {
        access.closed = true;
        Ok(CLOSED.to_owned())
    };
    update(context, close).await
}

/// Fails if enabling authentication would lock out applications, or nodes without TLS.
async fn check_closing(context: &Context, known: &AccessReply, next: &Access) -> Outcome {
    let refuse = |message: String, hint: &'static str| {
        let failure = Failure::new(Exit::Refused, message);
        Err(failure.hint(hint))
    };

    if next.users.is_empty() {
        let hint = "add users with `raft-cli user add`, or use --force";
        return refuse(
            "no users are defined, so only admin would have access".into(),
            hint,
        );
    }
    if let Some(refused) = known.would_refuse.first() {
        let ago = duration(refused.ago_ms);
        return refuse(
            format!("{ago} ago, this would have been rejected: {}", refused.last),
            "see `raft-cli access show`, and allow what is missing, or use --force",
        );
    }

    // Enabling authentication closes all connections without TLS.
    for member in overview(context).await.members {
        // An unstarted member can still be started with TLS.
        if member.is_unstarted() {
            continue;
        }

        let name = member.id.map_or(member.address, |id| format!("node {id}"));
        let (what, hint) = match member.status {
            Ok(status) if !status.takes_plain => continue,
            Ok(_) => (
                "accepts connections without TLS",
                "restart all nodes with --tls-dir and without --tls-migrate, or use --force",
            ),
            // The node's settings are unknown, and it could not rejoin without TLS.
            Err(_) => (
                "does not answer, and may need to be restarted with --tls-dir",
                "start it first, or use --force",
            ),
        };
        return refuse(format!("{name} {what}"), hint);
    }
    Ok(())
}

async fn set(context: &mut Context, file: OsString, force: bool) -> Outcome {
    let text = context.read_file(&file)?;
    loop {
        let (known, access) = read(context).await?;
        let (next, made_from) = format::from_json(&text, &access)
            .map_err(|why| Failure::usage(format!("{}: {why}", file.display())))?;
        let users = counted(next.users.len(), "user");
        let roles = counted(next.roles.len(), "role");
        let summary = format!("{users}, {roles}\n{}", state(&next));

        // The cluster already matches the file. Succeed even if the file's version is outdated, so
        // that the command can be repeated.
        if next == access {
            return print(context, known.version, &summary);
        }

        if next.closed && !access.closed && !force {
            check_closing(context, &known, &next).await?;
        }

        // Require the file's version, so that an old file cannot restore revoked permissions or
        // tokens.
        let expected = made_from.unwrap_or(known.version);
        match context.client().set_access(expected, &next).await {
            Err(WriteError::Refused(WriteRefusal::Store(Refusal::AccessChanged { .. })))
                // The file does not name a version, so it can replace the changed document too.
                if made_from.is_none() => {}
            set => return print(context, set?, &summary),
        }
    }
}

/// Applies `change` to the access document, and prints the text that `change` returns.
pub(super) async fn update(
    context: &mut Context,
    change: impl Fn(&mut Access) -> Result<String, Failure>,
) -> Outcome {
    let (version, text) = replace(context, change).await?;
    print(context, version, &text)
}

/// Applies `change` to the access document with a compare-and-swap, and retries after a concurrent
/// update. Returns the document's version, and the result of `change`.
pub(super) async fn replace<T>(
    context: &Context,
    change: impl Fn(&mut Access) -> Result<T, Failure>,
) -> Result<(u64, T), Failure> {
    loop {
        let (known, before) = read(context).await?;
        let mut access = before.clone();
        let result = change(&mut access)?;
        // Skip a write that changes nothing: a new version would outdate files from `access show`.
        if access == before {
            return Ok((known.version, result));
        }

        match context.client().set_access(known.version, &access).await {
            Err(WriteError::Refused(WriteRefusal::Store(Refusal::AccessChanged { .. }))) => {}
            changed => return Ok((changed?, result)),
        }
    }
}

/// Prints `text` after a change of the access document, or its version in JSON.
fn print(context: &mut Context, version: u64, text: &str) -> Outcome {
    let json = json!({ "version": version });
    Ok(context.output.result(text, &json)?)
}

/// Reads the access document from the cluster. Returns the reply and the decoded document.
pub(super) async fn read(context: &Context) -> Result<(AccessReply, Access), Failure> {
    let reply = context.client().access().await?;
    let access = reply.access().map_err(|error| {
        let message = format!("unexpected answer from a node: {error}");
        Failure::new(Exit::Other, message)
    })?;
    Ok((reply, access))
}

/// Adds the grants `more` to `grants`. Two grants for the same keys merge their permissions.
pub(super) fn allow(grants: &mut Vec<KeyGrant>, more: &[KeyGrant]) {
    for grant in more {
        match grants.iter_mut().find(|known| known.keys == grant.keys) {
            Some(known) => {
                let read = known.rights.read() || grant.rights.read();
                let write = known.rights.write() || grant.rights.write();
                known.rights = format::permissions_from_flags(read, write).unwrap_or(known.rights);
            }
            None => grants.push(grant.clone()),
        }
    }
}

/// Revokes permissions from `grants`. Fails unless they were granted for exactly the same keys.
pub(super) fn deny(grants: &mut Vec<KeyGrant>, less: &[KeyGrant], whose: &str) -> Outcome {
    for grant in less {
        let covers = |known: &KeyGrant| {
            known.keys == grant.keys
                && (known.rights.read() || !grant.rights.read())
                && (known.rights.write() || !grant.rights.write())
        };
        let Some(at) = grants.iter().position(covers) else {
            let message = format!("{whose} has no grant {grant}");
            return Err(Failure::new(Exit::NotFound, message)
                .hint("revoke permissions for the same keys for which they were granted"));
        };

        // The grant keeps its position, if any of its permissions remain.
        let mut known = grants.remove(at);
        let read = known.rights.read() && !grant.rights.read();
        let write = known.rights.write() && !grant.rights.write();
        if let Some(rights) = format::permissions_from_flags(read, write) {
            known.rights = rights;
            grants.insert(at, known);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants(texts: &[&str]) -> Vec<KeyGrant> {
        let parse = |text: &&str| KeyGrant::parse(text.as_bytes()).unwrap();
        texts.iter().map(parse).collect()
    }

    #[test]
    fn rights_are_added_and_taken_away() {
        let mut known = grants(&["r:/a/*", "rw:/b"]);
        allow(&mut known, &grants(&["w:/a/*", "r:/a"]));
        assert_eq!(known, grants(&["rw:/a/*", "rw:/b", "r:/a"]));
        deny(&mut known, &grants(&["r:/a/*", "rw:/b"]), "web").unwrap();
        assert_eq!(known, grants(&["w:/a/*", "r:/a"]));
        for missing in ["r:/a/*", "rw:/a", "w:/c", "w:/a/b"] {
            let error = deny(&mut known, &grants(&[missing]), "web").unwrap_err();
            assert_eq!(error.exit, Exit::NotFound);
            assert_eq!(error.message, format!("web has no grant {missing}"));
        }
    }
}
