//! Admin commands: membership changes, leadership transfers, state hashes and scrubs.
//!
//! A node is added with the incarnation that it reports itself, over a connection made for this
//! purpose, so an operator cannot enter a wrong one. If no node responds, the member is unstarted
//! until one does. This module only makes those connections. The replica decides about each
//! [`MemberCommand`].

use std::time::Duration;

use raft_core::{ClusterId, Index, NodeId};
use raft_net_tcp::{CloseReason, ConnectError, Refusal, Role};
use raft_node_protocol::access::{AUDIT_TARGET, Caller};
use raft_node_protocol::{Admin, AdminReply, Command, ProblemKind, Protocol, RequestError, wire};
use raft_node_replica::{
    ContactedNode, Freshness, MemberCommand, NewMemberRole, NotApplied, ReadRequest, WriteFailure,
};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tracing::info;

use super::Clients;
use super::node_loop_requests::{
    ChangeOutcome, LoopRequest, ReadWaiter, RequestQueue, WriteWaiter,
};
use super::response::not_applied_error;
use crate::config::check_address;
use crate::monitoring::status::member_statuses;
use crate::service::{BackendOf, ErrorOf, NodePermission, ProtocolOf, Service};

/// How long a membership change may be deferred, as for an earlier one. Then the client must retry.
const PENDING_CHANGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout for connecting to a node that is being added. `etcdctl` waits 5 s for the whole
/// command.
const NEW_NODE_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of probing an address for a running node.
enum ProbeResult {
    Found(ContactedNode),
    /// No node responds at the address. Contains the connection error.
    Unreachable(String),
}

/// Authorizes and executes an admin command, and writes its audit record.
pub(super) async fn run<S: Service>(
    clients: &Clients<S>,
    inbox: &RequestQueue<S>,
    caller: &Caller,
    admin: Admin,
) -> Result<AdminReply, ErrorOf<S>> {
    // Each node scrubs its own files, so this node need not be the leader.
    if matches!(admin, Admin::Scrub { .. }) {
        return execute(clients, inbox, caller, admin).await;
    }

    // Check the permissions again: the command has waited for the admin lock, and a new leader may
    // have admitted it with outdated permissions.
    let user = caller.clone();
    read_state(inbox, Freshness::Linearizable, move |backend| {
        S::authorize(backend, &user, NodePermission::Admin)
    })
    .await??;

    // A transfer to this node is a no-op, because the read above has confirmed that it leads.
    let own_id = clients.observed().header.node;
    if admin == (Admin::TransferLeadership { to: own_id }) {
        return Ok(AdminReply::Transferring { to: own_id });
    }

    let command = admin.clone();
    let reply = execute(clients, inbox, caller, admin).await?;
    write_audit_record(caller, &command, &reply);
    Ok(reply)
}

/// Writes the audit record for a command that has changed the cluster.
fn write_audit_record(caller: &Caller, command: &Admin, reply: &AdminReply) {
    let (action, node, address) = match (command, reply) {
        // Write no audit record for a command that has changed nothing.
        (_, AdminReply::Members { changed: false, .. }) => return,
        (Admin::AddMember { address, .. }, AdminReply::Members { members, .. }) => {
            // Look up the new member by its address, because the command need not contain its id.
            let added = members.iter().find(|member| member.address == *address);
            ("add member", added.map_or(0, |node| node.id), Some(address))
        }
        (Admin::PromoteMember { id }, _) => ("promote member", *id, None),
        (Admin::UpdateMember { id, address, .. }, _) => ("update member", *id, Some(address)),
        (Admin::RemoveMember { id, .. }, _) => ("remove member", *id, None),
        (Admin::SetStandby { id, standby: true }, _) => ("make standby", *id, None),
        (Admin::SetStandby { id, .. }, _) => ("make learner", *id, None),
        (Admin::SetPriority { id, .. }, _) => ("set priority", *id, None),
        (Admin::PauseReplacements { pause_ms: 0 }, _) => ("resume replacements", 0, None),
        (Admin::PauseReplacements { .. }, _) => ("pause replacements", 0, None),
        (Admin::AcceptDivergence, _) => ("accept divergence", 0, None),
        (_, AdminReply::Transferring { to }) => ("move leadership", *to, None),
        _ => return,
    };

    let user = String::from_utf8_lossy(&caller.user);
    info!(target: AUDIT_TARGET, %user, action, node, address);
}

/// Executes an admin command that the caller is authorized to send.
async fn execute<S: Service>(
    clients: &Clients<S>,
    inbox: &RequestQueue<S>,
    caller: &Caller,
    admin: Admin,
) -> Result<AdminReply, ErrorOf<S>> {
    let change = match admin {
        Admin::AddMember {
            id,
            address,
            voter,
            standby,
            force,
        } => {
            let role = match (voter, standby) {
                (false, false) => NewMemberRole::Learner,
                (false, true) => NewMemberRole::Standby,
                (true, false) => NewMemberRole::Voter,
                (true, true) => {
                    return Err(RequestError::Invalid("a standby cannot be a voter".into()));
                }
            };
            build_add_member_command(clients, id, address, role, force)
                .await
                .map_err(not_applied_error)?
        }
        Admin::PromoteMember { id } => MemberCommand::Promote { id },
        Admin::UpdateMember { id, address, force } => {
            // Unless forced, probe the new address first, because a wrong one would cut the member
            // off.
            let node = if force {
                None
            } else {
                Some(probe_moved_node(clients, id, &address).await)
            };
            check_address(&address, clients.uses_tcp)
                .map_err(|error| RequestError::Invalid(error.to_string()))?;
            MemberCommand::Update { id, address, node }
        }
        Admin::RemoveMember { id, force } => MemberCommand::Remove { id, force },
        Admin::SetStandby { id, standby } => MemberCommand::SetStandby { id, standby },
        Admin::SetPriority { id, priority } => MemberCommand::SetPriority { id, priority },
        Admin::PauseReplacements { pause_ms } => MemberCommand::PauseReplacements { pause_ms },
        Admin::TransferLeadership { to } => return transfer_leadership(inbox, to).await,
        Admin::HashState => return hash_state(inbox, caller, Command::hash_state()).await,
        Admin::AcceptDivergence => {
            return hash_state(inbox, caller, Command::accept_divergence()).await;
        }
        Admin::Scrub { start } => return scrub(clients, inbox, caller, start).await,
    };

    change_members(inbox, change).await
}

/// Waits until this node has applied everything that was acknowledged before the call (thesis
/// §6.4), and reads the state. `freshness` says whether the node must be the leader.
pub(super) async fn read_state<S: Service, T: Send + 'static>(
    inbox: &RequestQueue<S>,
    freshness: Freshness,
    inspect: impl FnOnce(&BackendOf<S>) -> T + Send + 'static,
) -> Result<T, ErrorOf<S>> {
    let (reply, result) = oneshot::channel();
    let read = ReadRequest {
        freshness,
        min_applied: Index::ZERO,
        waiter: ReadWaiter::Internal(Box::new(move |state| {
            let _ = reply.send(state.map(inspect));
        })),
    };
    let batch = LoopRequest::Batch {
        writes: Vec::new(),
        reads: vec![read],
    };

    call_node_loop(inbox, batch, result)
        .await?
        .map_err(not_applied_error)
}

/// Builds the command that adds the node at `address`, whether that node is running or not.
async fn build_add_member_command<S: Service>(
    clients: &Clients<S>,
    id: u64,
    address: String,
    role: NewMemberRole,
    force: bool,
) -> Result<MemberCommand, NotApplied> {
    // Probe the node, because only the node itself knows the incarnation of its data directory.
    Ok(match probe_node(clients, id, &address).await? {
        ProbeResult::Found(node) => MemberCommand::Add {
            node,
            has_explicit_id: id != 0,
            address,
            role,
            force,
        },
        ProbeResult::Unreachable(unreachable_reason) => MemberCommand::AddUnstarted {
            id: (id != 0).then_some(NodeId(id)),
            address,
            role,
            unreachable_reason,
        },
    })
}

/// Connects to a member at its new address, to learn its identity.
async fn probe_moved_node<S: Service>(
    clients: &Clients<S>,
    id: u64,
    address: &str,
) -> Result<ContactedNode, NotApplied> {
    match probe_node(clients, id, address).await? {
        ProbeResult::Found(node) => Ok(node),
        // Return a retryable error, because the node may have just been started.
        ProbeResult::Unreachable(reason) => Err(NotApplied::NotNow(Box::new(
            ProblemKind::NeedsForce.with_text(format!(
                "node {id} cannot be reached: {reason}; start it there first"
            )),
        ))),
    }
}

/// Connects to the node at `address` to learn its identity. The node must have this `id`, unless
/// `id` is 0.
async fn probe_node<S: Service>(
    clients: &Clients<S>,
    id: u64,
    address: &str,
) -> Result<ProbeResult, NotApplied> {
    check_address(address, clients.uses_tcp)
        .map_err(|error| NotApplied::Rejected(error.to_string()))?;
    let cluster = ClusterId(clients.observed().header.cluster);

    let node = match id {
        0 => "the node".to_owned(),
        id => format!("node {id}"),
    };
    let wrong_cluster_error = |theirs: [u8; 16]| {
        let theirs = ClusterId(theirs);
        NotApplied::Conflict(Box::new(ProblemKind::MustJoin.with_text(format!(
            "{node} at {address} belongs to cluster {theirs}, but this is cluster {cluster}; to add the node here, let it join with a new data directory"
        ))))
    };

    let mut dialer = clients.dialer.get().ok_or(NotApplied::Stopping)?.clone();
    // Use a separate connect timeout, because there is only one attempt, and the node may be far
    // away.
    dialer.config.connect_timeout = NEW_NODE_CONNECT_TIMEOUT;
    // Connect as a client, because nodes refuse peers with their own id, and a leader may have to
    // connect to itself.
    let dial = match id {
        0 => dialer.dial(Role::Client),
        id => dialer.dial(Role::Client).expect_node(id),
    };

    let error = match dial.connect(address).await {
        Ok(link) if link.hello.identity.may_belong_to(cluster.0) => {
            return Ok(ProbeResult::Found(ContactedNode::from_hello(&link.hello)));
        }
        Ok(link) => return Err(wrong_cluster_error(link.hello.identity.cluster)),
        Err(error) => error,
    };
    let ConnectError::Handshake { reason, .. } = &error else {
        return Ok(ProbeResult::Unreachable(error.to_string()));
    };

    match reason {
        CloseReason::Remote(Refusal::WrongCluster { ours: theirs }) => {
            Err(wrong_cluster_error(*theirs))
        }
        // These errors are permanent. For example, the certificate is for another node.
        CloseReason::Tls(_)
        | CloseReason::Remote(Refusal::WrongNode { .. } | Refusal::Version { .. }) => {
            Err(NotApplied::Rejected(error.to_string()))
        }
        // A node runs at the address, but may be overloaded at the moment.
        CloseReason::Remote(_) => Err(NotApplied::NotNow(error.to_string().into())),
        // Treat other errors as "no node there": a proxy accepts connections even if nothing runs
        // behind it.
        _ => Ok(ProbeResult::Unreachable(error.to_string())),
    }
}

/// Proposes a membership change and waits until it is committed.
async fn change_members<S: Service>(
    inbox: &RequestQueue<S>,
    change: MemberCommand,
) -> Result<AdminReply, ErrorOf<S>> {
    let deadline = Instant::now() + PENDING_CHANGE_TIMEOUT;
    loop {
        let (reply, changed) = oneshot::channel();
        // Send the command again for each attempt, so that it is planned on the latest membership.
        let change = change.clone();
        match call_node_loop(
            inbox,
            LoopRequest::ChangeMembership { change, reply },
            changed,
        )
        .await?
        {
            ChangeOutcome::Done { changed, status } => {
                return Ok(AdminReply::Members {
                    changed,
                    members: member_statuses(&status),
                });
            }
            // Retry here, because most waits end within moments.
            ChangeOutcome::Deferred(_) if Instant::now() < deadline => {
                sleep(Duration::from_millis(20)).await;
            }
            ChangeOutcome::Deferred(reason) => {
                let problem =
                    ProblemKind::DetailsInStatus.with_text(format!("{reason}; try again soon"));
                return Err(RequestError::NotNow(problem.into()));
            }
            ChangeOutcome::Rejected(reason) => return Err(not_applied_error(reason)),
            ChangeOutcome::Unknown => return Err(RequestError::Unknown),
        }
    }
}

async fn transfer_leadership<S: Service>(
    inbox: &RequestQueue<S>,
    to: u64,
) -> Result<AdminReply, ErrorOf<S>> {
    let (reply, started) = oneshot::channel();
    let to = (to != 0).then_some(NodeId(to));
    match call_node_loop(
        inbox,
        LoopRequest::TransferLeadership { to, reply },
        started,
    )
    .await?
    {
        Ok(NodeId(to)) => Ok(AdminReply::Transferring { to }),
        Err(reason) => Err(not_applied_error(reason)),
    }
}

/// Proposes a `command` that makes every member hash its state at the same log index.
async fn hash_state<S: Service>(
    inbox: &RequestQueue<S>,
    caller: &Caller,
    command: Command<<ProtocolOf<S> as Protocol>::Operation>,
) -> Result<AdminReply, ErrorOf<S>> {
    let (reply, applied) = oneshot::channel();
    let command = wire::encode_command(&Command {
        principal: caller.user.clone(),
        ..command
    });
    let batch = LoopRequest::Batch {
        writes: vec![(command, WriteWaiter::Internal(reply))],
        reads: Vec::new(),
    };

    match call_node_loop(inbox, batch, applied).await? {
        Ok((at, _)) => Ok(AdminReply::Hashing { at: at.index.0 }),
        Err(WriteFailure::Unknown) => Err(RequestError::Unknown),
        Err(WriteFailure::NotApplied(reason)) => Err(not_applied_error(reason)),
    }
}

/// Returns this node's scrub report. Starts a scrub first if `start` is set.
async fn scrub<S: Service>(
    clients: &Clients<S>,
    inbox: &RequestQueue<S>,
    caller: &Caller,
    start: bool,
) -> Result<AdminReply, ErrorOf<S>> {
    let (reply, report) = oneshot::channel();
    let request = LoopRequest::Scrub {
        caller: caller.clone(),
        start,
        reply,
    };
    let scrub_report = call_node_loop(inbox, request, report).await??;

    if start {
        let user = String::from_utf8_lossy(&caller.user);
        let node = clients.observed().header.node;
        info!(target: AUDIT_TARGET, %user, action = "check files", node);
    }
    Ok(AdminReply::Scrub(scrub_report))
}

/// Sends a request to the node loop, and waits for its reply.
pub(super) async fn call_node_loop<S: Service, T>(
    inbox: &RequestQueue<S>,
    request: LoopRequest<S>,
    reply: oneshot::Receiver<T>,
) -> Result<T, ErrorOf<S>> {
    let stopping = || not_applied_error(NotApplied::Stopping);
    inbox.send(request).await.map_err(|_| stopping())?;
    // If the node loop ends without a reply, it may still have executed the request.
    reply.await.map_err(|_| RequestError::Unknown)
}
