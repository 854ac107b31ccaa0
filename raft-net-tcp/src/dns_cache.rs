//! A DNS cache: resolves host names, and tolerates name servers that are slow or down.
//!
//! Each attempt to connect starts a lookup, because the addresses of a name can change. But the
//! attempt waits only briefly if the name was resolved before, and then uses the cached addresses.
//! A lookup continues after its attempt has ended, so that a later attempt gets the result.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::lock_and_waker::lock;

/// How long a connection attempt waits for a DNS lookup before it uses the cached addresses.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(100);

/// The number of cached host names at which those without a running lookup are evicted.
const CACHED_NAMES_MAX: usize = 1024;

/// The process-wide cache of resolved host names.
pub(crate) static DNS_CACHE: DnsCache = DnsCache::new();

/// Maps `host:port` to its last resolved addresses.
pub(crate) struct DnsCache(Mutex<BTreeMap<String, Arc<watch::Sender<CacheEntry>>>>);

#[derive(Debug)]
struct CacheEntry {
    /// The result of the last successful lookup, or the last error if none has succeeded.
    addresses: Result<Vec<SocketAddr>, io::ErrorKind>,
    is_lookup_running: bool,
}

impl DnsCache {
    const fn new() -> DnsCache {
        DnsCache(Mutex::new(BTreeMap::new()))
    }

    /// Returns at least one address for `host:port`.
    pub(crate) async fn resolve(&self, name: &str) -> Result<Vec<SocketAddr>, io::ErrorKind> {
        let owned = name.to_owned();
        let look_up = move || owned.to_socket_addrs().map(Vec::from_iter);
        self.resolve_with(name, look_up).await
    }

    /// Caches an address for a host name, unless the cache already has addresses for it.
    pub(crate) fn seed(&self, name: &str, resolved: SocketAddr) {
        self.entry(name).send_modify(|entry| {
            if entry.addresses.is_err() {
                entry.addresses = Ok(vec![resolved]);
            }
        });
    }

    async fn resolve_with(
        &self,
        name: &str,
        look_up: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> Result<Vec<SocketAddr>, io::ErrorKind> {
        let entry = self.entry(name);
        begin_lookup(&entry, look_up);

        let mut changes = entry.subscribe();
        let was_resolved = changes.borrow().addresses.is_ok();
        let finished = async {
            let _ = changes.wait_for(|entry| !entry.is_lookup_running).await;
        };
        if was_resolved {
            let _ = timeout(REFRESH_WAIT_MAX, finished).await;
        } else {
            finished.await;
        }

        entry.borrow().addresses.clone()
    }

    fn entry(&self, name: &str) -> Arc<watch::Sender<CacheEntry>> {
        let mut cache = lock(&self.0);
        if cache.len() >= CACHED_NAMES_MAX && !cache.contains_key(name) {
            cache.retain(|_, entry| entry.borrow().is_lookup_running);
        }

        let new_entry = || {
            Arc::new(watch::Sender::new(CacheEntry {
                addresses: Err(io::ErrorKind::NotFound),
                is_lookup_running: false,
            }))
        };
        cache
            .entry(name.to_owned())
            .or_insert_with(new_entry)
            .clone()
    }
}

/// Starts a DNS lookup in a thread, unless one is running. So a silent name server costs only one
/// thread per host name.
fn begin_lookup(
    entry: &Arc<watch::Sender<CacheEntry>>,
    look_up: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) {
    if !entry.send_if_modified(|entry| !std::mem::replace(&mut entry.is_lookup_running, true)) {
        return;
    }

    // Use a plain thread, because a tokio runtime waits for blocking tasks when it shuts down.
    let shared = entry.clone();
    let thread = std::thread::Builder::new().name("name-lookup".to_owned());
    if let Err(error) = thread.spawn(move || finish_lookup(&shared, look_up())) {
        finish_lookup(entry, Err(error));
    }
}

fn finish_lookup(entry: &watch::Sender<CacheEntry>, result: io::Result<Vec<SocketAddr>>) {
    let result = match result {
        Ok(addresses) if addresses.is_empty() => Err(io::ErrorKind::NotFound),
        result => result.map_err(|error| error.kind()),
    };

    entry.send_modify(|entry| {
        entry.is_lookup_running = false;
        if result.is_ok() || entry.addresses.is_err() {
            entry.addresses = result;
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const NAME: &str = "node:1";

    fn addresses_of(host: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, host], 1))]
    }

    /// A lookup that ends when the test sends its result.
    fn slow_lookup() -> (
        mpsc::Sender<Vec<SocketAddr>>,
        impl FnOnce() -> io::Result<Vec<SocketAddr>>,
    ) {
        let (result_sender, result_receiver) = mpsc::channel();
        (result_sender, move || {
            result_receiver.recv().map_err(io::Error::other)
        })
    }

    async fn wait_for_lookup_end(cache: &DnsCache) {
        let mut changes = cache.entry(NAME).subscribe();
        changes
            .wait_for(|name| !name.is_lookup_running)
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn failed_lookup_keeps_the_cached_addresses() {
        let cache = DnsCache::new();
        let fails = || Err(io::ErrorKind::TimedOut.into());
        let never_resolved = cache.resolve_with(NAME, fails).await;
        assert_eq!(never_resolved, Err(io::ErrorKind::TimedOut));

        assert_eq!(
            cache.resolve_with(NAME, || Ok(addresses_of(1))).await,
            Ok(addresses_of(1))
        );
        assert_eq!(cache.resolve_with(NAME, fails).await, Ok(addresses_of(1)));
        wait_for_lookup_end(&cache).await;
        assert_eq!(
            cache.resolve_with(NAME, || Ok(vec![])).await,
            Ok(addresses_of(1))
        );
    }

    #[tokio::test]
    async fn seeded_address_is_used_only_until_a_lookup_succeeds() {
        let cache = DnsCache::new();
        let fails = || Err(io::ErrorKind::TimedOut.into());
        cache.seed(NAME, addresses_of(1)[0]);
        assert_eq!(cache.resolve_with(NAME, fails).await, Ok(addresses_of(1)));

        wait_for_lookup_end(&cache).await;
        cache
            .resolve_with(NAME, || Ok(addresses_of(2)))
            .await
            .unwrap();
        wait_for_lookup_end(&cache).await;
        cache.seed(NAME, addresses_of(1)[0]);
        assert_eq!(cache.resolve_with(NAME, fails).await, Ok(addresses_of(2)));
    }

    #[tokio::test]
    async fn slow_lookup_returns_cached_addresses_and_updates_the_cache_later() {
        let cache = DnsCache::new();
        assert_eq!(
            cache.resolve_with(NAME, || Ok(addresses_of(1))).await,
            Ok(addresses_of(1))
        );

        let (result_sender, lookup) = slow_lookup();
        assert_eq!(cache.resolve_with(NAME, lookup).await, Ok(addresses_of(1)));
        let second_lookup = || Ok(addresses_of(3));
        assert_eq!(
            cache.resolve_with(NAME, second_lookup).await,
            Ok(addresses_of(1))
        );

        result_sender.send(addresses_of(2)).unwrap();
        wait_for_lookup_end(&cache).await;
        let (_result_sender, lookup) = slow_lookup();
        assert_eq!(cache.resolve_with(NAME, lookup).await, Ok(addresses_of(2)));
    }

    #[tokio::test]
    async fn first_lookup_fills_the_cache_after_the_caller_times_out() {
        let cache = DnsCache::new();
        let (result_sender, lookup) = slow_lookup();
        let attempt = timeout(Duration::ZERO, cache.resolve_with(NAME, lookup));
        assert!(attempt.await.is_err());

        result_sender.send(addresses_of(1)).unwrap();
        wait_for_lookup_end(&cache).await;
        let (_result_sender, lookup) = slow_lookup();
        assert_eq!(cache.resolve_with(NAME, lookup).await, Ok(addresses_of(1)));
    }
}
