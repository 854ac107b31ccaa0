//! The pauses of a loop that polls the cluster for something that usually happens at once.

use std::time::Duration;

use tokio::time::sleep;

const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// A pause that doubles from a millisecond to its maximum. So a loop ends soon after its condition
/// holds, and a long wait causes few requests.
#[derive(Debug)]
pub struct PollPause {
    next: Duration,
    max: Duration,
}

impl PollPause {
    /// Creates the pause for one loop.
    #[must_use]
    pub fn up_to(max: Duration) -> Self {
        let next = FIRST_PAUSE.min(max);
        Self { next, max }
    }

    /// Waits, and doubles the next pause.
    pub async fn wait(&mut self) {
        sleep(self.next).await;
        self.next = self.max.min(2 * self.next);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn polls_are_frequent_only_at_first() {
        let mut pause = PollPause::up_to(Duration::from_millis(100));
        let mut count_polls_for = async |duration| {
            let end = Instant::now() + duration;
            let mut polls = 0;
            while Instant::now() < end {
                pause.wait().await;
                polls += 1;
            }
            polls
        };

        assert_eq!(count_polls_for(Duration::from_millis(100)).await, 7);
        assert_eq!(count_polls_for(Duration::from_secs(1)).await, 10);
    }
}
