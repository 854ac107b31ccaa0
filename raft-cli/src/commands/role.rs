//! The `role` command: manages the roles in the access document.

use clap::Subcommand;
use raft_kv_client::api::{Access, KeyGrant, Role};
use serde_json::{Value, json};

use super::access::{
    add_grants, format_grants, format_quota, grant_parser, read_access, revoke_grants,
    update_access_and_print,
};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::format_table;

/// Manage roles, which give several users the same permissions
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Example:
  raft-cli role add backend --allow 'rw:/app/*'
  raft-cli user add worker --role backend")]
pub(crate) enum RoleCommand {
    /// Create a role
    Add {
        /// Name of the role: letters, digits and -_.@:/+=
        name: String,
        /// Permission to grant: r:, w: or rw: followed by a key, or by a prefix and *
        #[arg(long, value_name = "GRANT", value_parser = grant_parser())]
        allow: Vec<KeyGrant>,
    },
    /// Grant permissions to a role
    Allow {
        /// Name of the role
        name: String,
        /// Permissions, such as 'rw:/app/*'
        #[arg(value_name = "GRANT", required = true, value_parser = grant_parser())]
        grants: Vec<KeyGrant>,
    },
    /// Revoke permissions from a role
    Deny {
        /// Name of the role
        name: String,
        /// Permissions, such as 'rw:/app/*'
        #[arg(value_name = "GRANT", required = true, value_parser = grant_parser())]
        grants: Vec<KeyGrant>,
    },
    /// Set or remove the storage quota of each user with the role
    Limit {
        /// Name of the role
        name: String,
        /// Quota in percent of --state-max [default: a fair share]
        #[arg(value_parser = clap::value_parser!(u8).range(..=100))]
        percent: Option<u8>,
    },
    /// Remove a role that no user has
    #[command(visible_alias = "rm")]
    Remove {
        /// Name of the role
        name: String,
    },
    /// List all roles
    #[command(visible_alias = "ls")]
    List,
}

pub(super) async fn role(context: &mut Context, command: RoleCommand) -> Outcome {
    match command {
        RoleCommand::Add { name, allow: more } => {
            // This closure runs again if another client changes the document meanwhile.
            let change = |access: &mut Access| {
                if access.roles.contains_key(&name) {
                    let message = format!("role {name} already exists");
                    return Err(Failure::new(Exit::Rejected, message)
                        .hint("change it with `raft-cli role allow` and `role deny`"));
                }

                let mut role = Role::default();
                // Grants for the same keys are merged.
                add_grants(&mut role.grants, &more);
                access.roles.insert(name.clone(), role);
                Ok(format!("added role {name}"))
            };
            update_access_and_print(context, change).await
        }
        RoleCommand::Allow { name, grants } => {
            let change = |access: &mut Access| {
                add_grants(&mut find_role(access, &name)?.grants, &grants);
                Ok(format!("changed role {name}"))
            };
            update_access_and_print(context, change).await
        }
        RoleCommand::Deny { name, grants } => {
            let change = |access: &mut Access| {
                let role = find_role(access, &name)?;
                revoke_grants(&mut role.grants, &grants, &format!("role {name}"))?;
                Ok(format!("changed role {name}"))
            };
            update_access_and_print(context, change).await
        }
        RoleCommand::Limit { name, percent } => {
            let change = |access: &mut Access| {
                find_role(access, &name)?.data_percent = percent;
                Ok(format!("changed role {name}"))
            };
            update_access_and_print(context, change).await
        }
        RoleCommand::Remove { name } => {
            let change = |access: &mut Access| {
                find_role(access, &name)?;
                // Fail with a hint if a user still has the role, because the store would reject the
                // removal.
                let mut users = access.users.iter();
                if let Some((user, _)) = users.find(|(_, user)| user.roles.contains(&name)) {
                    let message = format!("user {user} has the role {name}");
                    return Err(Failure::new(Exit::Rejected, message).hint(format!(
                        "take it away first: `raft-cli user deny {user} --role {name}`"
                    )));
                }

                access.roles.remove(&name);
                Ok(format!("removed role {name}"))
            };
            update_access_and_print(context, change).await
        }
        RoleCommand::List => list_roles(context).await,
    }
}

fn find_role<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut Role, Failure> {
    let role = access.roles.get_mut(name);
    role.ok_or_else(|| Failure::new(Exit::NotFound, format!("there is no role {name}")))
}

async fn list_roles(context: &mut Context) -> Outcome {
    let (_, access) = read_access(context).await?;
    let roles = access.roles.iter();
    let output = &mut context.output;

    if output.is_json() {
        let roles = roles.map(|(name, role)| {
            let grants: Vec<String> = role.grants.iter().map(KeyGrant::to_string).collect();
            json!({ "name": name, "grants": grants, "data_percent": role.data_percent })
        });
        output.write_json(&json!({ "roles": roles.collect::<Vec<Value>>() }))?;
        return Ok(());
    }

    let rows: Vec<Vec<String>> = roles
        .map(|(name, role)| {
            let limit = format_quota(role.data_percent);
            vec![name.clone(), format_grants(&role.grants), limit]
        })
        .collect();
    output.write_text(format_table(&["NAME", "GRANTS", "LIMIT"], &[], &rows))?;
    Ok(())
}
