//! Reads the users and roles of etcd. Its API does not reveal passwords.

use raft_kv_api::access::{ADMIN, Access, BACKUP, MONITOR, ROOT, Role, User, check_name};
use raft_kv_etcd::permission_to_grant;
use raft_kv_etcd::proto::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleListResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserGetResponse, AuthUserListResponse, EmptyRequest, NameRequest, RoleRequest,
};

use super::MoveError;
use super::connection::Connection;

/// The users and roles that a migration has copied from etcd, and those that it has skipped.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CopiedUsers {
    /// The copied users and roles. Authentication is enabled if it is enabled in etcd.
    pub access: Access,
    /// A line for each user or role that was left out, with the reason.
    pub left_out: Vec<String>,
}

pub(super) async fn read_users(etcd: &mut Connection) -> Result<CopiedUsers, MoveError> {
    let mut copied = CopiedUsers::default();
    let status: AuthStatusResponse = etcd.call("Auth/AuthStatus", &AuthStatusRequest {}).await?;
    copied.access.auth_enabled = status.enabled;

    read_roles(etcd, &mut copied).await?;

    let list: AuthUserListResponse = etcd.call("Auth/UserList", &EmptyRequest {}).await?;
    for name in list.users {
        if let Err(reason) = check_name(&name) {
            copied.left_out.push(format!("a user: {reason}"));
            continue;
        }
        if let Some(privilege) = privilege_of_reserved_name(&name) {
            let line = format!("the user {name}: here, this name {privilege}");
            copied.left_out.push(line);
            continue;
        }

        let request = NameRequest { name: name.clone() };
        let response: AuthUserGetResponse = etcd.call("Auth/UserGet", &request).await?;
        let is_copied = |role: &String| role == ROOT || copied.access.roles.contains_key(role);
        let user = User {
            roles: response.roles.into_iter().filter(is_copied).collect(),
            ..User::default()
        };
        copied.access.users.insert(name, user);
    }
    Ok(copied)
}

/// Describes the privilege that a reserved user name has in raft-kv. A migration skips such users,
/// because it must give nobody more permissions than in etcd.
fn privilege_of_reserved_name(name: &str) -> Option<&'static str> {
    match name {
        ADMIN => Some("has all permissions, and needs a certificate of its own"),
        BACKUP => Some("may save backups; add the user again if you want that"),
        MONITOR => Some("may read the metrics; add the user again if you want that"),
        _ => None,
    }
}

async fn read_roles(etcd: &mut Connection, copied: &mut CopiedUsers) -> Result<(), MoveError> {
    let list: AuthRoleListResponse = etcd.call("Auth/RoleList", &EmptyRequest {}).await?;
    for name in list.roles {
        if let Err(reason) = check_name(&name) {
            copied.left_out.push(format!("a role: {reason}"));
            continue;
        }

        let request = RoleRequest { role: name.clone() };
        let response: AuthRoleGetResponse = etcd.call("Auth/RoleGet", &request).await?;
        let role = Role {
            grants: response
                .perm
                .into_iter()
                .filter_map(permission_to_grant)
                .collect(),
            ..Role::default()
        };
        copied.access.roles.insert(name, role);
    }
    Ok(())
}
