//! The command that raises or disarms an alarm. As in etcd, an alarm stops writes.

use serde::{Deserialize, Serialize};

use super::DescribeCommand;
use crate::{Alarm, RequestError};

/// Raises or disarms an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAlarm {
    /// The alarm to raise or disarm.
    pub alarm: Alarm,
    /// True to raise the alarm, and false to disarm it.
    pub is_raised: bool,
}

impl DescribeCommand for SetAlarm {
    fn name(&self) -> &'static str {
        "set_alarm"
    }

    fn validate(&self) -> Result<(), RequestError> {
        Ok(())
    }
}
