//! Messages to systemd (`sd_notify(3)`), for a unit with `Type=notify`.

use std::time::Duration;
use std::{env, io};

use raft_kv::Server;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::warn;

use crate::system::NotifySocket;

/// How often to check the node's status.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether the survey after a restart has ended.
const SURVEY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The supervisor of this process, usually systemd. None if the process was started without one.
pub(crate) struct Supervisor(Option<NotifySocket>);

impl Supervisor {
    /// Connects to the socket in `$NOTIFY_SOCKET`.
    pub(crate) fn from_environment() -> Self {
        let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
            return Self(None);
        };

        let socket = name
            .to_str()
            .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidFilename))
            .and_then(NotifySocket::connect);
        if let Err(error) = &socket {
            warn!(%error, "NOTIFY_SOCKET cannot be used");
        }
        Self(socket.ok())
    }

    /// Sends a message. Errors are ignored, because the node works without its supervisor too.
    pub(crate) fn notify(&self, message: &str) {
        if let Some(socket) = &self.0 {
            let _ = socket.send(message);
        }
    }

    /// Tells the supervisor when the node is ready, and each change of its status. Resets the
    /// watchdog while the node loop is live.
    pub(crate) async fn report_node_state(&self, node: &Server, survey_timeout: Duration) {
        if self.0.is_none() {
            return;
        }

        // After `READY=1`, a rolling restart stops the next node, so this node must count towards a
        // quorum by then. But limit the wait: the other nodes may be started only after this one is
        // ready.
        let survey = async {
            while node.awaits_voters().await {
                sleep(SURVEY_POLL_INTERVAL).await;
            }
        };
        let _ = timeout(survey_timeout, survey).await;
        self.notify("READY=1");

        let report_status = async {
            let mut reported = String::new();
            while let Some(summary) = node.summary().await {
                if summary != reported {
                    self.notify(&format!("STATUS={}", summary.replace('\n', "; ")));
                    reported = summary;
                }
                sleep(STATUS_POLL_INTERVAL).await;
            }
        };

        let feed_watchdog = async {
            let Some(timeout) = watchdog_timeout() else {
                return;
            };
            let mut ticks = interval(timeout / 3);
            // Do not catch up on missed ticks after a pause. A burst of messages could fill the
            // supervisor's queue, and the next one, such as `STOPPING=1`, would be lost.
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

            loop {
                ticks.tick().await;
                if node.is_live() {
                    self.notify("WATCHDOG=1");
                }
            }
        };

        tokio::join!(report_status, feed_watchdog);
    }
}

/// How long the supervisor waits for a `WATCHDOG=1` before it restarts the process.
fn watchdog_timeout() -> Option<Duration> {
    let env_number = |name| env::var(name).ok()?.parse::<u64>().ok();
    // Ignore watchdog variables that were inherited from a parent process and are meant for it.
    let is_for_this_process =
        env_number("WATCHDOG_PID").is_none_or(|id| id == u64::from(std::process::id()));
    let timeout = Duration::from_micros(env_number("WATCHDOG_USEC")?);
    (is_for_this_process && !timeout.is_zero()).then_some(timeout)
}
