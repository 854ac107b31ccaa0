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

use crate::sync::lock;

/// How long a connection attempt waits for a DNS lookup before it uses the cached addresses.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The number of cached host names at which those without a running lookup are evicted.
const NAMES_MAX: usize = 1024;

/// The process-wide cache of resolved host names.
pub(crate) static NAMES: Names = Names::new();

/// Maps `host:port` to its last resolved addresses.
pub(crate) struct Names(Mutex<BTreeMap<String, Arc<watch::Sender<Name>>>>);

#[derive(Debug)]
struct Name {
    /// The result of the last successful lookup, or the last error if none has succeeded.
    addresses: Result<Vec<SocketAddr>, io::ErrorKind>,
    is_looked_up: bool,
}

impl Names {
    const fn new() -> Names {
        Names(Mutex::new(BTreeMap::new()))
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
            let _ = changes.wait_for(|entry| !entry.is_looked_up).await;
        };
        if was_resolved {
            let _ = timeout(WAIT_MAX, finished).await;
        } else {
            finished.await;
        }

        entry.borrow().addresses.clone()
    }

    fn entry(&self, name: &str) -> Arc<watch::Sender<Name>> {
        let mut names = lock(&self.0);
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            names.retain(|_, entry| entry.borrow().is_looked_up);
        }

        let unknown = || {
            Arc::new(watch::Sender::new(Name {
                addresses: Err(io::ErrorKind::NotFound),
                is_looked_up: false,
            }))
        };
        names.entry(name.to_owned()).or_insert_with(unknown).clone()
    }
}

/// Starts a DNS lookup in a thread, unless one is running. So a silent name server costs only one
/// thread per host name.
fn begin_lookup(
    name: &Arc<watch::Sender<Name>>,
    look_up: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) {
    if !name.send_if_modified(|name| !std::mem::replace(&mut name.is_looked_up, true)) {
        return;
    }

    // Use a plain thread, because a tokio runtime waits for blocking tasks when it shuts down.
    let shared = name.clone();
    let thread = std::thread::Builder::new().name("name-lookup".to_owned());
    if let Err(error) = thread.spawn(move || finish_lookup(&shared, look_up())) {
        finish_lookup(name, Err(error));
    }
}

fn finish_lookup(name: &watch::Sender<Name>, found: io::Result<Vec<SocketAddr>>) {
    let found = match found {
        Ok(addresses) if addresses.is_empty() => Err(io::ErrorKind::NotFound),
        found => found.map_err(|error| error.kind()),
    };

    name.send_modify(|name| {
        name.is_looked_up = false;
        if found.is_ok() || name.addresses.is_err() {
            name.addresses = found;
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const NAME: &str = "node:1";

    fn at(host: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, host], 1))]
    }

    /// A lookup that ends when the test sends its result.
    fn slow_lookup() -> (
        mpsc::Sender<Vec<SocketAddr>>,
        impl FnOnce() -> io::Result<Vec<SocketAddr>>,
    ) {
        let (answer, answered) = mpsc::channel();
        (answer, move || answered.recv().map_err(io::Error::other))
    }

    async fn until_idle(names: &Names) {
        let mut changes = names.entry(NAME).subscribe();
        changes.wait_for(|name| !name.is_looked_up).await.unwrap();
    }

    #[tokio::test]
    async fn a_failed_lookup_keeps_the_last_good_answer() {
        let names = Names::new();
        let fails = || Err(io::ErrorKind::TimedOut.into());
        let never_resolved = names.resolve_with(NAME, fails).await;
        assert_eq!(never_resolved, Err(io::ErrorKind::TimedOut));

        assert_eq!(names.resolve_with(NAME, || Ok(at(1))).await, Ok(at(1)));
        assert_eq!(names.resolve_with(NAME, fails).await, Ok(at(1)));
        until_idle(&names).await;
        assert_eq!(names.resolve_with(NAME, || Ok(vec![])).await, Ok(at(1)));
    }

    #[tokio::test]
    async fn a_seeded_answer_is_used_only_until_a_lookup_succeeds() {
        let names = Names::new();
        let fails = || Err(io::ErrorKind::TimedOut.into());
        names.seed(NAME, at(1)[0]);
        assert_eq!(names.resolve_with(NAME, fails).await, Ok(at(1)));

        until_idle(&names).await;
        names.resolve_with(NAME, || Ok(at(2))).await.unwrap();
        until_idle(&names).await;
        names.seed(NAME, at(1)[0]);
        assert_eq!(names.resolve_with(NAME, fails).await, Ok(at(2)));
    }

    #[tokio::test]
    async fn a_slow_lookup_delays_no_attempt_and_serves_a_later_one() {
        let names = Names::new();
        assert_eq!(names.resolve_with(NAME, || Ok(at(1))).await, Ok(at(1)));

        let (answer, lookup) = slow_lookup();
        assert_eq!(names.resolve_with(NAME, lookup).await, Ok(at(1)));
        let second_lookup = || Ok(at(3));
        assert_eq!(names.resolve_with(NAME, second_lookup).await, Ok(at(1)));

        answer.send(at(2)).unwrap();
        until_idle(&names).await;
        let (_unanswered, lookup) = slow_lookup();
        assert_eq!(names.resolve_with(NAME, lookup).await, Ok(at(2)));
    }

    #[tokio::test]
    async fn the_first_lookup_outlives_its_attempt() {
        let names = Names::new();
        let (answer, lookup) = slow_lookup();
        let attempt = timeout(Duration::ZERO, names.resolve_with(NAME, lookup));
        assert!(attempt.await.is_err());

        answer.send(at(1)).unwrap();
        until_idle(&names).await;
        let (_unanswered, lookup) = slow_lookup();
        assert_eq!(names.resolve_with(NAME, lookup).await, Ok(at(1)));
    }
}
