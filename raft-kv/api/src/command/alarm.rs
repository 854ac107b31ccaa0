//! Raises and disarms alarms, with which an admin stops writes, as in etcd.

use serde::{Deserialize, Serialize};

use super::Describe;
use crate::{Alarm, RequestError};

/// Raises or disarms an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetAlarm {
    /// The alarm.
    pub alarm: Alarm,
    /// False to disarm it.
    pub is_raised: bool,
}

impl Describe for SetAlarm {
    fn name(&self) -> &'static str {
        "set_alarm"
    }

    fn validate(&self) -> Result<(), RequestError> {
        Ok(())
    }
}
