//! What a status says about security that decays: settings that should be equal on all nodes, and
//! credentials that expire.

use serde::{Deserialize, Serialize};

use crate::expires_in;

/// The number of credentials that a status names.
const LISTED_EXPIRIES_MAX: usize = 5;

/// The settings that protect a cluster only if all of its nodes have them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(default)]
pub struct SecuritySettings {
    /// Whether the node writes an audit log.
    pub audit_log: bool,
    /// Whether the audit log also has the changed keys.
    pub audit_keys: bool,
    /// Whether a certificate's common name identifies a user.
    pub common_name_users: bool,
    /// Whether the node has certificates, and also accepts connections without TLS.
    pub tls_migrate: bool,
    /// A checksum of the CAs that the node trusts; 0 without TLS.
    pub trusted_cas: u32,
}

/// The value of one of the [`SecuritySettings`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SettingValue {
    /// A setting that is on or off.
    Switch(bool),
    /// A checksum of a setting's content.
    Checksum(u32),
}

impl SecuritySettings {
    /// The name and the value of each setting.
    #[must_use]
    pub fn values(self) -> [(&'static str, SettingValue); 5] {
        use SettingValue::{Checksum, Switch};

        [
            ("audit_log", Switch(self.audit_log)),
            ("audit_keys", Switch(self.audit_keys)),
            ("common_name_users", Switch(self.common_name_users)),
            ("tls_migrate", Switch(self.tls_migrate)),
            ("ca.crt", Checksum(self.trusted_cas)),
        ]
    }
}

/// Names the credentials that expire first, and counts the others. Each comes with its expiry,
/// which is a Unix time in seconds, like `now`. `None` if there are none.
pub fn list_expiries<T>(
    expiries: impl Iterator<Item = (u64, T)>,
    now: u64,
    describe: impl Fn(T) -> String,
) -> Option<String> {
    let mut expiries: Vec<(u64, T)> = expiries.collect();
    let unlisted = expiries.len().saturating_sub(LISTED_EXPIRIES_MAX);
    if unlisted > 0 {
        expiries.select_nth_unstable_by_key(LISTED_EXPIRIES_MAX, |(expiry, _)| *expiry);
        expiries.truncate(LISTED_EXPIRIES_MAX);
    }
    expiries.sort_by_key(|(expiry, _)| *expiry);

    let mut parts = Vec::new();
    for (expiry, credential) in expiries {
        let days = expiry.saturating_sub(now).div_ceil(86_400);
        parts.push(format!("{} {}", describe(credential), expires_in(days)));
    }
    match unlisted {
        0 => {}
        1 => parts.push("and 1 more expires soon".to_owned()),
        _ => parts.push(format!("and {unlisted} more expire soon")),
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}
