//! User names and client authentication. Authorization is up to the service.

mod caller;
mod token;

pub use caller::{Caller, HELLO_BYTES_MAX, decode_hello, encode_common_name_hello, encode_hello};
pub use token::{Token, TokenHash};

/// The built-in user with full access. It always exists, and cannot be removed or restricted.
pub const ADMIN: &str = "admin";

/// The user for monitoring. While authentication is enabled, it may see the web UI of a node, which
/// shows how much data is stored. Any other permission must be granted to it.
pub const MONITOR: &str = "monitor";

/// The user for backups. While authentication is enabled, it may save a backup if it has the grant
/// `r:(backup)`, or may read all keys. Other readers may not, because a backup also contains the
/// hashes of all passwords and tokens.
pub const BACKUP: &str = "backup";

/// Whether a user may see the size of the data while authentication is enabled. Other users could
/// infer the length of each new value from that size.
#[must_use]
pub fn may_monitor(user: &[u8]) -> bool {
    [ADMIN, MONITOR, NODE]
        .iter()
        .any(|name| name.as_bytes() == user)
}

/// The pseudo-user of a node that acts for no user, such as for its web UI. No real user can have
/// this name. It counts as a known user without permissions, so that a request without a user
/// cannot borrow the node's permissions.
pub const NODE: &str = "(node)";

/// The maximum length of a user name or a role name, in bytes.
pub const NAME_BYTES_MAX: usize = 63;

/// Checks the name of a user or a role: 1 to 63 ASCII letters, digits and signs of `-_.@:/+=`, with
/// no `-` at the start. Such a name needs no quotes in a shell, a log or an HTTP header. Only
/// [some names](raft_net_tcp::advanced::is_user_name) fit into a certificate.
///
/// # Errors
/// Returns a message that explains the rules for names.
pub fn check_name(name: &str) -> Result<(), String> {
    const SIGNS: &str = "-_.@:/+=";
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || SIGNS.contains(c);
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(is_allowed)
        && !name.starts_with('-')
    {
        return Ok(());
    }

    let name = crate::shorten_quotation(name, NAME_BYTES_MAX + 1);
    Err(format!(
        "{name:?} is not a name; use 1 to 63 of a to z, A to Z, 0 to 9 and {SIGNS}, with no - at the start"
    ))
}

/// Whether a user who holds `held` units of a shared resource may take more, while `free` units are
/// left. One user gets at most half, and so cannot starve the others.
#[must_use]
pub fn is_within_fair_share(user: &[u8], held: usize, free: usize) -> bool {
    !has_limited_share(user) || held < free
}

/// Whether a user is limited to a fair share of common resources. `admin` is not, and neither are
/// clients without TLS, which have no user.
#[must_use]
pub fn has_limited_share(user: &[u8]) -> bool {
    !user.is_empty() && user != ADMIN.as_bytes()
}

/// The `tracing` target of audit records. Key changes have the level DEBUG, and all other records
/// INFO.
pub const AUDIT_TARGET: &str = "raft_kv::audit";
