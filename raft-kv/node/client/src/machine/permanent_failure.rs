//! Detects permanent failures, such as rejected credentials or a replaced cluster, and then ends
//! all pending requests and streams.

use std::time::Duration;

use raft_node_protocol::{Protocol, RequestError};

use super::cluster_choice::Choice;
use super::{Extension, Machine, RequestKey, Time};
use crate::failure::{Cause, EndpointState};

/// The client's cluster counts as replaced if only nodes of another cluster respond for this time.
/// During a shorter outage, another cluster may just use one of its former addresses.
const CLUSTER_REPLACED_AFTER: Duration = Duration::from_secs(5);

/// A token counts as invalid if the nodes reject it for this time. Before that, it may only be so
/// new that the followers do not know it.
const TOKEN_INVALID_AFTER: Duration = Duration::from_secs(1);

/// Like [`TOKEN_INVALID_AFTER`], for a token that was accepted before. A node that is cut off may
/// reject it by mistake, so the client keeps its streams for long enough to reach another node.
const TOKEN_REVOKED_AFTER: Duration = Duration::from_secs(10);

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// The permanent failure that makes waiting for the cluster pointless. None if waiting may
    /// help.
    pub fn permanent_failure(&self) -> Option<Cause<P::Error>> {
        self.permanent_failure_at(self.now)
    }

    fn permanent_failure_at(&self, now: Time) -> Option<Cause<P::Error>> {
        if let Choice::Failed(cause) = &self.choice {
            Some(cause.clone())
        } else if self.is_refused_by_all_nodes() {
            Some(Cause::Refusing)
        } else if self.is_cluster_replaced(now) {
            Some(Cause::OtherCluster)
        } else {
            None
        }
    }

    /// Whether no node accepts this client. Only true until the first connection: the settings were
    /// right then, and a running application should wait until the cluster accepts them again.
    fn is_refused_by_all_nodes(&self) -> bool {
        use EndpointState::{TlsMismatch, Unidentified, Unreachable};
        let states = || self.endpoints.iter().map(|endpoint| &endpoint.state);
        !self.was_connected
            // Require at least one TLS mismatch. Otherwise, the nodes may just not be running yet.
            && states().any(|state| matches!(state, TlsMismatch(_)))
            && states().all(|state| {
                matches!(state, TlsMismatch(_) | Unidentified(_) | Unreachable(_))
            })
    }

    /// Whether the client has no connection, and a node has rejected its credentials since the last
    /// connection.
    pub(crate) fn are_credentials_rejected(&self) -> bool {
        self.credentials_rejected_since.is_some() && !self.endpoints.is_any_connected()
    }

    /// Tracks how long the nodes have rejected the credentials. Once that is long enough, returns
    /// the cause with which pending requests and streams end.
    fn track_credential_rejection(
        &mut self,
        now: Time,
        state: &EndpointState<P::Error>,
    ) -> Option<Cause<P::Error>> {
        if !matches!(state, EndpointState::Unidentified(_)) || self.endpoints.is_any_connected() {
            return None;
        }

        let since = *self.credentials_rejected_since.get_or_insert(now);
        let limit = if self.was_connected {
            TOKEN_REVOKED_AFTER
        } else {
            TOKEN_INVALID_AFTER
        };
        let is_invalid = now >= since + limit;
        is_invalid.then_some(Cause::Rejected(RequestError::Unauthenticated))
    }

    /// Whether another cluster runs at the endpoints now, such as one that was restored from a
    /// backup. It has none of this client's sessions and revisions.
    fn is_cluster_replaced(&self, now: Time) -> bool {
        let since = self.only_other_clusters_since;
        let mut endpoints = self.endpoints.iter();
        since.is_some_and(|since| now >= since + CLUSTER_REPLACED_AFTER)
            && !self.endpoints.is_any_connected()
            && endpoints.any(|endpoint| endpoint.state == EndpointState::OtherCluster)
    }

    /// Whether a node belongs to another cluster than the first one that responded, whose id this
    /// call records. `cluster` is zeros if the node belongs to none yet.
    pub(super) fn is_other_cluster(&mut self, cluster: [u8; 16]) -> bool {
        const NO_CLUSTER: [u8; 16] = [0; 16];
        if cluster == NO_CLUSTER {
            return false;
        }

        if self.cluster_id == NO_CLUSTER {
            self.cluster_id = cluster;
        }
        let is_foreign = self.cluster_id != cluster;
        // A node of the client's own cluster proves that the cluster was not replaced.
        if !is_foreign {
            self.only_other_clusters_since = None;
        }
        is_foreign
    }

    /// Handles a failed or closed connection: ends all pending requests and streams if the failure
    /// is permanent. A request for one endpoint is exempt, and ends with the state of that
    /// endpoint.
    pub(super) fn fail_pending_if_permanent(&mut self, now: Time, state: &EndpointState<P::Error>) {
        // The cluster may have been replaced only if none of its nodes is connected.
        if *state == EndpointState::OtherCluster && !self.endpoints.is_any_connected() {
            self.only_other_clusters_since.get_or_insert(now);
        }

        let rejection = self.track_credential_rejection(now, state);
        let Some(cause) = self.permanent_failure_at(now).or(rejection) else {
            return;
        };

        let waiting: Vec<RequestKey> = self
            .requests
            .iter()
            .filter(|(_, open)| open.submission.address().is_none())
            .map(|(key, _)| *key)
            .collect();
        for key in waiting {
            self.fail(key, cause.clone());
        }
        self.end_streams(&cause);
    }
}
