//! Finds the tokens that are due for renewal.

use raft_kv_api::{Access, AccessToken, Problem, ProblemKind};
use raft_node_protocol::list_expiries;

const DAY_SECONDS: u64 = 86_400;
/// A token with a shorter lifetime is for one job, and is meant to expire.
const RENEWED_LIFETIME_SECONDS_MIN: u64 = 7 * DAY_SECONDS;

/// Names the tokens that are due for renewal at the Unix time `now`.
pub(crate) fn expiring_tokens(access: &Access, now: u64) -> Option<Problem> {
    let expiries = access.users.iter().flat_map(|(name, user)| {
        user.tokens
            .iter()
            .filter_map(move |token| Some((expiry_if_due(token, now)?, (name, token))))
    });
    let describe =
        |(user, token): (_, &AccessToken)| format!("token {} of user {user}", token.hash.id());
    list_expiries(expiries, now, describe).map(|text| ProblemKind::TokensExpire.with_text(text))
}

/// Like a certificate, a token is due when a quarter of its lifetime is left, but at most 30 days.
fn expiry_if_due(token: &AccessToken, now: u64) -> Option<u64> {
    let expiry = token.expires_seconds?;
    let lifetime = expiry.saturating_sub(token.created_seconds);
    let deadline = expiry - (lifetime / 4).min(30 * DAY_SECONDS);
    (lifetime >= RENEWED_LIFETIME_SECONDS_MIN && (deadline..expiry).contains(&now))
        .then_some(expiry)
}

#[cfg(test)]
mod tests {
    use raft_kv_api::access::TokenHash;

    use super::*;

    /// The text for a token that lasts `days`, at an age in hours.
    fn text(days: Option<u64>, hours: u64) -> Option<String> {
        let mut access = Access::default();
        let user = access.users.entry("web".into()).or_default();
        user.tokens.push(AccessToken {
            hash: TokenHash::from_hex(&"5a".repeat(32)).unwrap(),
            created_seconds: 0,
            expires_seconds: days.map(|days| days * DAY_SECONDS),
            password_salt: None,
        });
        expiring_tokens(&access, hours * 3600).map(|problem| problem.text)
    }

    #[test]
    fn a_token_is_reported_in_the_last_quarter_of_its_lifetime() {
        assert_eq!(text(Some(80), 59 * 24), None);
        let due = text(Some(80), 60 * 24).unwrap();
        assert!(due.ends_with("of user web expires in 20 days"), "{due}");
        assert_eq!(text(Some(80), 80 * 24), None);
        assert_eq!(text(Some(365), 334 * 24), None);
    }

    #[test]
    fn tokens_for_one_job_or_without_an_expiry_are_not_reported() {
        assert_eq!(text(Some(1), 23), None);
        assert_eq!(text(None, 9999), None);
    }
}
