//! The effect of transactions and of ended leases on the model.

use std::sync::Arc;

use raft_kv_api::{
    CommandReply, Delete, LeaseId, LeaseReply, LeaseRequest, Rejection, RevokeReply, Step,
    StepReply, Transaction, TransactionReply,
};

use super::state::StoreState;

impl StoreState {
    /// Executes a transaction. All conditions are checked before the first step, including those of
    /// nested transactions. All changes have the same revision. If a step is rejected, nothing
    /// changes.
    pub(crate) fn transact(&mut self, transaction: &Transaction) -> CommandReply {
        let before = self.clone();
        match self.branch(transaction, &before) {
            Err(rejection) => {
                *self = before;
                CommandReply::Rejected(rejection)
            }
            Ok((succeeded, steps)) => {
                self.revision += u64::from(before.keys != self.keys);
                CommandReply::Transaction(TransactionReply {
                    succeeded,
                    revision: self.revision,
                    steps,
                })
            }
        }
    }

    fn branch(
        &mut self,
        transaction: &Transaction,
        before: &Self,
    ) -> Result<(bool, Vec<StepReply>), Rejection> {
        let succeeded = before
            .first_failed_condition(&transaction.conditions)
            .is_none();
        let steps = if succeeded {
            &transaction.then
        } else {
            &transaction.otherwise
        };

        let replies: Result<_, _> = steps.iter().map(|step| self.step(step, before)).collect();
        Ok((succeeded, replies?))
    }

    fn step(&mut self, step: &Step, before: &Self) -> Result<StepReply, Rejection> {
        Ok(match step {
            Step::Put(put) => StepReply::Put {
                previous: self.put(put)?,
            },
            Step::Delete(Delete {
                keys,
                want_previous,
            }) => {
                let found = self.delete(keys);
                StepReply::Deleted {
                    count: found.len() as u64,
                    previous: if *want_previous { found } else { Vec::new() },
                }
            }
            Step::Get(query) => StepReply::Got(self.query(query)),
            Step::Transaction(nested) => {
                let (succeeded, steps) = self.branch(nested, before)?;
                StepReply::Transaction { succeeded, steps }
            }
        })
    }

    /// Returns whether the lease exists.
    pub(crate) fn contains_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    /// Returns the ids of all leases.
    pub(crate) fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.leases.keys().copied()
    }

    /// Returns whether a reply about leases is correct. The remaining time of a lease can have any
    /// value up to its TTL, because only the leader knows it.
    pub(super) fn is_correct_lease_reply(
        &self,
        request: &LeaseRequest,
        lease_reply: &LeaseReply,
    ) -> bool {
        match (request, lease_reply) {
            (LeaseRequest::Info { lease, .. }, LeaseReply::Info(None)) => {
                !self.contains_lease(*lease)
            }
            (LeaseRequest::Info { lease, .. }, LeaseReply::Info(Some(info))) => {
                let keys = self
                    .keys
                    .iter()
                    .filter(|(_, record)| record.lease == *lease);
                info.lease == *lease
                    && self.leases.get(lease) == Some(&info.ttl_ms)
                    && info.remaining_ms.is_none_or(|left| left <= info.ttl_ms)
                    && info.keys.iter().eq(keys.map(|(key, _)| key))
                    && !info.more
            }
            (LeaseRequest::List { after, limit }, LeaseReply::List { leases, more }) => {
                let all = self.leases.iter().filter(|(lease, _)| *lease > after);
                let all: Vec<_> = all.map(|(&lease, &ttl_ms)| (lease, ttl_ms)).collect();
                *more == (leases.len() < all.len())
                    && (!more || leases.len() as u64 == *limit)
                    && all.starts_with(leases)
            }
            (LeaseRequest::KeepAlive { lease }, LeaseReply::KeptAlive { ttl_ms }) => {
                self.leases.get(lease) == Some(ttl_ms)
            }
            _ => false,
        }
    }

    /// Ends leases and deletes their keys. Leases that do not exist are skipped.
    pub(super) fn end_leases(&mut self, leases: &[LeaseId]) -> CommandReply {
        let mut count = 0;
        for lease in leases {
            if Arc::make_mut(&mut self.leases).remove(lease).is_none() {
                continue;
            }

            let keys = Arc::make_mut(&mut self.keys);
            let before = keys.len();
            keys.retain(|_, record| record.lease != *lease);
            count += before - keys.len();
        }

        self.revision += u64::from(count > 0);
        CommandReply::Revoked(RevokeReply {
            count: count as u64,
            revision: self.revision,
        })
    }
}
