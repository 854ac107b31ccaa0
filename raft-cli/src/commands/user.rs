//! The `user` command: manages the users in the access document, and their tokens.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use raft_kv_api::access::check_name;
use raft_kv_api::{Access, AccessToken, KeyGrant, User, bytes_text, expires_in};
use raft_kv_client::access::{ADMIN, ROOT, Token};
use raft_kv_command_line::quoting::quote_path;
use serde_json::{Value, json};

use super::access::{
    add_grants, format_grants, format_quota, grant_parser, read_access, revoke_grants,
    unix_now_seconds, update_access, update_access_and_print,
};
use super::certs;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{format_table, print_note};

const DAY_SECONDS: u64 = 86_400;

/// Manage users, their permissions and their tokens
///
/// A user authenticates with a client certificate from `raft-cli certs client NAME`, or with a
/// token. A GRANT is a permission: r:, w: or rw: followed by a key, or by a prefix and *. A lock or
/// an election NAME needs rw:NAME/*. The built-in user `admin` and users with the role `root` have
/// full access.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Example:
  raft-cli user add web --allow 'rw:/app/web/*' --allow r:/shared/config --certificate
  (umask 077 && raft-cli user token web --days 90 > web.token)")]
pub(crate) enum UserCommand {
    /// Add a user
    Add {
        /// Name of the user: letters, digits and -_.@:/+=; for a certificate, only a to z, 0 to 9
        /// and -
        name: String,
        /// Permission to grant, such as 'rw:/app/*'
        #[arg(long, value_name = "GRANT", value_parser = grant_parser())]
        allow: Vec<KeyGrant>,
        /// Role of the user
        #[arg(long, value_name = "ROLE")]
        role: Vec<String>,
        /// Also create the user's directory, with a client certificate and the endpoints
        #[arg(long)]
        certificate: bool,
        /// Directory that has the CA, and gets the user's directory
        #[arg(
            long,
            value_name = "DIR",
            default_value = "certs",
            requires = "certificate"
        )]
        dir: PathBuf,
    },
    /// Grant permissions or roles to a user
    Allow(PermissionArgs),
    /// Revoke permissions or roles from a user
    Deny(PermissionArgs),
    /// Remove a user permanently; the name cannot be reused, because old certificates would match
    /// it
    #[command(visible_alias = "rm")]
    Remove {
        /// Name of the user
        name: String,
    },
    /// Set or remove the storage quota of a user
    ///
    /// Each key counts towards the quota of the user who wrote it last.
    Limit {
        /// Name of the user
        name: String,
        /// Quota in percent of --state-max [default: the highest quota of the user's roles, or a
        /// fair share]
        #[arg(value_parser = clap::value_parser!(u8).range(..=100))]
        percent: Option<u8>,
    },
    /// Create a token and print it, or revoke one
    Token {
        /// Name of the user
        name: String,
        /// Days until the token expires [default: never]
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=36_500))]
        days: Option<u64>,
        /// Revoke the token with this id from `user list -o json`
        #[arg(long, value_name = "ID", conflicts_with = "days")]
        revoke: Option<String>,
    },
    /// List all users
    #[command(visible_alias = "ls")]
    List,
}

/// Changes to a user's permissions.
#[derive(Args, Debug)]
pub(crate) struct PermissionArgs {
    /// Name of the user
    name: String,
    /// Permissions, such as 'rw:/app/*'
    #[arg(value_name = "GRANT", required_unless_present = "role", value_parser = grant_parser())]
    grants: Vec<KeyGrant>,
    /// Role of the user
    #[arg(long, value_name = "ROLE")]
    role: Vec<String>,
}

pub(super) async fn user(context: &mut Context, command: UserCommand) -> Outcome {
    match command {
        UserCommand::Add {
            name,
            allow,
            role,
            certificate,
            dir,
        } => {
            let add = async |context: &mut Context| add_user(context, &name, &allow, role).await;
            if certificate {
                certs::add_with_certificate(context, &dir, &name, add).await
            } else {
                add(context).await
            }
        }
        UserCommand::Allow(args) => {
            let change = |access: &mut Access| {
                let user = find_user(access, &args.name)?;
                add_grants(&mut user.grants, &args.grants);
                user.roles.extend(args.role.iter().cloned());
                Ok(format!("changed user {}", args.name))
            };
            update_access_and_print(context, change).await
        }
        UserCommand::Deny(args) => {
            let name = &args.name;
            let change = |access: &mut Access| {
                let user = find_user(access, name)?;
                revoke_grants(&mut user.grants, &args.grants, &format!("user {name}"))?;
                for role in &args.role {
                    if !user.roles.remove(role) {
                        return Err(not_found(format!("user {name} has no role {role}")));
                    }
                }

                // List the user's remaining grants and roles, because they may still cover the
                // revoked keys.
                let roles = user.roles.iter().map(|role| format!("role {role}"));
                let grants = user.grants.iter().map(KeyGrant::to_string);
                let remaining: Vec<String> = grants.chain(roles).collect();
                Ok(if remaining.is_empty() {
                    format!("user {name} still has: nothing")
                } else {
                    format!("user {name} still has: {}", remaining.join("  "))
                })
            };
            update_access_and_print(context, change).await
        }
        UserCommand::Remove { name } => remove_user(context, &name).await,
        UserCommand::Limit { name, percent } => {
            let change = |access: &mut Access| {
                find_user(access, &name)?.data_percent = percent;
                Ok(format!("changed user {name}"))
            };
            update_access_and_print(context, change).await
        }
        UserCommand::Token {
            name,
            revoke: Some(id),
            ..
        } => revoke_token(context, &name, &id).await,
        UserCommand::Token { name, days, .. } => create_token(context, &name, days).await,
        UserCommand::List => list_users(context).await,
    }
}

async fn add_user(
    context: &mut Context,
    name: &str,
    grants: &[KeyGrant],
    roles: Vec<String>,
) -> Outcome {
    check_name(name).map_err(Failure::usage)?;
    let change = |access: &mut Access| {
        // `admin` always exists, even if the document does not list it.
        if name == ADMIN || access.is_user_name_taken(name) {
            let message = format!("user {name} already exists");
            return Err(Failure::new(Exit::Rejected, message)
                .hint("change permissions with `raft-cli user allow` and `user deny`"));
        }
        if access.removed.contains(name) {
            let message = format!("user {name} was removed, and its certificate would work again");
            return Err(Failure::new(Exit::Rejected, message).hint("choose another name"));
        }
        // A new cluster already has `monitor` and `backup`.
        if access.users.contains_key(name) && grants.is_empty() && roles.is_empty() {
            return Ok(format!(
                "user {name} already exists, and keeps its permissions"
            ));
        }

        let user = access.users.entry(name.to_owned()).or_default();
        let kept = if user.grants.contains(&KeyGrant::for_backups()) {
            ", which can still save backups of all keys"
        } else {
            ""
        };
        user.roles.extend(roles.iter().cloned());
        add_grants(&mut user.grants, grants);
        Ok(format!("added user {name}{kept}"))
    };
    update_access_and_print(context, change).await
}

async fn remove_user(context: &mut Context, name: &str) -> Outcome {
    let change = |access: &mut Access| {
        find_user(access, name).map_err(|failure| match failure.exit {
            Exit::NotFound => failure.hint("to lock out a certificate, add its user first"),
            _ => failure,
        })?;
        access.users.remove(name);
        // Record the name as removed, because the user's certificate stays valid.
        access.removed.insert(name.to_owned());
        Ok(format!("removed user {name}"))
    };
    update_access_and_print(context, change).await?;

    // A renewal must work without a cluster, so it cannot know who was removed.
    if let Some(certs) = context.global.tls_dir.as_deref().and_then(Path::parent)
        && certs.join("ca").is_dir()
        && certs.join(name).join("tls.crt").exists()
    {
        context.output.flush()?;
        print_note(format_args!(
            "delete {}, or `raft-cli certs renew` keeps renewing its rejected certificate",
            quote_path(&certs.join(name))
        ));
    }
    Ok(())
}

fn find_user<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut User, Failure> {
    if name == ADMIN {
        let message = format!("the user {ADMIN} always has full access");
        return Err(Failure::new(Exit::Rejected, message));
    }
    let user = access.users.get_mut(name);
    user.ok_or_else(|| not_found(format!("there is no user {name}")))
}

fn not_found(message: String) -> Failure {
    Failure::new(Exit::NotFound, message)
}

/// Creates a token, and prints it. The cluster gets only its hash.
async fn create_token(context: &mut Context, name: &str, days: Option<u64>) -> Outcome {
    check_name(name).map_err(Failure::usage)?;
    let token = Token::generate(name)
        .map_err(|error| Failure::new(Exit::Other, format!("cannot create a token: {error}")))?;
    let now = unix_now_seconds();
    let stored_token = AccessToken {
        hash: token.hash(),
        created_seconds: now,
        expires_seconds: days.map(|days| now + days * DAY_SECONDS),
        password_salt: None,
    };

    let change = |access: &mut Access| {
        let user = match name {
            // Create the entry of `admin` if needed, because that user has none before its first
            // token.
            ADMIN => access.users.entry(name.to_owned()).or_default(),
            name => find_user(access, name)?,
        };
        user.tokens.push(stored_token);
        Ok(())
    };
    // Print the token only after the cluster has stored its hash.
    update_access(context, change).await?;

    let json = json!({
        "token": token.secret(),
        "id": stored_token.hash.id(),
        "expires": stored_token.expires_seconds,
    });
    Ok(context.output.write_result(token.secret(), &json)?)
}

async fn revoke_token(context: &mut Context, name: &str, id: &str) -> Outcome {
    let change = |access: &mut Access| {
        // Look up the user directly, because `find_user` would reject `admin`, which can have
        // tokens.
        let missing = || not_found(format!("user {name} has no token {id}"));
        let tokens = &mut access.users.get_mut(name).ok_or_else(missing)?.tokens;
        let at = tokens.iter().position(|token| token.hash.id() == id);
        tokens.remove(at.ok_or_else(missing)?);
        Ok(format!("revoked token {id} of user {name}"))
    };
    update_access_and_print(context, change).await
}

async fn list_users(context: &mut Context) -> Outcome {
    let (reply, mut access) = read_access(context).await?;
    // Always list `admin`, which has no entry in the document unless it has tokens.
    access.users.entry(ADMIN.to_owned()).or_default();
    let mut data: BTreeMap<String, u64> = reply.data_bytes.into_iter().collect();

    let output = &mut context.output;
    if output.is_json() {
        let users: Vec<Value> = access.users.iter().map(user_json).collect();
        output.write_json(&json!({
            "users": users,
            "removed": access.removed,
            "data_bytes": data,
        }))?;
        return Ok(());
    }

    let now = unix_now_seconds();
    let rows = access.users.iter().map(|(name, user)| {
        let or_dash = |text: String| {
            if text.is_empty() {
                "–".to_owned()
            } else {
                text
            }
        };
        let roles: Vec<&str> = user.roles.iter().map(String::as_str).collect();
        let grants = if name == ADMIN || user.roles.contains(ROOT) {
            "everything".to_owned()
        } else {
            or_dash(format_grants(&user.grants))
        };
        vec![
            name.clone(),
            or_dash(roles.join(" ")),
            grants,
            format_token_summary(user, now),
            bytes_text(data.remove(name).unwrap_or(0)),
            format_quota(access.data_percent(name)),
        ]
    });
    let mut rows: Vec<Vec<String>> = rows.collect();

    // Add rows for data of users that were removed or are not defined yet. Clients without TLS have
    // no user name.
    rows.extend(data.into_iter().map(|(name, bytes)| {
        let name = match name.as_str() {
            "" => "(no user)".to_owned(),
            _ => name,
        };
        let none = || "–".to_owned();
        vec![name, none(), none(), none(), bytes_text(bytes), none()]
    }));

    let heading = ["NAME", "ROLES", "GRANTS", "TOKENS", "DATA", "LIMIT"];
    output.write_text(format_table(&heading, &[], &rows))?;
    Ok(())
}

/// Formats the number of a user's valid tokens, and when the first of them expires.
fn format_token_summary(user: &User, now: u64) -> String {
    let expiries = user.tokens.iter().map(|token| token.expires_seconds);
    let valid: Vec<Option<u64>> = expiries
        .filter(|expiry| expiry.is_none_or(|expiry| now < expiry))
        .collect();
    match valid.iter().flatten().min() {
        Some(expiry) => {
            let days = (expiry - now).div_ceil(DAY_SECONDS);
            format!("{}, {}", valid.len(), expires_in(days))
        }
        None => valid.len().to_string(),
    }
}

fn user_json((name, user): (&String, &User)) -> Value {
    let grants = user.grants.iter().map(KeyGrant::to_string);
    let tokens = user.tokens.iter().map(|token| {
        json!({
            "id": token.hash.id(),
            "created": token.created_seconds,
            "expires": token.expires_seconds,
        })
    });
    json!({
        "name": name,
        "roles": user.roles,
        "grants": grants.collect::<Vec<String>>(),
        "tokens": tokens.collect::<Vec<Value>>(),
        "data_percent": user.data_percent,
    })
}
