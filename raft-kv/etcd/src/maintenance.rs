//! The Maintenance service (status, alarms, hashes, snapshots, defragmentation and leadership
//! transfer), and gRPC's health check.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use raft_kv_api::{
    Admin, AdminReply, Alarm, AlarmKind, CommandReply, Header, KeyRange, NodeStatus, Operation,
    Query, RevisionError, SetAlarm,
};
use raft_kv_client::raw::{
    NO_KEYS, PollPause, admin, backup_from_first_endpoint, read_from_first_endpoint,
    status_with_header, write,
};
use raft_kv_client::{BackupStream, Client, EndpointState, ReadError, raw};
use raft_node_protocol::Availability;
use raft_node_protocol::etcdctl_padding::etcd_padding;
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::{
    BAD_TRANSFEREE, CATCHING_UP, INVALID_DOWNGRADE, MESSAGE_TOO_LARGE, NO_DOWNGRADE_IN_PROGRESS,
    NO_LEADER, NO_MAJORITY_FOR_BACKUP, NOT_DEFRAGMENTED, NOT_LEADER, STOPPING, Status,
    TRANSFER_TIMED_OUT, UNEXPECTED_REPLY,
};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, HashKvRequest, HashKvResponse, HashRequest, HashResponse, HeaderResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse};
use crate::put_delete_compact::{clamp_to_unsigned, to_etcd_key_value};
use crate::range_pages::RangePages;
use crate::read_mode::ReadMode;
use crate::response_body::{ResponseMessages, encode_first_message_part};
use crate::{Call, ResponseSender, VERSION, spawn_stream};

/// The longest pause of a waiting call between two polls of this node's status.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The field number of `SnapshotResponse::blob`.
const BLOB_FIELD: u32 = 3;

/// How long `Status` and `MemberList` wait for this node to catch up, before they check whether it
/// is stuck.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between further checks whether this node is stuck.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The status of the node that the client is connected to.
pub(crate) async fn local_status(client: &Client) -> Result<(Header, NodeStatus), Status> {
    let local_address = client.endpoints().first().map_or("", String::as_str);
    let status = status_with_header(client, local_address).await;
    status.map_err(|state| match state {
        EndpointState::Error(error) => error.into(),
        // Report any other failure as "no leader", after which etcd's clients try another node.
        _ => NO_LEADER,
    })
}

/// Polls the status of this node until it satisfies `is_reached`.
pub(crate) async fn wait_for_status(
    client: &Client,
    is_reached: impl Fn(&NodeStatus) -> bool,
) -> Result<(Header, NodeStatus), Status> {
    let mut pause = PollPause::up_to(STATUS_POLL_INTERVAL);
    loop {
        let (header, status) = local_status(client).await?;
        if is_reached(&status) {
            return Ok((header, status));
        }
        pause.wait().await;
    }
}

/// Waits until this node has caught up, or cannot catch up by itself. Operators need the status of
/// a stuck node most.
pub(crate) async fn wait_until_readable_or_stuck(call: &Call) -> Result<(), Status> {
    let time_left = call
        .effective_deadline
        .saturating_duration_since(Instant::now());
    let mut pause = CATCH_UP_TIMEOUT.min(time_left / 2);
    loop {
        if timeout(pause, call.wait_until_readable()).await.is_ok() {
            return Ok(());
        }

        let (_, status) = local_status(&call.client).await?;
        let is_behind_others = !status.is_leader() && !status.is_forming();
        // Stop waiting if this node has no committed entry left to apply, or a full disk.
        // Otherwise it is still replaying its log, which finishes by itself.
        if is_behind_others && (status.applied >= status.commit || status.has_full_disk()) {
            return Ok(());
        }
        pause = CATCH_UP_POLL_INTERVAL;
    }
}

pub(crate) async fn status(call: Call, _: StatusRequest) -> Result<StatusResponse, Status> {
    wait_until_readable_or_stuck(&call).await?;
    let availability = call.availability();
    let (header, status) = local_status(&call.client).await?;
    let leader = status.leader.as_ref().map_or(0, |leader| leader.node);

    let mut errors = Vec::new();
    if leader == 0 {
        errors.push(NO_LEADER.text.into_owned());
    }
    match availability {
        Availability::Serving => {}
        Availability::CatchingUp => errors.push(CATCHING_UP.text.into_owned()),
        Availability::Excluded(exclusion) => errors.push(Status::from(exclusion).text.into_owned()),
    }
    for Alarm { member, kind } in status.alarms_in_force() {
        // List each alarm in etcd's exact format, because scripts search for that text.
        errors.push(format!("memberID:{member} alarm:{}", kind.name()));
    }

    let quota = status.quota_use();
    let is_learner = |member: &raft_kv_api::MemberStatus| member.id == status.id && !member.voter;
    Ok(StatusResponse {
        header: call.response_header(&header, header.revision),
        version: VERSION.to_owned(),
        // Report the used quota as the database size, because scripts compare it with the quota,
        // and defragment if less of it is in use.
        db_size: quota.used_bytes.max(1).cast_signed(),
        leader,
        raft_index: status.last.max(1),
        raft_term: status.term,
        raft_applied_index: status.applied.max(1),
        errors,
        db_size_in_use: status.state_bytes.max(1).cast_signed(),
        is_learner: status.members.iter().any(is_learner),
        storage_version: VERSION.to_owned(),
        db_size_quota: quota.limit_bytes.cast_signed(),
    })
}

/// Lists, raises or disarms alarms.
pub(crate) async fn alarm(call: Call, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    let action = AlarmAction::try_from(request.action).map_err(Status::invalid_argument)?;
    let kind = match AlarmType::try_from(request.alarm).map_err(Status::invalid_argument)? {
        AlarmType::None => None,
        AlarmType::Nospace => Some(AlarmKind::NoSpace),
        AlarmType::Corrupt => Some(AlarmKind::Corrupt),
    };

    let (header, alarms) = match (action, kind) {
        (AlarmAction::Get, _) => {
            let header = call.linearizable_header().await?;
            let mut alarms = all_alarms(&call).await?;
            // In a listing, the type `None` means all types.
            alarms.retain(|alarm| kind.is_none_or(|kind| kind == alarm.kind));
            (header, alarms)
        }
        // There is no alarm to raise or disarm, but the response still needs a header.
        (_, None) => (call.linearizable_header().await?, BTreeSet::new()),
        (_, Some(kind)) => {
            let member = request.member_id;
            let is_raised = action == AlarmAction::Activate;
            let alarm = Alarm { member, kind };
            let set = Operation::SetAlarm(SetAlarm { alarm, is_raised });
            let (header, CommandReply::AlarmSet { changed }) = write(&call.client, set).await?
            else {
                return Err(UNEXPECTED_REPLY);
            };

            // A raised alarm is always listed. A disarmed one is listed only if it had been raised.
            let mut listed = BTreeSet::new();
            if is_raised || changed {
                listed.insert(alarm);
            }
            (header, listed)
        }
    };

    let alarms = alarms.into_iter().map(|alarm| AlarmMember {
        member_id: alarm.member,
        alarm: match alarm.kind {
            AlarmKind::NoSpace => AlarmType::Nospace as i32,
            AlarmKind::Corrupt => AlarmType::Corrupt as i32,
        },
    });
    Ok(AlarmResponse {
        header: call.response_header(&header, header.revision),
        alarms: alarms.collect(),
    })
}

/// Returns the alarms that admins have raised, and `NOSPACE` for each node without space. Only this
/// node and the leader are asked, because any other node may not respond.
async fn all_alarms(call: &Call) -> Result<BTreeSet<Alarm>, Status> {
    let (_, local) = local_status(&call.client).await?;
    let leader = match &local.leader {
        Some(leader) if leader.node != local.id => {
            raw::status(&call.client, &leader.address).await.ok()
        }
        _ => None,
    };
    // Prefer the leader's status: this node may not have applied the latest alarm changes.
    let freshest_status = leader.as_ref().unwrap_or(&local);

    let full_members = freshest_status
        .members
        .iter()
        .filter(|member| member.has_full_disk && freshest_status.is_responsive(member));
    let mut alarms = freshest_status.alarms_in_force();
    alarms.extend(local.space_alarm());
    alarms.extend(full_members.map(|member| Alarm {
        member: member.id,
        kind: AlarmKind::NoSpace,
    }));
    Ok(alarms)
}

/// Hashes the key-values that this node has at a revision. Scripts compare the hashes of all nodes.
pub(crate) async fn hash_keys(
    call: Call,
    request: HashKvRequest,
) -> Result<HashKvResponse, Status> {
    call.wait_until_readable().await?;
    let call = call.without_default_timeout();
    let all_keys = Query {
        revision: clamp_to_unsigned(request.revision),
        ..Query::new(KeyRange::Prefix(Bytes::new()))
    };
    // Confirm the permissions with a quorum: this node alone cannot tell whether the sender lacks
    // them, or whether it has not applied them yet.
    if (call.front_end.clients.auth_callbacks().is_auth_enabled)() {
        call.confirm_read_permission(all_keys.keys.clone()).await?;
    }

    let mut pages = RangePages::new(all_keys, ReadMode::LocalOnly);
    // Seed the hash as etcd does, so that an empty store has the same hash, and not 0, which JSON
    // would omit.
    let mut hash = crc32c::crc32c(b"key");
    let mut encoded = Vec::new();
    loop {
        let _permit = call.acquire_large_read_permit().await;
        let Some(kvs) = pages.next_page(&call).await? else {
            break;
        };

        encoded.clear();
        for kv in kvs.into_iter().map(to_etcd_key_value) {
            kv.encode_length_delimited(&mut encoded)
                .expect("a vector grows as needed");
        }
        hash = crc32c::crc32c_append(hash, &encoded);
    }

    // Find the compacted revision by reading revision 1: the error names the oldest revision.
    let first_revision = Query {
        revision: 1,
        ..Query::new(NO_KEYS)
    };
    let compact_revision = match read_from_first_endpoint(&call.client, first_revision, false).await
    {
        Err(ReadError::Revision(RevisionError::Compacted { oldest })) => oldest.cast_signed(),
        _ => -1,
    };

    let (header, _) = pages.build_reply(Vec::new());
    Ok(HashKvResponse {
        header: call.response_header(&header, header.revision),
        hash,
        compact_revision,
        hash_revision: pages.revision().cast_signed(),
    })
}

pub(crate) async fn hash(call: Call, _: HashRequest) -> Result<HashResponse, Status> {
    let HashKvResponse { header, hash, .. } = hash_keys(call, HashKvRequest::default()).await?;
    Ok(HashResponse { header, hash })
}

/// Serves `Snapshot`: streams a backup in a form that `etcdctl` accepts. This node creates the
/// backup if it can, even without a quorum.
pub(crate) async fn snapshot(call: Call, _: SnapshotRequest) -> Result<ResponseMessages, Status> {
    let client = call.without_deadline().client;
    let backup = match backup_from_first_endpoint(&client).await {
        Ok(backup) => Ok(backup),
        // Fall back to the leader: this node may be far behind, or lack the sender's permissions.
        Err(_) => client.backup().await.map_err(Status::from),
    };
    // Replace the error "no leader", after which etcd's client would retry for ever.
    let backup = backup.map_err(|error| {
        if error == NO_LEADER {
            NO_MAJORITY_FOR_BACKUP
        } else {
            error
        }
    })?;

    let memory = call.stream_memory();
    let send = |_, replies| send_backup(backup, replies);
    Ok(ResponseMessages::Stream(spawn_stream(
        call, memory, 1, send,
    )))
}

async fn send_backup(mut backup: BackupStream, replies: ResponseSender) -> Result<(), Status> {
    let mut sha256 = Sha256::new();
    while let Some(chunk) = backup.next().await? {
        let hashed = chunk.clone();
        // Hash on a blocking thread, because a chunk takes milliseconds, and would block other
        // tasks.
        let hashing = spawn_blocking(move || {
            sha256.update(hashed);
            sha256
        });
        // Send 1 as the remaining size, which is still unknown. Clients only compare it with 0.
        send_blob(&replies, chunk, 1).await?;
        sha256 = hashing.await.map_err(|_| STOPPING)?;
    }

    let mut trailer = etcd_padding(backup.received());
    sha256.update(&trailer);
    trailer.extend(sha256.finalize());
    send_blob(&replies, trailer.into(), 0).await
}

/// Sends a `SnapshotResponse` with the blob as its last field, so that the blob is not copied.
async fn send_blob(
    replies: &ResponseSender,
    blob: Bytes,
    remaining_bytes: u64,
) -> Result<(), Status> {
    let mut blob_prefix = Vec::new();
    encode_key(BLOB_FIELD, WireType::LengthDelimited, &mut blob_prefix);
    encode_varint(blob.len() as u64, &mut blob_prefix);

    let fields = SnapshotResponse {
        remaining_bytes,
        version: VERSION.to_owned(),
        ..SnapshotResponse::default()
    };
    let first = encode_first_message_part(&fields, blob_prefix.len() + blob.len());
    let chunks = [first.ok_or(MESSAGE_TOO_LARGE)?, blob_prefix.into(), blob];
    replies.send_lazily(chunks.into_iter()).await;
    Ok(())
}

/// Serves `Downgrade`, which always fails: there is no older release of etcd to go back to.
pub(crate) async fn downgrade(
    _: Call,
    request: DowngradeRequest,
) -> Result<HeaderResponse, Status> {
    Err(match request.action() {
        DowngradeAction::Cancel => NO_DOWNGRADE_IN_PROGRESS,
        DowngradeAction::Validate | DowngradeAction::Enable => INVALID_DOWNGRADE,
    })
}

/// Serves `MoveLeader`: transfers leadership, and waits until this node knows that the target
/// leads.
pub(crate) async fn move_leader(
    call: Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    let (_, status) = local_status(&call.client).await?;
    if !status.is_leader() {
        return Err(NOT_LEADER);
    }
    let target_id = request.target_id;
    let mut members = status.members.iter();
    if !members.any(|member| member.id == target_id && member.voter) {
        return Err(BAD_TRANSFEREE);
    }

    let response = MoveLeaderResponse { header: None };
    // As in etcd, a transfer to the current leader succeeds.
    if target_id == status.id {
        return Ok(response);
    }

    raw::begin_leadership_transfer(&call.client, Some(target_id)).await?;
    // Wait until the target leads, as etcd does. Our leader replies when the transfer begins.
    let transferred = async {
        let mut pause = PollPause::up_to(STATUS_POLL_INTERVAL);
        loop {
            let status = local_status(&call.client).await;
            let leader = status.ok().and_then(|(_, status)| status.leader);
            if leader.is_some_and(|leader| leader.node == target_id) {
                return response;
            }
            pause.wait().await;
        }
    };
    let transferred = timeout_at(call.effective_deadline, transferred).await;
    transferred.map_err(|_| TRANSFER_TIMED_OUT)
}

/// Serves `Defragment`: frees the disk space of the compacted history on this node.
pub(crate) async fn defragment(
    call: Call,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Status> {
    // Catch up first: a node that is far behind would not apply the entries appended below.
    call.wait_until_readable().await?;

    // Append a no-op entry. It proves that the sender is an admin, and follows all compactions.
    let entry_index = append_admin_entry(&call).await?;
    let (done_sender, is_done) = oneshot::channel();
    (call.front_end.defragment)(entry_index, done_sender);

    // Append a second entry for the node to take its snapshot at, because it may already have a
    // snapshot at the first one.
    append_admin_entry(&call).await?;
    let is_done = tokio::select! {
        is_done = is_done => is_done.map_err(|_| STOPPING)?,
        Some(exclusion) = call.wait_until_excluded() => return Err(exclusion.into()),
    };

    if !is_done {
        return Err(NOT_DEFRAGMENTED);
    }
    Ok(DefragmentResponse { header: None })
}

/// Appends an entry that changes nothing, and returns its index. Only admins may do that.
async fn append_admin_entry(call: &Call) -> Result<u64, Status> {
    match admin(&call.client, Admin::HashState).await? {
        AdminReply::Hashing { at } => Ok(at),
        _ => Err(UNEXPECTED_REPLY),
    }
}

pub(crate) async fn health_check(
    _: Call,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Status> {
    if !request.service.is_empty() {
        return Err(Status::new(super::error::Code::NotFound, "unknown service"));
    }
    let status = ServingStatus::Serving as i32;
    Ok(HealthCheckResponse { status })
}
