//! Compares the states of all members.

use std::fmt;
use std::time::Duration;

use raft_node_protocol::{
    Admin, AdminReply, AppError, Never, NodeStatus, Problem, ProblemKind, Protocol,
};
use tokio::time::{Instant, sleep};

use super::machine::Extension;
use super::{Client, Overview};

/// How long the members may take to answer one request: five round trips of 300 ms.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long the members may take at first to hash their states. A follower that received a snapshot
/// instead of the entry has no hash, so another entry is needed then. The time doubles with each.
const HASH_TIME: Duration = Duration::from_secs(3);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// The hashes of the members' states after the same log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The index of the entry.
    pub at: u64,
    /// The hash of each member that has answered, by id.
    pub hashes: Vec<(u64, u64)>,
    /// The number of nodes that have not answered, or are not members.
    pub not_compared: usize,
}

/// Why the states were not compared.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ComparisonError<E: AppError = Never> {
    /// No member has answered.
    #[error("{}", .0.no_answer())]
    NoAnswer(Overview<E>),
    /// Only one of several members has answered.
    #[error("only node {0} answered: a comparison needs at least two")]
    OnlyOne(u64),
    /// A member is behind, runs another version of the program, or needs more time to hash a large
    /// state.
    #[error("the members' data could not be compared at the same log entry")]
    NoCommonEntry,
}

/// An error that leaves `main` is printed with `{:?}`, and people need its message.
impl<E: AppError> fmt::Debug for ComparisonError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Comparison {
    /// Whether all hashes are the same.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        let mut hashes = self.hashes.iter().map(|(_, hash)| hash);
        let first = hashes.next();
        hashes.all(|hash| Some(hash) == first)
    }
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Compares the states of all members that answer. They hash their states after the same log
    /// entry, which the leader writes for this purpose. Without a leader, the newest earlier hashes
    /// are compared.
    ///
    /// # Errors
    /// See [`ComparisonError`].
    pub async fn compare_states(&self) -> Result<Comparison, ComparisonError<P::Error>> {
        let deadline = self.deadline();
        let within = |limit| self.until(deadline.min(Instant::now() + limit));

        let mut first_asked_at = None;
        let mut hash_time = HASH_TIME;

        loop {
            let hashing = within(RESPONSE_TIMEOUT).admin(Admin::HashState).await;
            let at = match hashing {
                Ok(AdminReply::Hashing { at }) => *first_asked_at.get_or_insert(at),
                // Without a leader, older hashes must do.
                _ => 0,
            };

            let hashed_by = Instant::now() + hash_time;
            hash_time *= 2;
            // The members apply the entry at different times, so ask until all of them have its
            // hash.
            while Instant::now() < hashed_by {
                let overview = within(RESPONSE_TIMEOUT).overview().await;
                let compared = compare(&overview)?;
                // If the leader has asked for new hashes, older ones do not count.
                if let Some(compared) = compared.filter(|compared| compared.at >= at) {
                    return Ok(compared);
                }

                // The next attempt would come too late.
                if Instant::now() + PAUSE >= deadline {
                    return Err(ComparisonError::NoCommonEntry);
                }
                sleep(PAUSE).await;
            }
        }
    }
}

impl<E: AppError> Overview<E> {
    /// Names the members whose data differ from those of the best informed one. Only an admin gets
    /// the hashes for this while access is closed.
    pub fn different_data(&self) -> impl Iterator<Item = Problem> {
        let best = self.best_informed();
        let others = statuses_to_compare(self).into_iter();
        others.filter_map(move |other| {
            let (at, hashes) = newest_common(&[best?, other])?;
            let [(best, expected), (id, hash)] = hashes.as_slice() else {
                return None;
            };
            (hash != expected).then(|| {
                ProblemKind::DifferentData.with_text(format!(
                    "node {id} and node {best} have different data after entry {at}"
                ))
            })
        })
    }
}

/// Compares the members' states after the newest entry for which all of them have a hash. None if
/// there is no such entry yet.
fn compare<E: AppError>(overview: &Overview<E>) -> Result<Option<Comparison>, ComparisonError<E>> {
    let statuses = statuses_to_compare(overview);
    match statuses.as_slice() {
        [] => return Err(ComparisonError::NoAnswer(overview.clone())),
        // A cluster of one node has nothing to compare, but that is no error.
        [only] if super::status::started_members(only).count() > 1 => {
            return Err(ComparisonError::OnlyOne(only.id));
        }
        _ => {}
    }

    Ok(newest_common(&statuses).map(|(at, hashes)| Comparison {
        at,
        not_compared: overview.members.len() - hashes.len(),
        hashes,
    }))
}

/// The answers of all members. Without a leader, the membership is unknown. Then a node that has
/// applied no entry is not compared, because it may be waiting to join.
fn statuses_to_compare<E: AppError>(overview: &Overview<E>) -> Vec<&NodeStatus> {
    let answered = overview.members.iter().filter_map(|member| {
        let status = member.status.as_ref().ok()?;
        let is_member = overview.is_member(member).unwrap_or(status.applied > 0);
        is_member.then_some(status)
    });
    answered.collect()
}

/// The last entry for which all nodes have a hash, and the hash of each node.
fn newest_common(statuses: &[&NodeStatus]) -> Option<(u64, Vec<(u64, u64)>)> {
    let hash_at = |status: &NodeStatus, index: u64| {
        let found = status.hashes.iter().find(|(at, _)| *at == index);
        found.map(|(_, hash)| *hash)
    };

    // The newest first, because older hashes say less about the present.
    let mut indexes = statuses
        .first()?
        .hashes
        .iter()
        .rev()
        .map(|(index, _)| *index);
    let index = indexes.find(|index| {
        let mut hashes = statuses.iter().map(|status| hash_at(status, *index));
        hashes.all(|hash| hash.is_some())
    })?;

    let hashes = statuses
        .iter()
        .filter_map(|status| Some((status.id, hash_at(status, index)?)));
    Some((index, hashes.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;
    use raft_node_protocol::{Advisor, MemberStatus, NodeRole};

    type Overview = super::Overview;

    /// Known fault F-O12.
    #[test]
    fn hashes_are_compared_at_the_last_common_entry() {
        let node = |id, hashes: &[(u64, u64)]| NodeStatus {
            id,
            hashes: hashes.to_vec(),
            ..NodeStatus::default()
        };
        let one = node(1, &[(256, 7), (512, 8), (600, 9)]);
        let two = node(2, &[(512, 8), (590, 1)]);
        let three = node(3, &[(256, 7), (512, 5), (600, 9)]);
        let hashes = vec![(1, 8), (2, 8), (3, 5)];
        assert_eq!(newest_common(&[&one, &two, &three]), Some((512, hashes)));
        let equal = vec![(1, 9), (3, 9)];
        assert_eq!(newest_common(&[&one, &three]), Some((600, equal)));
        assert_eq!(newest_common(&[&one, &node(4, &[(100, 1)])]), None);
        assert_eq!(newest_common(&[]), None);
    }

    #[test]
    fn members_with_different_data_are_named() {
        let node = |id, role, hashes: &[(u64, u64)]| Member {
            address: format!("n{id}:1"),
            id: Some(id),
            seen: None,
            status: Ok(NodeStatus {
                id,
                applied: 600,
                role,
                hashes: hashes.to_vec(),
                members: (1..=3)
                    .map(|id| MemberStatus {
                        id,
                        silent_ms: Some(0),
                        ..MemberStatus::default()
                    })
                    .collect(),
                ..NodeStatus::default()
            }),
        };
        let differing = |last: &[(u64, u64)]| {
            let overview = Overview {
                members: vec![
                    node(1, NodeRole::Leader, &[(512, 8), (600, 9)]),
                    node(2, NodeRole::Follower, &[(512, 8), (590, 1)]),
                    node(3, NodeRole::Follower, last),
                ],
            };
            assert_eq!(
                overview
                    .different_data()
                    .map(|it| it.text)
                    .collect::<Vec<_>>(),
                overview.notes(Advisor::default())
            );
            overview.notes(Advisor::default())
        };
        assert_eq!(differing(&[(512, 8), (600, 9)]), Vec::<String>::new());
        assert_eq!(
            differing(&[(512, 5)]),
            ["node 3 and node 1 have different data after entry 512"]
        );
    }

    #[test]
    fn one_different_hash_is_a_difference() {
        let compared = |hashes: &[(u64, u64)]| Comparison {
            at: 512,
            hashes: hashes.to_vec(),
            not_compared: 0,
        };
        assert!(compared(&[(1, 8), (2, 8), (3, 8)]).is_equal());
        assert!(!compared(&[(1, 8), (2, 8), (3, 5)]).is_equal());
        assert!(compared(&[(1, 8)]).is_equal());
    }
}
