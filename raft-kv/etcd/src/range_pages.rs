//! Reads a range in pages, all at one revision. The store limits the size of its replies, and etcd
//! does not.

use std::time::Duration;

use raft_kv_api::{Header, KeyRange, KeyValue, Query, QueryReply, RevisionError};
use raft_kv_client::ReadError;
use raft_kv_client::raw::read_from_first_endpoint;
use tokio::sync::SemaphorePermit;

use crate::Call;
use crate::error::Status;
use crate::in_memory_results::detach_from_pages;
use crate::read_mode::ReadMode;

/// How long this node may take to read a page, before another node is asked.
const LOCAL_PAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads the keys of a query in key order, one page (one reply of the store) at a time.
#[derive(Clone)]
pub(crate) struct RangePages {
    query: Query,
    mode: ReadMode,
    /// The header and the count of the first page. A client can watch the keys from its revision
    /// on.
    first_header_and_count: Option<(Header, u64)>,
    /// Whether to ask this node first for further pages.
    prefers_local_node: bool,
    /// The keys that are not read yet.
    remaining_keys: Option<KeyRange>,
    returned_count: u64,
    /// Whether the limit has left out keys.
    has_more: bool,
}

impl RangePages {
    pub(crate) fn new(query: Query, mode: ReadMode) -> Self {
        Self {
            remaining_keys: Some(query.keys.clone()),
            query,
            mode,
            first_header_and_count: None,
            prefers_local_node: mode != ReadMode::LocalOnly,
            returned_count: 0,
            has_more: false,
        }
    }

    /// Reads the next page. None after the last page.
    pub(crate) async fn next_page(&mut self, call: &Call) -> Result<Option<Vec<KeyValue>>, Status> {
        let Some(keys) = self.remaining_keys.take() else {
            return Ok(None);
        };

        let remaining_limit =
            (self.query.limit != 0).then(|| self.query.limit - self.returned_count);
        // The store filters only a limited number of keys, so the front end applies the filters.
        let is_filtered = self.query.scans_whole_range();
        let reverse = self.query.is_key_order_reversed();
        let page_query = Query {
            limit: match remaining_limit {
                Some(remaining_limit) if !is_filtered => remaining_limit,
                // A limit of 0 means no limit.
                _ => 0,
            },
            keys_only: self.query.keys_only,
            count_only: self.query.count_only,
            reverse,
            revision: self.query.revision,
            ..Query::new(keys.clone())
        };
        let QueryReply { mut kvs, more, .. } = self.read_page(call, page_query).await?;
        if more && let Some(last) = kvs.last() {
            self.remaining_keys = Some(keys.after(&last.key, reverse));
        }

        if is_filtered {
            let query = &self.query;
            kvs.retain(|kv| query.is_within_bounds(kv.create_revision, kv.mod_revision));
            detach_from_pages(&mut kvs);
        }

        match remaining_limit {
            Some(remaining_limit) if kvs.len() as u64 > remaining_limit => {
                kvs.truncate(usize::try_from(remaining_limit).unwrap_or(usize::MAX));
                self.remaining_keys = None;
                self.has_more = true;
            }
            // With a filter, only another matching key shows that there are more.
            Some(remaining_limit) if kvs.len() as u64 == remaining_limit && !is_filtered => {
                self.has_more = self.remaining_keys.take().is_some();
            }
            _ => {}
        }
        self.returned_count += kvs.len() as u64;
        Ok(Some(kvs))
    }

    async fn read_page(&mut self, call: &Call, page_query: Query) -> Result<QueryReply, ReadError> {
        // Read further pages from this node, since a revision is the same on every node.
        if self.first_header_and_count.is_some() && self.prefers_local_node {
            let client = call.client.timeout(LOCAL_PAGE_TIMEOUT);
            let mut result = read_from_first_endpoint(&client, page_query.clone(), false).await;
            if let Err(ReadError::Revision(RevisionError::Future { .. })) = result {
                result = read_from_first_endpoint(&client, page_query.clone(), true).await;
            }
            match result {
                Ok((_, reply)) => return Ok(reply),
                // Stop asking this node: it is behind, or has a shorter history than the others.
                Err(_) => self.prefers_local_node = false,
            }
        }

        let (header, reply) = self.mode.read(call, page_query).await?;
        self.first_header_and_count
            .get_or_insert((header, reply.count));
        // Pin the revision, because all pages must show the same state.
        if self.query.revision == 0 {
            self.query.revision = header.revision;
        }
        Ok(reply)
    }

    /// Reads the first page. If more pages follow, also acquires a permit for a large read. If it
    /// has to wait for the permit, it drops the page, rewinds, and returns no keys.
    pub(crate) async fn first_page<'a>(
        &mut self,
        call: &'a Call,
    ) -> Result<(Vec<KeyValue>, Option<SemaphorePermit<'a>>), Status> {
        let kvs = self.next_page(call).await?.unwrap_or_default();
        if self.is_complete() {
            return Ok((kvs, None));
        }
        if let Some(permit) = call.try_acquire_large_read_permit() {
            return Ok((kvs, Some(permit)));
        }

        drop(kvs);
        self.rewind();
        Ok((Vec::new(), call.acquire_large_read_permit().await))
    }

    /// Returns the revision of all pages. Valid after the first page is read.
    pub(crate) fn revision(&self) -> u64 {
        self.query.revision
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.remaining_keys.is_none()
    }

    /// Restarts at the first page, at the same revision.
    pub(crate) fn rewind(&mut self) {
        self.remaining_keys = Some(self.query.keys.clone());
        self.returned_count = 0;
        self.has_more = false;
    }

    /// Builds the reply from these keys, after all pages are read.
    pub(crate) fn build_reply(&self, kvs: Vec<KeyValue>) -> (Header, QueryReply) {
        let (header, count) = self.first_header_and_count.unwrap_or_default();
        let more = self.has_more;
        (header, QueryReply { kvs, count, more })
    }
}
