//! Fair queueing for handshakes: shares their thread between the remote IP addresses.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use tokio::task::yield_now;

use crate::lock_and_waker::lock;
use crate::socket::SilenceTimer;

/// The number of initial handshake steps whose wait for the lock does not count as silence. A TLS
/// handshake has about three. Without a limit, an occasional byte would keep a handshake's slot.
const STEPS_WITH_PAUSED_SILENCE_TIMER: usize = 8;

/// The lock of one IP address, which a handshake holds during a step. It is granted in FIFO order.
type PerAddressLock = tokio::sync::Mutex<()>;

/// Schedules handshakes fairly, with one lock for each IP address that has handshakes in progress.
///
/// Before the handshake, only the address identifies the other side. A flood of handshakes usually
/// comes from a few addresses, which differ from those of nodes and health checks.
#[derive(Debug, Default)]
pub(crate) struct HandshakeScheduler(Mutex<BTreeMap<IpAddr, Weak<PerAddressLock>>>);

impl HandshakeScheduler {
    /// Runs a handshake step by step, where a step is one poll. Between two steps of handshakes
    /// from one IP address, the thread runs all other tasks.
    pub(crate) async fn run_fairly<T>(
        &self,
        remote_ip: IpAddr,
        progress: &SilenceTimer,
        handshake: impl Future<Output = T>,
    ) -> T {
        let step_lock = self.lock_for_address(remote_ip);
        let mut handshake = pin!(handshake);
        let mut exempt_steps = 0..STEPS_WITH_PAUSED_SILENCE_TIMER;

        loop {
            // Waiting for the lock is not the other side's fault, so it does not count as silence
            // during the first steps.
            let silence = exempt_steps.next().map(|_| progress.pause());
            let step_guard = step_lock.clone().lock_owned().await;
            if let Some(silence) = silence {
                progress.resume(silence);
            }

            let outcome = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
            tokio::spawn(async move {
                // Release the lock only after the other tasks have run, so that one address cannot
                // occupy the thread.
                yield_now().await;
                drop(step_guard);
            });

            if let Poll::Ready(outcome) = outcome {
                return outcome;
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

    fn lock_for_address(&self, remote_ip: IpAddr) -> Arc<PerAddressLock> {
        let remote_ip = match remote_ip.to_canonical() {
            // One machine can use all addresses of an IPv6 /64 network, so they share a lock.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };

        let mut step_locks = lock(&self.0);
        if let Some(step_lock) = step_locks.get(&remote_ip).and_then(Weak::upgrade) {
            return step_lock;
        }

        step_locks.retain(|_, step_lock| step_lock.strong_count() > 0);
        let step_lock = Arc::default();
        step_locks.insert(remote_ip, Arc::downgrade(&step_lock));
        step_lock
    }
}
