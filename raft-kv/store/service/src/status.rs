//! The store's part of the status of a node, and of the header of a response.

use std::time::UNIX_EPOCH;

use raft_kv_api::{AccessMode, Header, KvStatus, NodeStatus, Problem, ProblemKind};
use raft_kv_state::Store;
use raft_kv_state::access::AccessRules;
use raft_node_protocol::access::may_monitor;
use raft_node_replica::NodeView;
use raft_node_runtime::response_header_at;

use crate::expiring_tokens::expiring_tokens;

/// Builds the header of a response that is served from `store`.
pub fn header(view: &NodeView, store: &Store) -> Header {
    response_header_at(view, store.revision())
}

/// Adds the store's counts, size, access mode and alarms to a node's status. `state_max` is the
/// storage quota in bytes; 0 for none.
pub fn add_store_status(node: &mut NodeStatus, store: &Store, state_max: u64, watches: usize) {
    node.set_counts(
        store.key_count() as u64,
        store.lease_count() as u64,
        watches as u64,
    );
    node.state_bytes = store.used_bytes(state_max);
    node.state_max = state_max;

    let rules = store.rules();
    // Report the access mode only if an access document was ever set, which version 0 rules out.
    if rules.version() > 0 {
        node.access = Some(if rules.is_auth_enabled() {
            AccessMode::AuthEnabled
        } else {
            AccessMode::AuthDisabled
        });
    }

    node.alarms = store.alarms().collect();
    let alarm = store
        .alarms()
        .map(|alarm| alarm.kind)
        .max()
        .map(|kind| ProblemKind::AlarmRaised.with_text(kind.to_string()));
    node.problems.extend(node.state_warning());
    node.problems.extend(alarm);
}

/// Removes the hashes, key names and sizes that a user may not see from a node's status. Until the
/// node has caught up, it assumes that authentication is enabled, whatever its own rules say.
pub(crate) fn hide_secrets(
    node: &mut NodeStatus,
    rules: &AccessRules,
    user: &[u8],
    has_caught_up: bool,
) {
    let is_secret = rules.is_auth_enabled() || !has_caught_up;
    if !is_secret || rules.is_admin(user) {
        return;
    }

    // Hide the state hashes, with which a user could check a guess of a secret value.
    node.hashes.clear();
    node.problems.iter_mut().for_each(Problem::hide_keys);
    if !may_monitor(user) {
        node.hide_sizes();
        node.security = None;
        node.problems
            .retain(|problem| problem.kind != ProblemKind::ClientCertificatesExpire);
    }
}

/// Adds the tokens that expire soon to the status for `user`, or for the node itself. That visits
/// all tokens, so ordinary users, who may be many, do not get them.
pub(crate) fn add_expiring_tokens(node: &mut NodeStatus, rules: &AccessRules, user: Option<&[u8]>) {
    if user.is_none_or(|user| may_monitor(user) || rules.is_admin(user)) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        node.problems.extend(expiring_tokens(rules.access(), now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_hides_key_names_while_authentication_may_be_enabled() {
        let rules = AccessRules::default();
        for kind in [
            ProblemKind::EntryNeedsLostValue,
            ProblemKind::ValueLost,
            ProblemKind::OldValueLost,
        ] {
            let mut node = NodeStatus::default();
            node.problems.push(kind.clone().with_text("/secret"));

            hide_secrets(&mut node, &rules, b"web", true);
            assert!(node.problems_text().contains("/secret"));

            hide_secrets(&mut node, &rules, b"web", false);
            assert!(!node.problems_text().contains("/secret"));
            assert_eq!(node.problems[0].kind, kind);
        }
    }
}
