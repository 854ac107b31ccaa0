//! Reads whose whole result has to be in memory: sorted ranges, and the reads of a transaction.

use bytes::Bytes;
use raft_kv_api::{Header, KeyValue, Query, QueryReply, SortBy};

use crate::Call;
use crate::error::{READ_TOO_LARGE, Status};
use crate::range::{make_compaction_retryable, try_sort_and_filter_in_store};
use crate::range_pages::RangePages;
use crate::read_mode::ReadMode;

/// The limit on a response that has to be in memory as a whole, in bytes of keys and values.
pub(crate) const IN_MEMORY_RESULT_BYTES_MAX: usize = 64 << 20;
/// The limit on the key-values of such a response. Even empty, they take about 64 MiB.
const IN_MEMORY_RESULT_KEYS_MAX: usize = 700_000;

/// The size of the key-values that a response has collected.
#[derive(Default)]
pub(crate) struct ResultSize {
    key_count: usize,
    bytes: usize,
}

impl ResultSize {
    /// Adds key-values, and fails if the response has become too large.
    pub(crate) fn add(&mut self, kvs: &[KeyValue]) -> Result<(), Status> {
        let sizes = kvs.iter().map(|kv| kv.key.len() + kv.value.len());
        self.bytes += sizes.sum::<usize>();
        self.key_count += kvs.len();

        if self.bytes > IN_MEMORY_RESULT_BYTES_MAX || self.key_count > IN_MEMORY_RESULT_KEYS_MAX {
            return Err(READ_TOO_LARGE);
        }
        Ok(())
    }
}

/// Reads the whole result of a query into memory, within the limits of [`ResultSize`].
pub(crate) async fn read_whole_result(
    call: &Call,
    query: &Query,
    mode: ReadMode,
) -> Result<(Header, QueryReply), Status> {
    if let Some(result) = try_sort_and_filter_in_store(call, query, mode).await? {
        return Ok(result);
    }

    let sorts = query.sort_by != SortBy::Key && !query.count_only;
    let unsorted = Query {
        // When sorting, read without the limit: only the sorted keys tell which are within it.
        limit: if sorts { 0 } else { query.limit },
        keys_only: query.keys_only && query.sort_by != SortBy::Value,
        ..query.clone()
    };

    let mut pages = RangePages::new(unsorted, mode);
    let map_error = |error| make_compaction_retryable(error, query.revision == 0);
    let (mut kvs, _permit) = pages.first_page(call).await.map_err(map_error)?;
    let mut size = ResultSize::default();
    size.add(&kvs)?;
    while let Some(page) = pages.next_page(call).await.map_err(map_error)? {
        let fits = size.add(&page);
        kvs.extend(page);

        let has_surplus = fits.is_err() || kvs.len() as u64 / 2 > query.limit;
        if sorts && query.limit != 0 && has_surplus {
            kvs = leading_key_values(query, kvs);
            size = ResultSize::default();
            size.add(&kvs)?;
        } else {
            fits?;
        }
    }

    let (header, mut reply) = pages.build_reply(kvs);
    if sorts {
        query.sort_and_limit(&mut reply);
    }
    Ok((header, reply))
}

/// Returns the key-values that may still be within the limit of a sorted query, and one more, which
/// shows that the limit has left some out.
fn leading_key_values(query: &Query, kvs: Vec<KeyValue>) -> Vec<KeyValue> {
    let leading = Query {
        limit: query.limit.saturating_add(1),
        keys_only: false,
        ..query.clone()
    };
    let mut reply = QueryReply {
        kvs,
        ..QueryReply::default()
    };

    leading.sort_and_limit(&mut reply);
    detach_from_pages(&mut reply.kvs);
    reply.kvs
}

/// Copies the keys and values, because a single slice would keep its whole page in memory.
pub(crate) fn detach_from_pages(kvs: &mut [KeyValue]) {
    for kv in kvs {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_api::KeyRange;

    use super::*;

    fn key_value(number: u64) -> KeyValue {
        KeyValue {
            key: format!("{number:04}").into(),
            value: Bytes::new(),
            create_revision: 1,
            mod_revision: 1,
            version: number % 7,
            lease: 0,
        }
    }

    #[test]
    fn short_key_values_reach_the_limit_before_they_take_128_mib() {
        let page: Vec<_> = (0..1000).map(key_value).collect();
        let mut size = ResultSize::default();

        let pages = std::iter::from_fn(|| size.add(&page).ok()).count();

        let bytes = pages * size_of_val(page.as_slice());
        assert!((60 << 20..128 << 20).contains(&bytes), "{bytes}");
    }

    #[test]
    fn dropping_key_values_between_pages_does_not_change_a_sorted_result() {
        for reverse in [false, true] {
            let query = Query {
                sort_by: SortBy::Version,
                reverse,
                limit: 20,
                ..Query::new(KeyRange::prefix(""))
            };
            let result = |kvs| {
                let mut reply = QueryReply {
                    kvs,
                    ..QueryReply::default()
                };
                query.sort_and_limit(&mut reply);
                reply
            };

            let mut kept = leading_key_values(&query, (0..100).map(key_value).collect());
            assert_eq!(kept.len(), 21);
            kept.extend((100..200).map(key_value));
            assert_eq!(result(kept), result((0..200).map(key_value).collect()));
        }
    }
}
