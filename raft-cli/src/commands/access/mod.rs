//! The `access` command, and the functions with which `user` and `role` read and change the access
//! document.

mod format;

use std::ffi::OsString;
use std::time::UNIX_EPOCH;

use clap::Subcommand;
use raft_kv_api::{Access, AccessReply, KeyGrant, Rejection, counted};
use raft_kv_client::{WriteError, WriteRejection};
use serde_json::{Value, json};

use super::status::fetch_overview;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::input_files::read_document;
use crate::output::add_json_field;

pub(super) use self::format::{format_grants, format_quota, grant_parser};

/// Enable or disable authentication, and show permissions
///
/// A new cluster with TLS enforces role-based access control (RBAC): its access is closed. While
/// access is open, every client with a valid certificate or token may do everything except change
/// users and roles, which needs the user `admin` or the role `root`. `access close` is like
/// `etcdctl auth enable`.
///
/// Before you close access, create the users. The leader then counts the requests that their
/// permissions would not allow, and `access show` reports them. Stale reads and watches on other
/// nodes are not counted.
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
    /// unchanged. Tokens and passwords are not in the file, and stay as they are.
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
        AccessCommand::Show => show_access(context).await,
        AccessCommand::Close { force } => enable_authentication(context, force).await,
        AccessCommand::Open => {
            let disable = |access: &mut Access| {
                access.auth_enabled = false;
                Ok(AUTH_DISABLED_TEXT.to_owned())
            };
            update_access_and_print(context, disable).await
        }
        AccessCommand::Set { file, force } => replace_from_file(context, file, force).await,
    }
}

async fn show_access(context: &mut Context) -> Outcome {
    let (reply, access) = read_access(context).await?;
    let output = &mut context.output;
    let rejected = &reply.would_reject;

    if output.is_json() {
        let rejected: Vec<Value> = rejected
            .iter()
            .map(|rejected| {
                json!({
                    "user": rejected.last.user,
                    "last": rejected.last.to_string(),
                    "ago_ms": rejected.ago_ms,
                    "count": rejected.count,
                })
            })
            .collect();
        let mut document = format::to_json(&access);
        add_json_field(&mut document, "version", json!(reply.version));
        add_json_field(&mut document, "would_refuse", json!(rejected));
        add_json_field(&mut document, "counted_ms", json!(reply.counted_ms));
        output.write_json(&document)?;
        return Ok(());
    }

    output.write_line(authentication_state_text(&access))?;
    // The remaining output is about requests that are only allowed while authentication is
    // disabled.
    if access.auth_enabled {
        return Ok(());
    }
    if access.users.is_empty() {
        output.write_line(NO_USERS_TEXT)?;
        return Ok(());
    }
    if rejected.is_empty() {
        let counted = format_age(reply.counted_ms);
        output.write_line(format_args!(
            "with authentication enabled, nothing would have been rejected since users were last changed, {counted} ago"
        ))?;
        return Ok(());
    }

    output.write_line("with authentication enabled, these requests would have been rejected:")?;
    for rejected in rejected {
        let ago = format_age(rejected.ago_ms);
        output.write_line(format_args!(
            "  {}: {}, last {ago} ago",
            rejected.last,
            counted(rejected.count, "time")
        ))?;
    }
    Ok(())
}

const AUTH_DISABLED_TEXT: &str = "open: every client with a certificate or a token has full access";
const AUTH_ENABLED_TEXT: &str = "closed: authentication is enabled, and permissions are enforced";
const NO_USERS_TEXT: &str =
    "no users are defined: with authentication enabled, only admin would have access";

fn authentication_state_text(access: &Access) -> &'static str {
    if access.auth_enabled {
        AUTH_ENABLED_TEXT
    } else {
        AUTH_DISABLED_TEXT
    }
}

/// Formats an age in seconds, minutes or hours, rounded down.
fn format_age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

async fn enable_authentication(context: &mut Context, force: bool) -> Outcome {
    if !force {
        let (reply, access) = read_access(context).await?;
        if !access.auth_enabled {
            check_no_lockout(context, &reply, &access).await?;
        }
    }

    let enable = |access: &mut Access| {
        access.auth_enabled = true;
        Ok(AUTH_ENABLED_TEXT.to_owned())
    };
    update_access_and_print(context, enable).await
}

/// Fails if enabling authentication would lock out applications, or nodes without TLS.
async fn check_no_lockout(context: &Context, reply: &AccessReply, next: &Access) -> Outcome {
    let reject = |message: String, hint: &'static str| {
        let failure = Failure::new(Exit::Rejected, message);
        Err(failure.hint(hint))
    };

    if next.users.is_empty() {
        let hint = "add users with `raft-cli user add`, or use --force";
        return reject(
            "no users are defined, so only admin would have access".into(),
            hint,
        );
    }
    if let Some(rejected) = reply.would_reject.first() {
        let ago = format_age(rejected.ago_ms);
        return reject(
            format!(
                "{ago} ago, this would have been rejected: {}",
                rejected.last
            ),
            "see `raft-cli access show`, and allow what is missing, or use --force",
        );
    }

    // Check that all members use TLS, because enabling authentication closes plaintext connections.
    for member in fetch_overview(context).await.members {
        // Skip a member that has never started, because it can still be started with TLS.
        if member.is_unstarted() {
            continue;
        }

        let name = member.id.map_or(member.address, |id| format!("node {id}"));
        let (problem, hint) = match member.status {
            Ok(status) if !status.accepts_plaintext => continue,
            Ok(_) => (
                "accepts connections without TLS",
                "restart all nodes with --tls-dir and without --tls-migrate, or use --force",
            ),
            // Reject an unresponsive node too: if it runs without TLS, it could not rejoin.
            Err(_) => (
                "does not answer, and may need to be restarted with --tls-dir",
                "start it first, or use --force",
            ),
        };
        return reject(format!("{name} {problem}"), hint);
    }
    Ok(())
}

async fn replace_from_file(context: &mut Context, file: OsString, force: bool) -> Outcome {
    let text = read_document(context, &file)?;
    loop {
        let (reply, access) = read_access(context).await?;
        let (mut next, file_version) = format::from_json(text.as_bytes(), &access)
            .map_err(|reason| Failure::usage(format!("{}: {reason}", file.display())))?;
        let users = counted(next.users.len(), "user");
        let roles = counted(next.roles.len(), "role");
        let summary = format!("{users}, {roles}\n{}", authentication_state_text(&next));

        // The cluster already matches the file. Succeed even if the file's version is outdated, so
        // that the command can be repeated.
        if next == access {
            return print_access_change(context, reply.version, &summary);
        }

        if next.auth_enabled && !access.auth_enabled && !force {
            check_no_lockout(context, &reply, &next).await?;
        }

        // Require the file's version, so that an old file cannot restore revoked permissions.
        let expected = file_version.unwrap_or(reply.version);
        next.remove_expired_tokens(unix_now_seconds());
        match context.client().set_access(expected, &next).await {
            Err(WriteError::Rejected(WriteRejection::Store(Rejection::AccessChanged { .. })))
                // Retry after a concurrent update, because the file requires no particular version.
                if file_version.is_none() => {}
            set => return print_access_change(context, set?, &summary),
        }
    }
}

/// Applies `change` to the access document, and prints the text that `change` returns.
pub(super) async fn update_access_and_print(
    context: &mut Context,
    change: impl Fn(&mut Access) -> Result<String, Failure>,
) -> Outcome {
    let (version, text) = update_access(context, change).await?;
    print_access_change(context, version, &text)
}

/// Applies `change` to the access document with a compare-and-swap, and retries after a concurrent
/// update. Returns the document's version, and the result of `change`.
pub(super) async fn update_access<T>(
    context: &Context,
    change: impl Fn(&mut Access) -> Result<T, Failure>,
) -> Result<(u64, T), Failure> {
    loop {
        let (reply, before) = read_access(context).await?;
        let mut access = before.clone();
        let result = change(&mut access)?;
        // Skip a write that changes nothing: a new version would outdate files from `access show`.
        if access == before {
            return Ok((reply.version, result));
        }

        access.remove_expired_tokens(unix_now_seconds());
        match context.client().set_access(reply.version, &access).await {
            Err(WriteError::Rejected(WriteRejection::Store(Rejection::AccessChanged {
                ..
            }))) => {}
            changed => return Ok((changed?, result)),
        }
    }
}

pub(super) fn unix_now_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Prints `text` after a change of the access document, or its version in JSON.
fn print_access_change(context: &mut Context, version: u64, text: &str) -> Outcome {
    let json = json!({ "version": version });
    Ok(context.output.write_result(text, &json)?)
}

/// Reads the access document from the cluster. Returns the reply and the decoded document.
pub(super) async fn read_access(context: &Context) -> Result<(AccessReply, Access), Failure> {
    let reply = context.client().access().await?;
    let access = reply.access().map_err(|error| {
        let message = format!("unexpected answer from a node: {error}");
        Failure::new(Exit::Other, message)
    })?;
    Ok((reply, access))
}

/// Adds the grants `more` to `grants`. Two grants for the same keys merge their permissions.
pub(super) fn add_grants(grants: &mut Vec<KeyGrant>, more: &[KeyGrant]) {
    for grant in more {
        match grants
            .iter_mut()
            .find(|existing| existing.keys == grant.keys)
        {
            Some(existing) => {
                let read = existing.permissions.allows_read() || grant.permissions.allows_read();
                let write = existing.permissions.allows_write() || grant.permissions.allows_write();
                existing.permissions =
                    format::permissions_from_flags(read, write).unwrap_or(existing.permissions);
            }
            None => grants.push(grant.clone()),
        }
    }
}

/// Revokes permissions from `grants`. Fails unless they were granted for exactly the same keys.
pub(super) fn revoke_grants(
    grants: &mut Vec<KeyGrant>,
    revoked: &[KeyGrant],
    owner: &str,
) -> Outcome {
    for grant in revoked {
        let covers = |existing: &KeyGrant| {
            existing.keys == grant.keys
                && (existing.permissions.allows_read() || !grant.permissions.allows_read())
                && (existing.permissions.allows_write() || !grant.permissions.allows_write())
        };
        let Some(at) = grants.iter().position(covers) else {
            let message = format!("{owner} has no grant {grant}");
            return Err(Failure::new(Exit::NotFound, message)
                .hint("revoke permissions for the same keys for which they were granted"));
        };

        // The grant keeps its position, if any of its permissions remain.
        let mut existing = grants.remove(at);
        let read = existing.permissions.allows_read() && !grant.permissions.allows_read();
        let write = existing.permissions.allows_write() && !grant.permissions.allows_write();
        if let Some(permissions) = format::permissions_from_flags(read, write) {
            existing.permissions = permissions;
            grants.insert(at, existing);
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
    fn permissions_merge_when_granted_and_are_revoked_only_for_the_same_keys() {
        let mut granted = grants(&["r:/a/*", "rw:/b"]);
        add_grants(&mut granted, &grants(&["w:/a/*", "r:/a"]));
        assert_eq!(granted, grants(&["rw:/a/*", "rw:/b", "r:/a"]));
        revoke_grants(&mut granted, &grants(&["r:/a/*", "rw:/b"]), "web").unwrap();
        assert_eq!(granted, grants(&["w:/a/*", "r:/a"]));
        for missing in ["r:/a/*", "rw:/a", "w:/c", "w:/a/b"] {
            let error = revoke_grants(&mut granted, &grants(&[missing]), "web").unwrap_err();
            assert_eq!(error.exit, Exit::NotFound);
            assert_eq!(error.message, format!("web has no grant {missing}"));
        }
    }
}
