//! The log messages about a peer that cannot be reached.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::{
    dial_node, listen_on, network_with_long_timeouts, pause_clock_during_stalls, spawn_peer,
    wait_for_status, with_timeout,
};
use raft_net_tcp::{AdmitAll, Role};
use tokio::io::AsyncReadExt;
use tokio::time::Instant;
use tracing_subscriber::fmt::MakeWriter;
use xtask_testing::free_ports;

/// Collects the log output.
#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl io::Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for CapturedLog {
    type Writer = CapturedLog;

    fn make_writer(&'a self) -> CapturedLog {
        self.clone()
    }
}

impl CapturedLog {
    fn count_lines(&self, level: &str, text: &str) -> usize {
        let all = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        all.lines()
            .filter(|line| line.contains(level) && line.contains(text))
            .count()
    }
}

/// A proxy accepts connections and closes them because its node is down. Some closes are resets.
/// All attempts belong to one outage, and each one lengthens the pause before the next.
#[tokio::test]
async fn repeated_disconnects_by_a_proxy_are_logged_once() {
    const ATTEMPTS: u32 = 14;
    pause_clock_during_stalls();
    let log = CapturedLog::default();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(log.clone())
        .with_ansi(false)
        .finish();
    // With only one subscriber, tracing turns a message off for all threads if the thread of
    // another test reaches it first.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    // The runtime has one thread, so the subscriber also gets the messages of the peer's tasks.
    let _guard = tracing::subscriber::set_default(subscriber);

    let address = free_ports::addresses(1).remove(&1).unwrap();
    let proxy = tokio::net::TcpListener::bind(&address).await.unwrap();
    let peer = spawn_peer(&address, dial_node(Role::Peer, 1));
    let begun = Instant::now();
    for attempt in 0..ATTEMPTS {
        let (mut stream, _) = with_timeout(proxy.accept()).await.unwrap();
        if attempt % 2 == 0 {
            // Closing a socket with unread bytes sends a reset.
            with_timeout(stream.readable()).await.unwrap();
        } else {
            let mut hello = [0; 1024];
            assert!(with_timeout(stream.read(&mut hello)).await.unwrap() > 0);
        }
    }
    // The pause is at least half of 10, 20, 40 and 80 ms, and then of 100 ms.
    let least = Duration::from_millis(75 + 50 * u64::from(ATTEMPTS - 5));
    assert!(begun.elapsed() >= least, "{:?}", begun.elapsed());
    wait_for_status(&peer, |status| status.failures >= u64::from(ATTEMPTS) - 1).await;
    assert_eq!(log.count_lines("INFO", "peer not connected yet"), 1);
    assert_eq!(log.count_lines("", "peer"), 1);

    drop(proxy);
    let mut listener = listen_on(&address, 1, network_with_long_timeouts(), AdmitAll).await;
    let _link = with_timeout(listener.accept()).await;
    wait_for_status(&peer, |status| status.connected.is_some()).await;
    assert_eq!(log.count_lines("INFO", "peer connected"), 1);
    // The peer was never connected before, so this is a late start and no outage.
    assert_eq!(log.count_lines("WARN", ""), 0);
}
