//! The API with which applications change the membership and transfer leadership.

use std::marker::PhantomData;
use std::time::Duration;

use raft_node_protocol::{Admin, AdminReply, Protocol, RequestError};
use tokio::time::Instant;

use crate::admin::{RETRY_DELAY, STATUS_TIMEOUT};
use crate::machine::Extension;
use crate::{AdminError, Cause, Client, MemberInfo, PollPause, member_infos};

/// A change of the membership. The leader makes one at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "pass it to `change_members`"]
pub struct MemberChange<Id>(Admin, PhantomData<Id>);

/// The role with which a new member joins the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JoinAs {
    /// The new member becomes a voter as soon as it has caught up with the log.
    Voter,
    /// The new member stays a learner: it receives the log, but does not vote.
    Learner,
    /// A learner that replaces a dead voter automatically.
    Standby,
}

/// The membership after a [`MemberChange`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Members<Id> {
    /// Whether the request changed the membership.
    pub changed: bool,
    /// All members after the change.
    pub members: Vec<MemberInfo<Id>>,
}

impl<Id: Into<u64>> MemberChange<Id> {
    fn new(request: Admin) -> Self {
        Self(request, PhantomData)
    }

    /// Adds the node at `address`, which may be started later. If a member with this id has lost
    /// its disk, the node replaces that member, and must already be running.
    pub fn add(id: Id, address: impl Into<String>, role: JoinAs) -> Self {
        Self::new(Admin::AddMember {
            id: id.into(),
            address: address.into(),
            voter: role == JoinAs::Voter,
            standby: role == JoinAs::Standby,
            force: false,
        })
    }

    /// Makes a learner a voter as soon as it has caught up.
    pub fn promote(id: Id) -> Self {
        Self::new(Admin::PromoteMember { id: id.into() })
    }

    /// Makes a learner a standby, or an ordinary learner again.
    pub fn set_standby(id: Id, standby: bool) -> Self {
        Self::new(Admin::SetStandby {
            id: id.into(),
            standby,
        })
    }

    /// Sets the leadership priority of a member, which is 0 by default. When a voter with a higher
    /// priority than the leader has kept up with the log for ten election timeouts, the leader
    /// transfers leadership to it.
    pub fn set_priority(id: Id, priority: u8) -> Self {
        Self::new(Admin::SetPriority {
            id: id.into(),
            priority,
        })
    }

    /// Changes the address of a member, which must already respond at the new address.
    pub fn set_address(id: Id, address: impl Into<String>) -> Self {
        Self::new(Admin::UpdateMember {
            id: id.into(),
            address: address.into(),
            force: false,
        })
    }

    /// Removes a member. A quorum of the remaining voters must be responding.
    pub fn remove(id: Id) -> Self {
        Self::new(Admin::RemoveMember {
            id: id.into(),
            force: false,
        })
    }

    /// Pauses the automatic replacement of dead voters by standbys for `time`, which can be at most
    /// a day. Zero ends a pause.
    pub fn pause_replacements(time: Duration) -> Self {
        let pause_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Self::new(Admin::PauseReplacements { pause_ms })
    }

    /// Sets whether to make the change regardless of which members respond. A forced
    /// [`add`](Self::add) also replaces a member that is still running.
    pub fn force(mut self, is_forced: bool) -> Self {
        if let Admin::AddMember { force, .. }
        | Admin::UpdateMember { force, .. }
        | Admin::RemoveMember { force, .. } = &mut self.0
        {
            *force = is_forced;
        }
        self
    }
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Changes the membership. It is safe to repeat a change, because it does nothing if it has
    /// already been made.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn change_members<Id: From<u64>>(
        &self,
        change: MemberChange<Id>,
    ) -> Result<Members<Id>, AdminError<P::Error>> {
        let is_removal = matches!(change.0, Admin::RemoveMember { .. });
        let deadline = self.deadline();
        let reply = match self.admin(change.0.clone()).await {
            // Repeat a removal whose connection was lost: the removed node may have forwarded the
            // request, and the leader has disconnected that node.
            Err(AdminError::Unknown(failure))
                if is_removal && matches!(failure.cause, Cause::Endpoint(_)) =>
            {
                let client = self.timeout(deadline.saturating_duration_since(Instant::now()));
                match client.admin(change.0).await {
                    Ok(AdminReply::Members { members, .. }) => AdminReply::Members {
                        changed: true,
                        members,
                    },
                    _ => return Err(AdminError::Unknown(failure)),
                }
            }
            result => result?,
        };

        match reply {
            AdminReply::Members { changed, members } => Ok(Members {
                changed,
                members: member_infos(&members),
            }),
            _ => Err(AdminError::Unknown(Cause::Protocol.into())),
        }
    }

    /// Transfers leadership to a member, or to the most suitable one. Returns the id of that member
    /// when it leads.
    ///
    /// # Errors
    /// See [`AdminError`]. The outcome is unknown if the member has not taken over in time.
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, AdminError<P::Error>> {
        let deadline = self.deadline();
        let client = self.until(deadline);
        let to = client.begin_leadership_transfer(to).await?;

        let mut pause = PollPause::up_to(RETRY_DELAY);
        loop {
            // A member that hangs must not use up the time.
            let overview = client.overview_of_live_nodes(STATUS_TIMEOUT).await;
            if overview.leader().is_some_and(|leader| leader.id == to) {
                return Ok(to);
            }
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(AdminError::Unknown(Cause::Deadline.into()));
            }
            pause.wait().await;
        }
    }

    /// Like [`transfer_leadership`](Self::transfer_leadership), but returns when the transfer has
    /// begun. It may still fail.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn begin_leadership_transfer(
        &self,
        to: Option<u64>,
    ) -> Result<u64, AdminError<P::Error>> {
        // Reject the id 0, which in the request would let the leader choose the target.
        if to == Some(0) {
            let reason = "there is no node 0".to_owned();
            return Err(AdminError::Rejected(RequestError::Invalid(reason)));
        }

        let to = to.unwrap_or(0);
        match self.admin(Admin::TransferLeadership { to }).await? {
            AdminReply::Transferring { to } => Ok(to),
            _ => Err(AdminError::Unknown(Cause::Protocol.into())),
        }
    }
}
