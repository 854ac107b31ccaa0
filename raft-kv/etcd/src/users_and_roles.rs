//! The methods of the Auth service that manage users and roles. Both are stored in the store's
//! access document, where an etcd permission is a grant of a role.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use raft_kv_api::access::{ADMIN, ROOT, check_name};
use raft_kv_api::{
    Access, CommandReply, KeyGrant, KeyRange, Operation, Permissions, Rejection, Role, SetAccess,
    User,
};
use raft_kv_client::raw::write;
use raft_kv_client::{WriteError, WriteRejection, raw};
use tokio::time::timeout_at;

use crate::error::{
    ADMIN_IS_RESERVED, INVALID_AUTH_MANAGEMENT, NEEDS_TLS, NO_ROOT_ROLE, NO_ROOT_USER,
    NODE_WITHOUT_TLS, PERMISSION_DENIED, PERMISSION_NOT_GIVEN, PERMISSION_NOT_GRANTED, ROLE_EXISTS,
    ROLE_NAME_EMPTY, ROLE_NOT_FOUND, ROLE_NOT_GRANTED, Status, TIMED_OUT, UNEXPECTED_REPLY,
    USER_EXISTS, USER_NAME_EMPTY, USER_NOT_FOUND,
};
use crate::maintenance::wait_for_status;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::{
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    EmptyRequest, HeaderResponse, NameRequest, Permission, ResponseHeader, RoleRequest,
};
use crate::put_delete_compact::to_key_range;
use crate::{Call, password};

type AccessChangeResult = Result<HeaderResponse, Status>;

/// Reads the access document, which lists all users and roles.
async fn read_access(call: &Call) -> Result<(Option<ResponseHeader>, Access), Status> {
    let access = call.client.access().await?.access();
    let store_header = call.linearizable_header().await?;
    let header = call.response_header(&store_header, store_header.revision);
    Ok((header, access.map_err(|_| UNEXPECTED_REPLY)?))
}

/// Reads the access document for a request about one user or role. Admins may ask about any of
/// them. For other senders, `is_own` decides from their name and entry.
async fn read_access_if_admin_or_owner(
    call: &Call,
    is_own: impl Fn(&str, &User) -> bool,
) -> Result<(Option<ResponseHeader>, Access), Status> {
    match read_access(call).await {
        Err(rejection) if rejection == PERMISSION_DENIED => {}
        other => return other,
    }

    // This read fails if the sender may not send any requests.
    let store_header = call.linearizable_header().await?;
    let stored = call.admin_client()?.access().await?;
    let access = stored.access().map_err(|_| UNEXPECTED_REPLY)?;

    let name = call.user.identity.user().ok_or(PERMISSION_DENIED)?;
    let sender = access.users.get(name);
    if !sender.is_some_and(|sender| is_own(name, sender)) {
        return Err(PERMISSION_DENIED);
    }
    Ok((
        call.response_header(&store_header, store_header.revision),
        access,
    ))
}

/// Applies `edit` to the access document, and retries after a concurrent change. If `edit` changes
/// nothing, the store only checks that the sender is an admin.
async fn change_access(
    call: &Call,
    edit: impl Fn(&mut Access) -> Result<(), Status>,
) -> AccessChangeResult {
    // Only admins may read the document. Check that first, so that other users cannot delay admins
    // by queueing for the lock.
    call.client.access().await?;
    // Each attempt logs the whole document, and only one of several concurrent attempts succeeds.
    let change_guard = timeout_at(
        call.effective_deadline,
        call.front_end.access_change_lock.lock(),
    )
    .await
    .map_err(|_| TIMED_OUT)?;

    let header = loop {
        let stored = call.client.access().await?;
        let mut access = stored.access().map_err(|_| UNEXPECTED_REPLY)?;
        edit(&mut access)?;

        // Reject changes without TLS, because anybody could claim to be an admin.
        if !call.connection.security.tls {
            return Err(NEEDS_TLS);
        }

        access.remove_expired_tokens(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        let set = Operation::SetAccess(SetAccess::new(stored.version, &access));
        match write(&call.client, set).await {
            Ok((header, CommandReply::AccessSet(_))) => break header,
            Ok(_) => return Err(UNEXPECTED_REPLY),
            Err(WriteError::Rejected(WriteRejection::Store(Rejection::AccessChanged {
                ..
            }))) => {}
            Err(error) => return Err(error.into()),
        }
    };
    drop(change_guard);

    // The client's next request expects that this node has applied the change. Poll as the node,
    // because the sender may just have lost the permission to ask.
    let node = &call.front_end.clients.node.client;
    let applied = wait_for_status(node, |node_status| node_status.applied >= header.applied);
    let _ = timeout_at(call.effective_deadline, applied).await;

    let header = call.response_header(&header, header.revision);
    Ok(HeaderResponse { header })
}

/// Serves `AuthEnable`: enables authentication.
pub(crate) async fn enable_auth(call: Call, _: EmptyRequest) -> AccessChangeResult {
    let (header, access) = read_access(&call).await?;
    if access.auth_enabled {
        return Ok(HeaderResponse { header });
    }

    // Check that no node accepts plaintext: such a node may have no certificate, and would be cut
    // off.
    let members = raw::overview(&call.client).await.members;
    let started = members.iter().filter(|member| !member.is_unstarted());
    let mut statuses = started.map(|member| member.status.as_ref());
    let any_accepts_plaintext =
        !statuses.all(|status| status.is_ok_and(|status| !status.accepts_plaintext));

    change_access(&call, |access| {
        let root = access.users.get(ROOT).ok_or(NO_ROOT_USER)?;
        if !root.roles.contains(ROOT) {
            return Err(NO_ROOT_ROLE);
        }
        if any_accepts_plaintext && !access.auth_enabled {
            return Err(NODE_WITHOUT_TLS);
        }
        access.auth_enabled = true;
        Ok(())
    })
    .await
}

/// Serves `AuthDisable`: disables authentication.
pub(crate) async fn disable_auth(call: Call, _: EmptyRequest) -> AccessChangeResult {
    let (header, access) = read_access(&call).await?;
    // Succeed at once if authentication is disabled. Scripts send this even to clusters without
    // TLS.
    if !access.auth_enabled {
        return Ok(HeaderResponse { header });
    }

    change_access(&call, |access| {
        access.auth_enabled = false;
        Ok(())
    })
    .await
}

pub(crate) async fn add_user(call: Call, request: AuthUserAddRequest) -> AccessChangeResult {
    let name = request.name;
    if name.is_empty() {
        return Err(USER_NAME_EMPTY);
    }
    check_name(&name).map_err(Status::invalid_argument)?;
    check_not_admin(&name)?;

    let token = if request.options.is_some_and(|options| options.no_password) {
        None
    } else {
        password::new_token(&call, &name, request.password).await?
    };

    change_access(&call, |access| {
        // A password must not inherit a grant, such as the one with which `backup` starts.
        let existing = access.users.get(&name);
        let has_grants = existing.is_some_and(|user| !user.grants.is_empty());
        if access.is_user_name_taken(&name) || (has_grants && token.is_some()) {
            return Err(USER_EXISTS);
        }
        let user = access.users.entry(name.clone()).or_default();
        user.tokens = token.into_iter().collect();
        Ok(())
    })
    .await
}

pub(crate) async fn get_user(
    call: Call,
    NameRequest { name }: NameRequest,
) -> Result<AuthUserGetResponse, Status> {
    let (header, mut access) =
        read_access_if_admin_or_owner(&call, |sender, _| sender == name).await?;
    let mut roles: Vec<String> = find_user_mut(&mut access, &name)?
        .roles
        .iter()
        .cloned()
        .collect();
    if name == ADMIN {
        roles.push(ROOT.to_owned());
    }
    Ok(AuthUserGetResponse { header, roles })
}

pub(crate) async fn list_users(
    call: Call,
    _: EmptyRequest,
) -> Result<AuthUserListResponse, Status> {
    let (header, access) = read_access(&call).await?;
    let users = access.users.into_keys().collect();
    Ok(AuthUserListResponse { header, users })
}

pub(crate) async fn delete_user(
    call: Call,
    NameRequest { name }: NameRequest,
) -> AccessChangeResult {
    change_access(&call, |access| {
        if name == ADMIN || name == ROOT && access.auth_enabled {
            return Err(INVALID_AUTH_MANAGEMENT);
        }
        access.users.remove(&name).ok_or(USER_NOT_FOUND)?;
        // Remember the name as removed, because the user's certificate stays valid.
        access.removed.insert(name.clone());
        Ok(())
    })
    .await
}

pub(crate) async fn change_password(
    call: Call,
    request: AuthUserChangePasswordRequest,
) -> AccessChangeResult {
    let AuthUserChangePasswordRequest { name, password, .. } = request;
    check_not_admin(&name)?;

    let unchanged_hash = password::verify_password(&call, name.clone(), password.clone())
        .await?
        .map(|token| token.hash());
    let token = password::new_token(&call, &name, password).await?;

    change_access(&call, |access| {
        let tokens = &mut find_user_mut(access, &name)?.tokens;
        // Keep the token if the password is unchanged, because a new salt would end the user's
        // logins.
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

pub(crate) async fn grant_role(
    call: Call,
    request: AuthUserGrantRoleRequest,
) -> AccessChangeResult {
    change_access(&call, |access| {
        // Granting `root` to `admin` changes nothing, because `admin` has those permissions anyway.
        if request.user == ADMIN && request.role == ROOT {
            return Ok(());
        }

        let roles = &mut find_user_mut(access, &request.user)?.roles;
        roles.insert(request.role.clone());
        // The role `root` can be granted without being added first.
        if request.role == ROOT {
            return Ok(());
        }
        find_role_mut(access, &request.role).map(drop)
    })
    .await
}

pub(crate) async fn revoke_role(
    call: Call,
    request: AuthUserRevokeRoleRequest,
) -> AccessChangeResult {
    change_access(&call, |access| {
        if access.auth_enabled && request.name == ROOT && request.role == ROOT {
            return Err(INVALID_AUTH_MANAGEMENT);
        }
        if !find_user_mut(access, &request.name)?
            .roles
            .remove(&request.role)
        {
            return Err(ROLE_NOT_GRANTED);
        }
        Ok(())
    })
    .await
}

pub(crate) async fn add_role(call: Call, NameRequest { name }: NameRequest) -> AccessChangeResult {
    if name.is_empty() {
        return Err(ROLE_NAME_EMPTY);
    }
    check_name(&name).map_err(Status::invalid_argument)?;

    change_access(&call, |access| {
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
    let (header, mut access) = read_access_if_admin_or_owner(&call, is_own).await?;

    let mut grants = find_role_mut(&mut access, &request.role)?.grants.clone();
    // The root role may read and write all keys, whatever grants it has.
    if request.role == ROOT {
        grants = vec![KeyGrant {
            permissions: Permissions::ReadWrite,
            keys: KeyRange::Prefix(Bytes::new()),
        }];
    }

    grants.sort_by(|a, b| a.keys.start().cmp(b.keys.start()));
    let perm = grants.iter().map(grant_to_permission).collect();
    Ok(AuthRoleGetResponse { header, perm })
}

pub(crate) async fn list_roles(
    call: Call,
    _: EmptyRequest,
) -> Result<AuthRoleListResponse, Status> {
    let (header, access) = read_access(&call).await?;
    let roles = access.roles.into_keys().collect();
    Ok(AuthRoleListResponse { header, roles })
}

pub(crate) async fn delete_role(call: Call, request: RoleRequest) -> AccessChangeResult {
    change_access(&call, |access| {
        if access.auth_enabled && request.role == ROOT {
            return Err(INVALID_AUTH_MANAGEMENT);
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
) -> AccessChangeResult {
    let permission = request.perm.ok_or(PERMISSION_NOT_GIVEN)?;
    Type::try_from(permission.perm_type).map_err(Status::invalid_argument)?;
    let KeyGrant { permissions, keys } =
        permission_to_grant(permission).ok_or(INVALID_AUTH_MANAGEMENT)?;

    change_access(&call, |access| {
        let grants = &mut find_role_mut(access, &request.name)?.grants;
        let is_replaced = |grant: &KeyGrant| grant.keys.bounds() == keys.bounds();
        let replaced = grants.iter().filter(|grant| is_replaced(grant));
        if replaced.map(|grant| grant.permissions).eq([permissions]) {
            return Ok(());
        }

        grants.retain(|grant| !is_replaced(grant));
        let keys = keys.clone();
        grants.push(KeyGrant { permissions, keys });
        Ok(())
    })
    .await
}

pub(crate) async fn revoke_permission(
    call: Call,
    request: AuthRoleRevokePermissionRequest,
) -> AccessChangeResult {
    let keys = granted_keys(request.key, request.range_end).ok_or(PERMISSION_NOT_GRANTED)?;
    change_access(&call, |access| {
        let grants = &mut find_role_mut(access, &request.role)?.grants;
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

fn find_user_mut<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut User, Status> {
    access.users.get_mut(name).ok_or(USER_NOT_FOUND)
}

fn find_role_mut<'a>(access: &'a mut Access, name: &str) -> Result<&'a mut Role, Status> {
    access.roles.get_mut(name).ok_or(ROLE_NOT_FOUND)
}

/// Converts an etcd permission to the equivalent grant. None if the permission has no keys, or an
/// unknown type.
#[must_use]
pub fn permission_to_grant(permission: Permission) -> Option<KeyGrant> {
    let permissions = match Type::try_from(permission.perm_type).ok()? {
        Type::Read => Permissions::Read,
        Type::Write => Permissions::Write,
        Type::Readwrite => Permissions::ReadWrite,
    };
    let keys = granted_keys(permission.key, permission.range_end)?;
    Some(KeyGrant { permissions, keys })
}

/// Returns the key range of a permission, as a prefix if possible. None if the range is empty.
fn granted_keys(key: Bytes, range_end: Bytes) -> Option<KeyRange> {
    // If `range_end` is a zero byte, both an empty key and a zero byte mean all keys.
    if matches!((&*key, &*range_end), ([] | [0], [0])) {
        return Some(KeyRange::Prefix(Bytes::new()));
    }

    let prefix = KeyRange::Prefix(key.clone());
    let keys = to_key_range(key, range_end).ok()?;
    let is_prefix = Some(keys.bounds()?) == prefix.bounds();
    Some(if is_prefix { prefix } else { keys })
}

fn grant_to_permission(grant: &KeyGrant) -> Permission {
    let perm_type = match grant.permissions {
        Permissions::Read => Type::Read,
        Permissions::Write => Type::Write,
        Permissions::ReadWrite => Type::Readwrite,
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
