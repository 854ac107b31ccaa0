//! Shares the thread of the handshakes between the addresses of the other sides.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use tokio::task::yield_now;

use crate::socket::Progress;
use crate::sync::lock;

/// The wait for the first steps does not count as silence. A handshake with TLS has about three.
/// Without a limit, a byte now and then would keep its slot.
const EXCUSED_STEPS: usize = 8;

/// Held during a step. Waiting handshakes get it in their order.
type Turn = tokio::sync::Mutex<()>;

/// The turns of the addresses from which handshakes are in progress.
///
/// Before the handshake, only the address identifies the other side. A flood of handshakes usually
/// comes from a few addresses, which differ from those of nodes and health checks.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<BTreeMap<IpAddr, Weak<Turn>>>);

impl Turns {
    /// Carries out a handshake. Between two steps of those from the same address, the thread runs
    /// all other tasks.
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
            // Waiting for a turn is not the fault of the other side, so it does not count as
            // silence at first.
            let silence = excused.next().map(|_| progress.pause());
            let step = turn.clone().lock_owned().await;
            if let Some(silence) = silence {
                progress.resume(silence);
            }

            let done = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
            tokio::spawn(async move {
                // Release the turn only after the other tasks have run, so that one address cannot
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
            // A machine can use all addresses of such a network.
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
