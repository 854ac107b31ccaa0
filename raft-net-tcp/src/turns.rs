//! Fair queueing for handshakes: shares their thread between the remote IP addresses.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use tokio::task::yield_now;

use crate::socket::Progress;
use crate::sync::lock;

/// The number of initial handshake steps whose wait for the lock does not count as silence. A TLS
/// handshake has about three. Without a limit, an occasional byte would keep a handshake's slot.
const EXCUSED_STEPS: usize = 8;

/// The lock of one IP address, which a handshake holds during a step. It is granted in FIFO order.
type Turn = tokio::sync::Mutex<()>;

/// Schedules handshakes fairly, with one lock for each IP address that has handshakes in progress.
///
/// Before the handshake, only the address identifies the other side. A flood of handshakes usually
/// comes from a few addresses, which differ from those of nodes and health checks.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<BTreeMap<IpAddr, Weak<Turn>>>);

impl Turns {
    /// Runs a handshake step by step, where a step is one poll. Between two steps of handshakes
    /// from one IP address, the thread runs all other tasks.
    pub(crate) async fn share<T>(
        &self,
        from: IpAddr,
        progress: &Progress,
        handshake: impl Future<Output = T>,
    ) -> T {
        let turn = self.of(from);
        let mut handshake = pin!(handshake);
        let mut excused = 0..EXCUSED_STEPS;

        loop {
            // Waiting for the lock is not the other side's fault, so it does not count as silence
            // during the first steps.
            let silence = excused.next().map(|_| progress.pause());
            let step = turn.clone().lock_owned().await;
            if let Some(silence) = silence {
                progress.resume(silence);
            }

            let done = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
            tokio::spawn(async move {
                // Release the lock only after the other tasks have run, so that one address cannot
                // occupy the thread.
                yield_now().await;
                drop(step);
            });

            if let Poll::Ready(done) = done {
                return done;
            }

            // The handshake wakes this task when it can continue.
            let mut is_woken = false;
            poll_fn(|_| {
                if std::mem::replace(&mut is_woken, true) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        }
    }

    fn of(&self, from: IpAddr) -> Arc<Turn> {
        let from = match from.to_canonical() {
            // One machine can use all addresses of an IPv6 /64 network, so they share a lock.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };

        let mut turns = lock(&self.0);
        if let Some(turn) = turns.get(&from).and_then(Weak::upgrade) {
            return turn;
        }

        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = Arc::default();
        turns.insert(from, Arc::downgrade(&turn));
        turn
    }
}
