//! Parses and formats grants, and converts the access document to and from JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;

use clap::builder::{OsStringValueParser, TypedValueParser};
use raft_kv_api::access::NAMES_MAX;
use raft_kv_client::api::{Access, KeyGrant, Permissions, Role, User};
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::json_errors;

const GRANT_SYNTAX: &str = r"expected one grant: r:, w: or rw: and a key, such as 'rw:/app/*'; a * can only end a prefix; write a literal * as \x2a, and a space at either end as \x20";

/// The clap parser for a grant, such as `rw:/app/*`.
pub(crate) fn grant_parser() -> impl TypedValueParser<Value = KeyGrant> {
    OsStringValueParser::new()
        .try_map(|text: OsString| KeyGrant::parse(text.as_encoded_bytes()).ok_or(GRANT_SYNTAX))
}

/// Combines the flags `read` and `write` into the permissions of a grant. None if both are false.
pub(super) fn permissions_from_flags(read: bool, write: bool) -> Option<Permissions> {
    match (read, write) {
        (true, true) => Some(Permissions::ReadWrite),
        (true, false) => Some(Permissions::Read),
        (false, true) => Some(Permissions::Write),
        (false, false) => None,
    }
}

/// Formats grants in one cell of a table.
pub(crate) fn format_grants(grants: &[KeyGrant]) -> String {
    let texts: Vec<String> = grants.iter().map(KeyGrant::to_string).collect();
    texts.join("  ")
}

/// Formats the storage quota of a user or a role.
pub(crate) fn format_quota(percent: Option<u8>) -> String {
    percent.map_or_else(|| "–".to_owned(), |percent| format!("{percent} %"))
}

/// The access document in JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct JsonAccess {
    /// Whether authentication is enabled. None leaves the setting unchanged.
    closed: Option<bool>,
    #[serde(deserialize_with = "deserialize_unique_names")]
    users: BTreeMap<String, JsonUser>,
    #[serde(deserialize_with = "deserialize_unique_names")]
    roles: BTreeMap<String, JsonRole>,
    removed: BTreeSet<String>,
    /// The version of the document. `access show` prints this field and the two that follow.
    #[serde(skip_serializing)]
    version: Option<u64>,
    #[serde(skip_serializing)]
    would_refuse: IgnoredAny,
    #[serde(skip_serializing)]
    counted_ms: IgnoredAny,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct JsonUser {
    grants: Vec<String>,
    roles: BTreeSet<String>,
    /// A file cannot change tokens, so that an old one revives none. It may only list the present ones.
    #[serde(skip_serializing)]
    tokens: Option<Vec<JsonToken>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_percent: Option<u8>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct JsonRole {
    grants: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_percent: Option<u8>,
}

#[derive(Deserialize)]
struct JsonToken {
    sha256: String,
}

/// Deserializes a map of users or roles, and rejects duplicate names. A plain map would silently
/// drop the first duplicate.
fn deserialize_unique_names<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    json: D,
) -> Result<BTreeMap<String, T>, D::Error> {
    json.deserialize_map(UniqueNamesVisitor(BTreeMap::new()))
}

struct UniqueNamesVisitor<T>(BTreeMap<String, T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for UniqueNamesVisitor<T> {
    type Value = BTreeMap<String, T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(mut self, mut map: M) -> Result<Self::Value, M::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if self.0.contains_key(&name) {
                return Err(de::Error::custom(format!("duplicate name {name:?}")));
            }
            if self.0.len() == NAMES_MAX {
                let message = format!("at most {NAMES_MAX} users and roles are allowed");
                return Err(de::Error::custom(message));
            }
            self.0.insert(name, map.next_value()?);
        }
        Ok(self.0)
    }
}

/// Parses the grants of a user or a role.
fn parse_grants(texts: &[String]) -> Result<Vec<KeyGrant>, String> {
    let parse = |text: &String| {
        let grant = KeyGrant::parse(text.as_bytes());
        grant.ok_or_else(|| format!("{text:?} is not a grant; {GRANT_SYNTAX}"))
    };
    texts.iter().map(parse).collect()
}

/// Converts the access document to JSON.
pub(crate) fn to_json(access: &Access) -> Value {
    let grants = |grants: &Vec<KeyGrant>| grants.iter().map(KeyGrant::to_string).collect();
    let user = |(name, user): (&String, &User)| {
        let user = JsonUser {
            grants: grants(&user.grants),
            roles: user.roles.clone(),
            tokens: None,
            data_percent: user.data_percent,
        };
        (name.clone(), user)
    };
    let role = |(name, role): (&String, &Role)| {
        let role = JsonRole {
            grants: grants(&role.grants),
            data_percent: role.data_percent,
        };
        (name.clone(), role)
    };

    let document = JsonAccess {
        closed: Some(access.auth_enabled),
        users: access.users.iter().map(user).collect(),
        roles: access.roles.iter().map(role).collect(),
        removed: access.removed.clone(),
        ..JsonAccess::default()
    };
    serde_json::to_value(document).expect("all keys of the maps are strings")
}

/// Parses an access document that is to replace `current`. Also returns the version that the JSON
/// names, if any.
pub(crate) fn from_json(text: &[u8], current: &Access) -> Result<(Access, Option<u64>), String> {
    let document: JsonAccess =
        serde_json::from_slice(text).map_err(|error| json_errors::describe(&error))?;

    let user = |(name, user): (String, JsonUser)| {
        let present = current.users.get(&name);
        let tokens = present.map_or_else(Vec::new, |user| user.tokens.clone());
        if let Some(listed) = &user.tokens {
            let listed: BTreeSet<_> = listed.iter().map(|token| token.sha256.clone()).collect();
            if listed != tokens.iter().map(|token| token.hash.to_hex()).collect() {
                return Err(format!(
                    "user {name} has other tokens than the file lists; remove each field `tokens`, and create or revoke tokens with `raft-cli user token`"
                ));
            }
        }

        let user = User {
            grants: parse_grants(&user.grants)?,
            roles: user.roles,
            tokens,
            data_percent: user.data_percent,
        };
        Ok((name, user))
    };

    let role = |(name, role): (String, JsonRole)| {
        let role = Role {
            grants: parse_grants(&role.grants)?,
            data_percent: role.data_percent,
        };
        Ok((name, role))
    };

    let users: Result<_, String> = document.users.into_iter().map(user).collect();
    let roles: Result<_, String> = document.roles.into_iter().map(role).collect();
    let mut users: BTreeMap<String, User> = users?;

    // A file need not list the users with which a cluster starts, unless they were changed.
    for (name, user) in Access::for_new_cluster().users {
        if current.users.get(&name) == Some(&user) && !document.removed.contains(&name) {
            users.entry(name).or_insert(user);
        }
    }

    // Reject a removed user, so that an old file cannot restore tokens that may be stolen.
    let was_removed =
        |name: &&String| current.removed.contains(*name) && !current.users.contains_key(*name);
    if let Some(name) = users.keys().find(was_removed) {
        return Err(format!(
            "user {name} was removed; move the name from `users` to `removed`"
        ));
    }

    let access = Access {
        auth_enabled: document.closed.unwrap_or(current.auth_enabled),
        users,
        roles: roles?,
        // Keep the names of removed users, because the store rejects a document that drops one.
        removed: document.removed,
    };
    Ok((access, document.version))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_kv_client::access::TokenHash;
    use raft_kv_client::api::{AccessToken, KeyRange};
    use serde_json::json;

    use super::*;

    #[test]
    fn grant_is_parsed_as_permissions_and_a_key_or_prefix() {
        let parse = |text: &str| KeyGrant::parse(text.as_bytes());
        let prefix = KeyRange::Prefix("/app/".into());
        assert_eq!(parse("rw:/app/*").unwrap().keys, prefix);
        assert_eq!(parse("w:a:b").unwrap().keys, KeyRange::Key("a:b".into()));
        assert_eq!(parse("r:*").unwrap().keys, KeyRange::Prefix(Bytes::new()));
        for bad in ["", "r", "r:", "x:a", "wr:a", "/app/*", "R:a"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn access_json_that_lists_a_removed_user_is_rejected() {
        let current = Access {
            removed: ["web".to_owned()].into(),
            ..Access::default()
        };
        let parsed = from_json(br#"{"users": {"web": {}}, "removed": ["web"]}"#, &current);
        assert!(parsed.unwrap_err().starts_with("user web was removed"));
    }

    #[test]
    fn access_json_may_omit_or_remove_the_users_of_a_new_cluster() {
        let current = Access::for_new_cluster();
        let names = |text: &str| {
            let (access, _) = from_json(text.as_bytes(), &current).unwrap();
            access.users.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(
            names(r#"{"users": {"web": {}}}"#),
            ["backup", "monitor", "web"]
        );
        assert_eq!(names(r#"{"removed": ["backup"]}"#), ["monitor"]);
    }

    #[test]
    fn access_document_round_trips_through_json() {
        let keys = [
            KeyRange::Key("a".into()),
            KeyRange::Key("ends with *".into()),
            KeyRange::Key(Bytes::from_static(b"\xff")),
            KeyRange::Prefix("p".into()),
            KeyRange::Prefix(Bytes::from_static(b"\xff")),
            KeyRange::Range("a".into(), Some("b".into())),
            KeyRange::Range("a".into(), None),
        ];
        let permissions = Permissions::ReadWrite;
        let grants: Vec<KeyGrant> = keys.map(|keys| KeyGrant { permissions, keys }).into();
        let hash = TokenHash::from_hex(&"5a".repeat(32)).unwrap();
        let web = User {
            grants: grants.clone(),
            roles: ["all".to_owned()].into(),
            tokens: vec![AccessToken {
                hash,
                created_seconds: 7,
                expires_seconds: None,
                password_salt: Some(u128::MAX - 1),
            }],
            data_percent: Some(20),
        };
        let all = Role {
            grants,
            data_percent: None,
        };
        let access = Access {
            auth_enabled: true,
            users: [("web".to_owned(), web)].into(),
            roles: [("all".to_owned(), all)].into(),
            removed: ["old".to_owned()].into(),
        };
        let json = to_json(&access);
        assert_eq!(json["users"]["web"]["grants"][0], "rw:a");
        assert_eq!(json["users"]["web"]["grants"][1], r"rw:ends with \x2a");
        let read = |text: &str| from_json(text.as_bytes(), &access);
        assert_eq!(read(&json.to_string()), Ok((access.clone(), None)));
        assert!(!json.to_string().contains("5a5a"), "{json}");

        let listed =
            json!({"users": {"web": {"tokens": [{"sha256": hash.to_hex(), "created": 7}]}}});
        read(&listed.to_string()).unwrap();
        let revived = from_json(listed.to_string().as_bytes(), &Access::default());
        assert!(revived.unwrap_err().contains("remove each field `tokens`"));

        // A file that omits `closed` leaves it unchanged, because it controls access.
        let short = r#"{"version": 3, "users": {"web": {"grants": ["r:a"]}}}"#;
        let (short, version) = read(short).unwrap();
        assert_eq!((short.auth_enabled, version), (true, Some(3)));
        assert_eq!(short.users["web"].tokens, access.users["web"].tokens);
        assert_eq!(short.users["web"].grants.len(), 1);
        for bad in [
            r#"{"user": {}}"#,
            r#"{"roles": {"a": ["r:b"]}}"#,
            r#"{"roles": {"a": {"grants": ["x:b"]}}}"#,
            r#"{"users": {"a": {"tokens": [{"sha256": "5a", "created": 1, "expires": null}]}}}"#,
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
