//! The methods of the Auth service that manage users and roles. Both are stored in the store's
//! access document, where an etcd permission is a grant of a role.

use bytes::Bytes;
use raft_kv_api::access::{ADMIN, ROOT, check_name};
use raft_kv_api::{
    Access, CommandReply, KeyGrant, KeyRange, Operation, Refusal, Rights, Role, SetAccess, User,
};
use raft_kv_client::raw::write;
use raft_kv_client::{WriteError, WriteRefusal, raw};
use tokio::time::timeout_at;

use crate::error::{
    ADMIN_IS_RESERVED, INVALID_MANAGEMENT, NEEDS_TLS, NO_ROOT_ROLE, NO_ROOT_USER, NODE_WITHOUT_TLS,
    PERMISSION_DENIED, PERMISSION_NOT_GIVEN, PERMISSION_NOT_GRANTED, ROLE_EMPTY, ROLE_EXISTS,
    ROLE_NOT_FOUND, ROLE_NOT_GRANTED, Status, TIMED_OUT, UNEXPECTED, USER_EMPTY, USER_EXISTS,
    USER_NOT_FOUND,
};
use crate::keys::key_range;
use crate::maintenance::status_when;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    EmptyRequest, HeaderResponse, NameRequest, Permission, ResponseHeader, RoleRequest,
};
use crate::{Call, password};

type Changed = Result<HeaderResponse, Status>;

/// Reads the access document, which lists all users and roles.
async fn read(call: &Call) -> Result<(Option<ResponseHeader>, Access), Status> {
    let access = call.client.access().await?.access();
    let now = call.now().await?;
    let header = call.header(&now, now.revision);
    Ok((header, access.map_err(|_| UNEXPECTED)?))
}

/// Reads the access document for a request about one user or role. Admins may ask about any of
/// them. For other senders, `is_own` decides from their name and entry.
async fn read_own(
    call: &Call,
    is_own: impl Fn(&str, &User) -> bool,
) -> Result<(Option<ResponseHeader>, Access), Status> {
    match read(call).await {
        Err(refused) if refused == PERMISSION_DENIED => {}
        other => return other,
    }

    // This read fails if the sender may not send any requests.
    let now = call.now().await?;
    let known = call.as_admin()?.access().await?;
    let access = known.access().map_err(|_| UNEXPECTED)?;

    let name = call.agent.identity.user().ok_or(PERMISSION_DENIED)?;
    let sender = access.users.get(name);
    if !sender.is_some_and(|sender| is_own(name, sender)) {
        return Err(PERMISSION_DENIED);
    }
    Ok((call.header(&now, now.revision), access))
}

/// Applies `edit` to the access document, and retries after a concurrent change. If `edit` changes
/// nothing, the store only checks that the sender is an admin.
async fn change(call: &Call, edit: impl Fn(&mut Access) -> Result<(), Status>) -> Changed {
    // Only admins may read the document. Check that first, so that other users cannot delay admins
    // by queueing for the lock.
    call.client.access().await?;
    // Each attempt logs the whole document, and only one of several concurrent attempts succeeds.
    let change_guard = timeout_at(call.ends, call.front_end.changing_users.lock())
        .await
        .map_err(|_| TIMED_OUT)?;

    let header = loop {
        let known = call.client.access().await?;
        let mut access = known.access().map_err(|_| UNEXPECTED)?;
        edit(&mut access)?;

        // Without TLS, anybody could claim to be an admin.
        if !call.connection.security.tls {
            return Err(NEEDS_TLS);
        }

        let set = Operation::SetAccess(SetAccess::new(known.version, &access));
        match write(&call.client, set).await {
            Ok((header, CommandReply::AccessSet(_))) => break header,
            Ok(_) => return Err(UNEXPECTED),
            Err(WriteError::Refused(WriteRefusal::Store(Refusal::AccessChanged { .. }))) => {}
            Err(error) => return Err(error.into()),
        }
    };
    drop(change_guard);

    // The client's next request expects that this node has applied the change. Poll as the node,
    // because the sender may just have lost the permission to ask.
    let node = &call.front_end.clients.node.client;
    let applied = status_when(node, |now| now.applied >= header.applied);
    let _ = timeout_at(call.ends, applied).await;

    let header = call.header(&header, header.revision);
    Ok(HeaderResponse { header })
}

/// Serves `AuthEnable`: enables authentication.
pub(crate) async fn enable(call: Call, _: EmptyRequest) -> Changed {
    let (header, access) = read(&call).await?;
    if access.closed {
        return Ok(HeaderResponse { header });
    }

    // A node that accepts connections without TLS may have no certificate, and would be cut off.
    let members = raw::overview(&call.client).await.members;
    let started = members.iter().filter(|member| !member.is_unstarted());
    let mut statuses = started.map(|member| member.status.as_ref());
    let takes_plain = !statuses.all(|status| status.is_ok_and(|status| !status.takes_plain));

    change(&call, |access| {
        let root = access.users.get(ROOT).ok_or(NO_ROOT_USER)?;
        if !root.roles.contains(ROOT) {
            return Err(NO_ROOT_ROLE);
        }
        if takes_plain && !access.closed {
            return Err(NODE_WITHOUT_TLS);
        }
        access.closed = true;
        Ok(())
    })
    .await
}

/// Serves `AuthDisable`: disables authentication.
pub(crate) async fn disable(call: Call, _: EmptyRequest) -> Changed {
    let (header, access) = read(&call).await?;
    // Scripts send `AuthDisable` first, even to clusters without TLS.
    if !access.closed {
        return Ok(HeaderResponse { header });
    }

    change(&call, |access| {
        access.closed = false;
        Ok(())
    })
    .await
}

pub(crate) async fn add_user(call: Call, request: AuthUserAddRequest) -> Changed {
    let name = request.name;
    if name.is_empty() {
        return Err(USER_EMPTY);
    }
    check_name(&name).map_err(Status::invalid)?;
    check_not_admin(&name)?;

    let token = if request.options.is_some_and(|options| options.no_password) {
        None
    } else {
        password::new_token(&call, &name, request.password).await?
    };

    change(&call, |access| {
        if access.users.contains_key(&name) {
            return Err(USER_EXISTS);
        }
        let user = User {
            tokens: token.into_iter().collect(),
            ..User::default()
        };
        access.users.insert(name.clone(), user);
        Ok(())
    })
    .await
}

pub(crate) async fn get_user(
    call: Call,
    NameRequest { name }: NameRequest,
) -> Result<AuthUserGetResponse, Status> {
    let (header, mut access) = read_own(&call, |sender, _| sender == name).await?;
    let mut roles: Vec<String> = user(&mut access, &name)?.roles.iter().cloned().collect();
    if name == ADMIN {
        roles.push(ROOT.to_owned());
    }
    Ok(AuthUserGetResponse { header, roles })
}

pub(crate) async fn list_users(
    call: Call,
    _: EmptyRequest,
) -> Result<AuthUserListResponse, Status> {
    let (header, access) = read(&call).await?;
    let users = access.users.into_keys().collect();
    Ok(AuthUserListResponse { header, users })
}

pub(crate) async fn delete_user(call: Call, NameRequest { name }: NameRequest) -> Changed {
    change(&call, |access| {
        if name == ADMIN || name == ROOT && access.closed {
            return Err(INVALID_MANAGEMENT);
        }
        access.users.remove(&name).ok_or(USER_NOT_FOUND)?;
        // The certificate of the user stays valid, so the name must stay known.
        access.removed.insert(name.clone());
        Ok(())
    })
    .await
}

pub(crate) async fn change_password(call: Call, request: AuthUserChangePasswordRequest) -> Changed {
    let AuthUserChangePasswordRequest { name, password, .. } = request;
    check_not_admin(&name)?;

    let unchanged_hash = password::check(&call, name.clone(), password.clone())
        .await?
        .map(|token| token.hash());
    let token = password::new_token(&call, &name, password).await?;

    change(&call, |access| {
        let tokens = &mut user(access, &name)?.tokens;
        // The same password with a new salt would end all logins of the user.
        if tokens
            .iter()
            .any(|token| Some(token.hash) == unchanged_hash)
        {
            return Ok(());
        }

        tokens.retain(|token| token.password_salt.is_none());
        tokens.extend(token);
        Ok(())
    })
    .await
}

pub(crate) async fn grant_role(call: Call, request: AuthUserGrantRoleRequest) -> Changed {
    change(&call, |access| {
        // `admin` has the permissions of the role `root` anyway.
        if request.user == ADMIN && request.role == ROOT {
            return Ok(());
        }

        let roles = &mut user(access, &request.user)?.roles;
        roles.insert(request.role.clone());
        // The role `root` can be granted without being added first.
        if request.role == ROOT {
            return Ok(());
        }
        role(access, &request.role).map(drop)
    })
    .await
}

pub(crate) async fn revoke_role(call: Call, request: AuthUserRevokeRoleRequest) -> Changed {
    change(&call, |access| {
        if access.closed && request.name == ROOT && request.role == ROOT {
            return Err(INVALID_MANAGEMENT);
        }
        if !user(access, &request.name)?.roles.remove(&request.role) {
            return Err(ROLE_NOT_GRANTED);
        }
        Ok(())
    })
    .await
}

pub(crate) async fn add_role(call: Call, NameRequest { name }: NameRequest) -> Changed {
    if name.is_empty() {
        return Err(ROLE_EMPTY);
    }
    check_name(&name).map_err(Status::invalid)?;

    change(&call, |access| {
        if access.roles.contains_key(&name) {
            return Err(ROLE_EXISTS);
        }
        access.roles.entry(name.clone()).or_default();
        Ok(())
    })
    .await
}

pub(crate) async fn get_role(
    call: Call,
    request: RoleRequest,
) -> Result<AuthRoleGetResponse, Status> {
    let is_own = |_: &str, sender: &User| sender.roles.contains(&request.role);
    let (header, mut access) = read_own(&call, is_own).await?;

    let mut grants = role(&mut access, &request.role)?.grants.clone();
    // The root role may read and write all keys, whatever grants it has.
    if request.role == ROOT {
        grants = vec![KeyGrant {
            rights: Rights::ReadWrite,
            keys: KeyRange::Prefix(Bytes::new()),
        }];
    }

    grants.sort_by(|a, b| a.keys.start().cmp(b.keys.start()));
    let perm = grants.iter().map(permission).collect();
    Ok(AuthRoleGetResponse { header, perm })
}

pub(crate) async fn list_roles(
    call: Call,
    _: EmptyRequest,
) -> Result<AuthRoleListResponse, Status> {
    let (header, access) = read(&call).await?;
    let roles = access.roles.into_keys().collect();
    Ok(AuthRoleListResponse { header, roles })
}

pub(crate) async fn delete_role(call: Call, request: RoleRequest) -> Changed {
    change(&call, |access| {
        if access.closed && request.role == ROOT {
            return Err(INVALID_MANAGEMENT);
        }
        access.roles.remove(&request.role).ok_or(ROLE_NOT_FOUND)?;
        for user in access.users.values_mut() {
            user.roles.remove(&request.role);
        }
        Ok(())
    })
    .await
}

/// Adds a grant to a role, or replaces the role's grant for the same keys.
pub(crate) async fn grant_permission(
    call: Call,
    request: AuthRoleGrantPermissionRequest,
) -> Changed {
    let permission = request.perm.ok_or(PERMISSION_NOT_GIVEN)?;
    Type::try_from(permission.perm_type).map_err(Status::invalid)?;
    let KeyGrant { rights, keys } = key_grant(permission).ok_or(INVALID_MANAGEMENT)?;

    change(&call, |access| {
        let grants = &mut role(access, &request.name)?.grants;
        let is_replaced = |grant: &KeyGrant| grant.keys.bounds() == keys.bounds();
        let replaced = grants.iter().filter(|grant| is_replaced(grant));
        if replaced.map(|grant| grant.rights).eq([rights]) {
            return Ok(());
        }

        grants.retain(|grant| !is_replaced(grant));
        let keys = keys.clone();
        grants.push(KeyGrant { rights, keys });
        Ok(())
    })
    .await
}

pub(crate) async fn revoke_permission(
    call: Call,
    request: AuthRoleRevokePermissionRequest,
) -> Changed {
    let keys = granted_keys(request.key, request.range_end).ok_or(PERMISSION_NOT_GRANTED)?;
    change(&call, |access| {
        let grants = &mut role(access, &request.role)?.grants;
        let count = grants.len();
        grants.retain(|grant| grant.keys.bounds() != keys.bounds());
        if grants.len() == count {
            return Err(PERMISSION_NOT_GRANTED);
        }
        Ok(())
    })
    .await
}

/// Rejects the reserved user name `admin`. In etcd, that name has no special permissions, so a
/// password that was meant for such a user must not give full access here.
fn check_not_admin(name: &str) -> Result<(), Status> {
    if name == ADMIN {
        return Err(ADMIN_IS_RESERVED);
    }
    Ok(())
}

fn user<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut User, Status> {
    access.users.get_mut(name).ok_or(USER_NOT_FOUND)
}

fn role<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut Role, Status> {
    access.roles.get_mut(name).ok_or(ROLE_NOT_FOUND)
}

/// Converts an etcd permission to the equivalent grant. None if the permission has no keys, or an
/// unknown type.
#[must_use]
pub fn key_grant(permission: Permission) -> Option<KeyGrant> {
    let rights = match Type::try_from(permission.perm_type).ok()? {
        Type::Read => Rights::Read,
        Type::Write => Rights::Write,
        Type::Readwrite => Rights::ReadWrite,
    };
    let keys = granted_keys(permission.key, permission.range_end)?;
    Some(KeyGrant { rights, keys })
}

/// Returns the key range of a permission, as a prefix if possible. None if the range is empty.
fn granted_keys(key: Bytes, range_end: Bytes) -> Option<KeyRange> {
    // If `range_end` is a zero byte, both an empty key and a zero byte mean all keys.
    if matches!((&*key, &*range_end), ([] | [0], [0])) {
        return Some(KeyRange::Prefix(Bytes::new()));
    }

    let prefix = KeyRange::Prefix(key.clone());
    let keys = key_range(key, range_end).ok()?;
    let is_prefix = Some(keys.bounds()?) == prefix.bounds();
    Some(if is_prefix { prefix } else { keys })
}

fn permission(grant: &KeyGrant) -> Permission {
    let perm_type = match grant.rights {
        Rights::Read => Type::Read,
        Rights::Write => Type::Write,
        Rights::ReadWrite => Type::Readwrite,
    };
    let range_end = match &grant.keys {
        KeyRange::Key(_) => Bytes::new(),
        KeyRange::Range(_, Some(end)) => end.clone(),
        // A zero byte means the end of all keys.
        keys => {
            let end = keys.bounds().and_then(|(_, end)| end);
            end.unwrap_or(Bytes::from_static(&[0]))
        }
    };

    Permission {
        perm_type: perm_type as i32,
        key: grant.keys.start().clone(),
        range_end,
    }
}
