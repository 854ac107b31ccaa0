//! Serves reads from the store: queries, read-only transactions, lease requests, and the access
//! document. A lease renewal is a read too, because it is not written to the log.

use raft_core::Term;
use raft_kv_api::access::DeniedAction;
use raft_kv_api::{
    KvError, KvReply, LeaseReply, LeaseRequest, Query, Reply, RequestError, Transaction,
};
use raft_kv_files::history::{Archive, read_with_evicted};
use raft_kv_state::access::required_permissions;
use raft_kv_state::large_value::{FetchValue, read_skipping_evicted};
use raft_kv_state::{Item, Store};
use raft_node_runtime::PendingRead;

use crate::KvRules;

/// Limit on the bytes of key-values in one reply, which contains at least one key-value in any
/// case. The limit on frames to clients
/// ([`CLIENT_FRAME_BYTES_MAX`](raft_kv_api::wire::CLIENT_FRAME_BYTES_MAX)) leaves space for keys
/// and headers.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 20;

/// Limit on the number of leases in one reply.
const LEASES_PER_REPLY_MAX: usize = 50_000;

/// The maximum number of keys, changes or leases that the node loop visits for one read, which
/// takes up to about 0.1 ms. A background thread serves longer reads.
const NODE_LOOP_READ_KEYS_MAX: usize = 1000;
/// The maximum number of keys, changes or leases that the node loop visits for one read after its
/// current round has run out of time.
const BUSY_LOOP_READ_KEYS_MAX: usize = 128;

/// A request that reads from the store.
#[derive(Clone, Debug)]
pub enum StoreRead {
    Query(Query),
    Transaction(Transaction),
    Lease(LeaseRequest),
    Access,
}

impl StoreRead {
    /// Whether the read is too slow to serve in the node loop. `has_time` tells whether the current
    /// round has time left.
    pub(super) fn is_long_running(&self, store: &Store, has_time: impl FnOnce() -> bool) -> bool {
        let visited = match self {
            // Count the keys that the query visits. Sorting by value counts as many keys, so it
            // runs on a thread, which can wait for evicted values.
            Self::Query(query) => store.keys_visited_by_query(query),
            Self::Transaction(transaction) => {
                let exceeds = |keys_max| store.may_visit_more_keys_than(transaction, keys_max);
                return exceeds(BUSY_LOOP_READ_KEYS_MAX)
                    && (exceeds(NODE_LOOP_READ_KEYS_MAX) || !has_time());
            }
            Self::Lease(LeaseRequest::Info { lease, after }) => {
                store.lease_key_count_from(*lease, after)
            }
            Self::Lease(LeaseRequest::List { .. }) => store.lease_count(),
            Self::Lease(LeaseRequest::KeepAlive { .. }) | Self::Access => 1,
        };

        visited > NODE_LOOP_READ_KEYS_MAX || visited > BUSY_LOOP_READ_KEYS_MAX && !has_time()
    }
}

/// Serves a user's read from the current state of the store. Blocks on disk I/O if the read needs
/// an old revision or an evicted value.
pub(crate) fn read_store(
    term: Term,
    store: &mut Store,
    archive: &Archive,
    user: &[u8],
    request: &StoreRead,
) -> Result<Reply, RequestError> {
    read_with_evicted(|fetch| read_store_with_fetch(term, store, archive, user, request, fetch))
        .map(Reply::App)
}

/// Like [`read_store`], but without disk I/O. Also returns the items whose evicted values are
/// missing from the reply.
pub(crate) fn read_from_memory(
    read: &PendingRead<KvRules>,
    term: Term,
    store: &mut Store,
    archive: &Archive,
) -> (Result<KvReply, RequestError>, Vec<Item>) {
    let user = &read.caller.user;
    read_skipping_evicted(|fetch| {
        read_store_with_fetch(term, store, archive, user, &read.request, fetch)
    })
}

/// Like [`read_store`], but lets the caller supply evicted values.
fn read_store_with_fetch(
    term: Term,
    store: &mut Store,
    archive: &Archive,
    user: &[u8],
    request: &StoreRead,
    fetch: FetchValue<'_>,
) -> Result<KvReply, RequestError> {
    match (authorize(store, user, request), request) {
        // A request for information on a missing lease fails the ownership check. Reply that the
        // lease does not exist instead.
        (
            Err(RequestError::App(KvError::NoSuchLease)),
            StoreRead::Lease(LeaseRequest::Info { .. }),
        ) => {
            return Ok(KvReply::Lease(LeaseReply::Info(None)));
        }
        (allowed, _) => allowed?,
    }

    match request {
        StoreRead::Query(query) => archive
            .query(store, query, REPLY_BYTES_MAX, fetch)
            .map(KvReply::Query),
        StoreRead::Transaction(transaction) => Ok(KvReply::Transaction(
            store.read_transaction(transaction, fetch),
        )),
        StoreRead::Lease(request) => {
            serve_lease_request(store, user, term, request).map(KvReply::Lease)
        }
        StoreRead::Access => Ok(KvReply::Access(store.access_reply())),
    }
}

/// Checks a user's permissions for a read, against the state that serves the read.
fn authorize(store: &Store, user: &[u8], request: &StoreRead) -> Result<(), RequestError> {
    if store.rules().has_no_access_control() {
        return Ok(());
    }
    let allowed = store.authorize(user, |check| match request {
        StoreRead::Query(query) => required_permissions::of_query(query, check),
        StoreRead::Transaction(transaction) => {
            required_permissions::of_transaction(transaction, check)
        }
        StoreRead::Lease(request) => required_permissions::of_lease_request(request, check),
        StoreRead::Access => check(required_permissions::Requirement::Admin),
    });

    allowed.map_err(|denied| match denied.action {
        // Report another user's lease as forbidden, or the caller would conclude that its owner is
        // dead. That reveals no secret: a grant with this id would be rejected too.
        DeniedAction::UseLease(lease) if store.has_lease(lease) => {
            RequestError::App(KvError::Forbidden(denied))
        }
        _ => denied.into(),
    })
}

fn serve_lease_request(
    store: &mut Store,
    user: &[u8],
    term: Term,
    request: &LeaseRequest,
) -> Result<LeaseReply, RequestError> {
    Ok(match request {
        LeaseRequest::Info { lease, after } => {
            LeaseReply::Info(store.lease_info_for_user(user, *lease, after, REPLY_BYTES_MAX))
        }
        LeaseRequest::List { after, limit } => {
            let limit = effective_limit(*limit, LEASES_PER_REPLY_MAX);
            let leases = store.leases_visible_to(user, *after);
            // One lease beyond the limit shows whether more follow.
            let mut leases: Vec<_> = leases.take(limit + 1).collect();
            let more = leases.len() > limit;
            leases.truncate(limit);
            LeaseReply::List { leases, more }
        }
        LeaseRequest::KeepAlive { lease } => LeaseReply::KeptAlive {
            ttl_ms: store.keep_alive(*lease, term)?,
        },
    })
}

/// Applies the client's limit, where 0 means no limit, and the maximum for one reply.
fn effective_limit(limit: u64, max: usize) -> usize {
    match usize::try_from(limit) {
        Ok(0) | Err(_) => max,
        Ok(limit) => limit.min(max),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Index;
    use raft_kv_api::{Grant, KeyRange, Operation, Put, QueryReply, SortBy, Step};
    use raft_kv_state::{Settings, with_sessions};

    use super::*;

    fn put_key(store: &mut Store, number: u64) {
        let put = Put::new(format!("k{number:06}"), "");
        store.execute(Index(number), &Operation::Put(put, vec![]));
    }

    fn run_query(machine: &mut Store, query: Query) -> Result<QueryReply, RequestError> {
        match read_store(
            Term(1),
            machine,
            &Archive::default(),
            &[],
            &StoreRead::Query(query),
        )? {
            Reply::App(KvReply::Query(query_reply)) => Ok(query_reply),
            reply => panic!("{reply:?}"),
        }
    }

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn a_read_cannot_sort_or_filter_more_than_100_000_keys() {
        let mut store = with_sessions(Settings::default());
        for number in 1..=100_000 {
            put_key(&mut store, number);
        }
        let all = Query {
            limit: 1,
            ..Query::new(KeyRange::Prefix("k".into()))
        };
        let newest = Query {
            sort_by: SortBy::ModRevision,
            reverse: true,
            ..all.clone()
        };
        // The first key has revision 2.
        let after_fifth = Query {
            min_create_revision: 7,
            ..all.clone()
        };
        for (query, key) in [(&newest, "k100000"), (&after_fifth, "k000006")] {
            let query_reply = run_query(&mut store, query.clone()).unwrap();
            assert_eq!(query_reply.kvs[0].key, key);
        }

        put_key(&mut store, 100_001);
        for query in [&newest, &after_fifth] {
            let rejected = run_query(&mut store, query.clone());
            assert!(
                matches!(rejected, Err(RequestError::Invalid(_))),
                "{rejected:?}"
            );
        }
        let smaller = Query {
            keys: KeyRange::Prefix("k1".into()),
            ..newest.clone()
        };
        let count = Query {
            count_only: true,
            ..newest
        };
        for (query, count) in [(all, 100_001), (smaller, 2), (count, 100_001)] {
            assert_eq!(run_query(&mut store, query).unwrap().count, count);
        }
    }

    #[test]
    fn time_to_live_of_a_lease_visits_none_of_its_keys() {
        let mut store = Store::new(Settings::default());
        let lease = 7;
        let grant = Grant {
            ttl_ms: 9000,
            lease,
        };
        store.execute(Index(1), &Operation::Grant(grant));
        for number in 0..2000 {
            let put = Put {
                lease,
                ..Put::new(format!("k{number}"), "")
            };
            store.execute(Index(2), &Operation::Put(put, vec![]));
        }
        assert_eq!(store.lease_key_count(lease), 2000);

        let request = LeaseRequest::time_to_live(lease);
        let reply = serve_lease_request(&mut store, &[], Term(1), &request);

        let Ok(LeaseReply::Info(Some(info))) = reply else {
            panic!("{reply:?}");
        };
        assert_eq!((info.ttl_ms, info.keys.len()), (9000, 0));
        assert!(!StoreRead::Lease(request).is_long_running(&store, || false));
    }

    /// The node loop serves all other reads itself, any number of them in one round.
    #[test]
    fn reads_that_visit_many_keys_or_changes_are_classified_as_long() {
        let mut store = Store::new(Settings::default());
        for number in 1..=20_000 {
            put_key(&mut store, number);
        }

        let key = Query::new(KeyRange::Key("k000001".into()));
        let all = Query::new(KeyRange::Prefix("k".into()));
        let few = Query::new(KeyRange::Prefix("k00001".into()));
        let page = Query {
            limit: 500,
            ..all.clone()
        };
        let count = Query {
            count_only: true,
            ..all.clone()
        };

        let is_long_in = |query: &Query, has_time: bool| {
            StoreRead::Query(query.clone()).is_long_running(&store, || has_time)
        };
        let is_long = |query: &Query| is_long_in(query, true);

        for short in [&key, &few, &page, &count] {
            assert!(!is_long(short), "{short:?}");
            let past = Query {
                revision: 5,
                ..short.clone()
            };
            assert!(is_long(&past), "{past:?}");
            // Even an empty range may need the tables of the history files.
            let keys = KeyRange::Range("z".into(), Some("a".into()));
            assert!(is_long(&Query { keys, ..past }));
        }

        let sorted = Query {
            sort_by: SortBy::Value,
            ..page.clone()
        };
        let filtered = Query {
            min_mod_revision: 7,
            ..page.clone()
        };
        // Two values can be equal for a megabyte.
        let few_sorted = Query {
            sort_by: SortBy::Value,
            ..few.clone()
        };
        for long in [&all, &sorted, &filtered, &few_sorted] {
            assert!(is_long(long), "{long:?}");
        }

        // The queries of a transaction count together, and so do those of nested ones.
        let is_long_together = |query: &Query, count: usize| {
            let nested = Transaction {
                otherwise: vec![Step::Get(query.clone()); count],
                ..Transaction::default()
            };
            let transaction = Transaction {
                then: vec![Step::Transaction(nested)],
                ..Transaction::default()
            };
            StoreRead::Transaction(transaction).is_long_running(&store, || true)
        };
        assert!(!is_long_together(&key, 128) && !is_long_together(&page, 1));
        assert!(is_long_together(&page, 3) && is_long_together(&all, 1));

        let leases = LeaseRequest::List { after: 0, limit: 1 };
        assert!(!StoreRead::Lease(leases).is_long_running(&store, || true));
        // When the round has no time left, the limit is lower.
        assert!(is_long_in(&page, false) && !is_long_in(&few, false));
        let renewal = StoreRead::Lease(LeaseRequest::KeepAlive { lease: 1 });
        assert!(!renewal.is_long_running(&store, || false));
    }
}
