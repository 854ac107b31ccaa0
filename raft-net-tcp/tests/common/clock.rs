//! A clock for tests that have short timeouts and real sockets.

use std::time::Duration;

/// From now on, tokio's clock moves in small steps, and only while all tasks wait. So no timeout
/// ends because the machine is slow. Both ends of each connection must run on the test's thread.
pub(crate) fn ignore_stalls() {
    const STEP: Duration = Duration::from_millis(1);

    tokio::time::pause();
    // Without this task, the clock would jump to the next timeout while bytes are on their way.
    tokio::spawn(async {
        loop {
            std::thread::sleep(STEP);
            tokio::time::sleep(STEP).await;
        }
    });
}
