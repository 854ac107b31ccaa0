//! Builds the error message that names the failed condition of a conditional write.

use bytes::Bytes;
use raft_kv_client::WriteError;
use raft_kv_client::api::{Condition, KeyValue, Token};

use super::Failure;
use crate::output::{DisplayKey, kv_json};

/// The conditions of a write, to report which one does not hold.
#[derive(Debug, Default)]
pub(crate) struct WriteConditions {
    pub(crate) must_be_absent: bool,
    pub(crate) revision: Option<u64>,
    pub(crate) value: Option<Bytes>,
    /// The key that holds a lock, and the fencing token.
    pub(crate) lock: Option<(Bytes, Token)>,
    /// Whether the user has asked for the key's value, so that the error in JSON may have it.
    pub(crate) reports_value: bool,
}

impl WriteConditions {
    /// Returns the condition that the lock is still held, if the write is fenced by a lock.
    pub(crate) fn lock(&self) -> Option<Condition> {
        let (key, token) = self.lock.clone()?;
        Some(Condition::create_revision(key, token))
    }

    /// Converts the error of a write of `key` to a failure that names the failed condition.
    pub(crate) fn failure(&self, key: &[u8], error: WriteError) -> Failure {
        let WriteError::ConditionFailed { current, .. } = &error else {
            return error.into();
        };
        let current = current.clone();

        let mut failure = Failure::from(error);
        if let Some(reason) = self.describe_failed_condition(key, current.as_ref()) {
            failure.message = format!("the condition does not hold: {reason}");
        }
        // If the keys differ, `current` is the lock's key, whose value nobody has asked for.
        if let Some(current) = current
            && current.key == key
            && self.reports_value
        {
            failure.extra_json_field = Some(("current", kv_json(&current)));
        }
        failure
    }

    /// Describes the condition that does not hold. `current` is the key-value that the failed
    /// condition is about.
    fn describe_failed_condition(&self, key: &[u8], current: Option<&KeyValue>) -> Option<String> {
        // `current` may be the lock's key, if that key was deleted and created again. Then the lock
        // is lost.
        let current = current.filter(|current| current.key == key);
        let key = DisplayKey(key);
        let Some(current) = current else {
            // Report a missing key only if a condition needs the key. Revision 0 expects it to be
            // missing.
            let needs_key =
                self.revision.is_some_and(|revision| revision != 0) || self.value.is_some();
            let no_key = needs_key.then(|| format!("there is no key {key}"));
            let no_lock = self.lock.as_ref().map(|(key, token)| {
                let key = DisplayKey(key);
                format!("key {key} does not hold a lock with token {token}")
            });
            return match (no_key, no_lock) {
                (Some(no_key), Some(no_lock)) => Some(format!("{no_key}, or {no_lock}")),
                (no_key, no_lock) => no_key.or(no_lock),
            };
        };

        let current_revision = current.mod_revision;
        if self.must_be_absent || self.revision == Some(0) {
            return Some(format!(
                "key {key} already exists (revision {current_revision})"
            ));
        }
        if let Some(revision) = self.revision
            && revision != current_revision
        {
            return Some(format!(
                "key {key} is at revision {current_revision}, not {revision}"
            ));
        }
        if self
            .value
            .as_ref()
            .is_some_and(|value| *value != current.value)
        {
            return Some(format!(
                "key {key} has another value (revision {current_revision})"
            ));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_names_the_failed_condition() {
        let current = KeyValue {
            key: Bytes::from_static(b"a"),
            value: Bytes::from_static(b"v"),
            create_revision: 2,
            mod_revision: 6,
            version: 3,
            lease: 0,
        };
        let cases = [
            (true, None, None, "key \"a\" already exists (revision 6)"),
            (
                false,
                Some(0),
                None,
                "key \"a\" already exists (revision 6)",
            ),
            (false, Some(4), None, "key \"a\" is at revision 6, not 4"),
            (
                false,
                Some(4),
                Some("x"),
                "key \"a\" is at revision 6, not 4",
            ),
            (
                false,
                Some(6),
                Some("x"),
                "key \"a\" has another value (revision 6)",
            ),
            (
                false,
                None,
                Some("x"),
                "key \"a\" has another value (revision 6)",
            ),
        ];

        for (must_be_absent, revision, value, reason) in cases {
            let conditions = WriteConditions {
                must_be_absent,
                revision,
                value: value.map(Bytes::from),
                ..WriteConditions::default()
            };
            assert_eq!(
                conditions
                    .describe_failed_condition(b"a", Some(&current))
                    .as_deref(),
                Some(reason)
            );
        }

        let conditions = WriteConditions {
            revision: Some(6),
            ..WriteConditions::default()
        };
        assert_eq!(
            conditions.describe_failed_condition(b"a", None).as_deref(),
            Some("there is no key \"a\"")
        );

        let lock = Some((Bytes::from_static(b"l/1f"), 7));
        let conditions = WriteConditions { lock, ..conditions };
        assert_eq!(
            conditions.describe_failed_condition(b"a", None).as_deref(),
            Some("there is no key \"a\", or key \"l/1f\" does not hold a lock with token 7")
        );

        let conditions = WriteConditions {
            revision: None,
            ..conditions
        };
        assert_eq!(
            conditions.describe_failed_condition(b"a", None).as_deref(),
            Some("key \"l/1f\" does not hold a lock with token 7")
        );
    }
}
