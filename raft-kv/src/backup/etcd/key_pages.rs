//! Reads all keys of etcd in pages that need little memory and time there.
//!
//! etcd limits a page only by its number of keys, and loads the values even for a list of keys. So
//! every page has few keys, because any of them may have a value of the largest size.
//!
//! etcd also counts all keys of a request's range, whatever the limit is. If each range reached to
//! the last key, the time of a copy would grow with the square of the keys. So a range ends with a
//! prefix of its first key, whose length adapts to the counts that etcd reports.

use bytes::Bytes;
use raft_kv_api::{KeyRange, KeyValue, Revision};
use raft_kv_etcd::proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::connection::Connection;
use super::{MoveError, all_keys_request};

/// The number of keys in a page. With etcd's default limit on values, it has at most 96 MiB.
const PAGE_KEYS_MAX: i64 = 64;
/// The number of keys in a range above which the next range is narrower.
const RANGE_KEYS_TARGET: i64 = 1024;

/// Reads all keys of etcd at `revision`, and passes them to `visit` in key order.
pub(super) async fn read_keys(
    etcd: &mut Connection,
    revision: Revision,
    keys_only: bool,
    mut visit: impl FnMut(KeyValue) -> Result<(), MoveError>,
) -> Result<(), MoveError> {
    let mut next = Some(Cursor::first());
    while let Some(cursor) = next {
        let request = RangeRequest {
            // All pages are read at one revision, so the copy is consistent even if etcd changes.
            revision: revision.cast_signed(),
            keys_only,
            ..cursor.request()
        };
        let page: RangeResponse = etcd.call("KV/Range", &request).await?;
        next = cursor.after(&page);

        for kv in page.kvs {
            visit(KeyValue {
                key: kv.key,
                value: kv.value,
                create_revision: kv.create_revision.cast_unsigned(),
                mod_revision: kv.mod_revision.cast_unsigned(),
                version: kv.version.cast_unsigned(),
                lease: kv.lease.cast_unsigned(),
            })?;
        }
    }
    Ok(())
}

/// The range of a page: the keys from `start` on that share its first `prefix_length` bytes.
struct Cursor {
    start: Bytes,
    prefix_length: usize,
}

impl Cursor {
    fn first() -> Self {
        Self {
            start: all_keys_request().key,
            prefix_length: 0,
        }
    }

    /// The exclusive end of the range. `None` if the range includes all later keys.
    fn end(&self) -> Option<Bytes> {
        let prefix = self.start.slice(..self.prefix_length.min(self.start.len()));
        let (_, end) = KeyRange::Prefix(prefix).bounds()?;
        end
    }

    fn request(&self) -> RangeRequest {
        RangeRequest {
            key: self.start.clone(),
            range_end: self.end().unwrap_or(all_keys_request().range_end),
            limit: PAGE_KEYS_MAX,
            ..RangeRequest::default()
        }
    }

    /// The cursor that follows `page`, which is the response for this one. `None` at the end.
    fn after(&self, page: &RangeResponse) -> Option<Self> {
        match page.kvs.last() {
            Some(last) if page.more => Some(Self {
                // The next possible key is the last key followed by a zero byte.
                start: [&last.key[..], &[0]].concat().into(),
                prefix_length: self.prefix_length + usize::from(page.count > RANGE_KEYS_TARGET),
            }),
            _ => Some(Self {
                start: self.end()?,
                prefix_length: self.prefix_length.saturating_sub(1),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers a request as etcd would, if it had these sorted keys.
    fn respond(keys: &[Bytes], request: &RangeRequest) -> RangeResponse {
        let start = keys.partition_point(|key| *key < request.key);
        let is_open = request.range_end[..] == [0];
        let end = keys.partition_point(|key| is_open || *key < request.range_end);
        let limit = usize::try_from(request.limit).unwrap();

        let mut response = RangeResponse {
            more: end - start > limit,
            count: i64::try_from(end - start).unwrap(),
            ..RangeResponse::default()
        };
        let page = &keys[start..end.min(start + limit)];
        response.kvs.resize_with(page.len(), Default::default);
        for (kv, key) in response.kvs.iter_mut().zip(page) {
            kv.key = key.clone();
        }
        response
    }

    #[test]
    fn pages_have_each_key_once_and_cost_linear_work() {
        const KEYS: u32 = 200_000;
        let shapes: [fn(u32) -> Vec<u8>; 5] = [
            |n| format!("/registry/pods/{n:09}").into(),
            |n| format!("/registry/{}/a-long-shared-name/{n}", n % 50).into(),
            |n| n.wrapping_mul(0x9e37_79b1).to_be_bytes().into(),
            |n| [[0xff; 4], (!n).to_be_bytes()].concat(),
            |n| [[0; 4], n.to_be_bytes()].concat(),
        ];
        for (shape, key) in shapes.into_iter().enumerate() {
            let mut keys: Vec<Bytes> = (0..KEYS).map(|n| key(n).into()).collect();
            keys.sort();

            let mut read = Vec::new();
            let mut requests = 0;
            let mut counted = 0;
            let mut next = Some(Cursor::first());
            while let Some(cursor) = next {
                let page = respond(&keys, &cursor.request());
                next = cursor.after(&page);
                requests += 1;
                counted += page.count;
                read.extend(page.kvs.into_iter().map(|kv| kv.key));
            }

            assert!(read == keys, "shape {shape}");
            assert!(requests < KEYS / 25, "shape {shape}: {requests} requests");
            // Ranges that reach to the last key would count each key 1,500 times. Here a wide range
            // follows each of up to 256 narrow ones, and has half of the keys on average.
            let per_key = counted / i64::from(KEYS);
            assert!(per_key < 256, "shape {shape}: counted {per_key} times");
        }
    }
}
