//! The `lease` command, and the leases that `put` and `txn` grant for `--ttl`.

use std::time::Duration;

use clap::Subcommand;
use raft_kv_client::advanced;
use raft_kv_client::api::{LeaseId, LeaseInfo, Rejection};
use raft_kv_client::{Client, Lease, LeaseError, WriteError, WriteRejection};
use raft_kv_command_line::duration;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::arg_parsers::{format_lease_id, parse_nonzero_lease_id, parse_ttl};
use crate::context::{Context, RETRY_INTERVAL};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{add_json_field, bytes_json};

/// Manage leases, whose keys are deleted when the lease expires
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Example:
  id=$(raft-cli lease grant 30s) && raft-cli put workers/7 10.0.0.7 --lease $id
  raft-cli lease keep-alive $id                      renew it once
  raft-cli lease keep-alive $id --repeat             renew it until interrupted")]
pub(crate) enum LeaseCommand {
    /// Create a lease, and print its id
    Grant {
        /// Time to live (TTL), from 1s to 366d, such as 30s; a plain number means seconds
        #[arg(value_parser = parse_ttl)]
        ttl: Duration,
    },
    /// Renew a lease once, and print its time to live
    #[command(alias = "renew")]
    KeepAlive {
        /// Lease id, as printed by `lease grant` or after the last slash of a lock's key
        #[arg(value_parser = parse_nonzero_lease_id)]
        id: LeaseId,
        /// Keep renewing until interrupted
        #[arg(long)]
        repeat: bool,
        /// Accepted for compatibility with etcdctl; this is the default
        #[arg(long, hide = true, conflicts_with = "repeat")]
        once: bool,
    },
    /// Revoke a lease, and print how many keys were deleted
    Revoke {
        /// Lease id, as printed by `lease grant` or after the last slash of a lock's key
        #[arg(value_parser = parse_nonzero_lease_id)]
        id: LeaseId,
    },
    /// Show a lease and its keys
    #[command(alias = "timetolive")]
    Show {
        /// Lease id, as printed by `lease grant` or after the last slash of a lock's key
        #[arg(value_parser = parse_nonzero_lease_id)]
        id: LeaseId,
    },
    /// List all leases
    #[command(visible_alias = "ls")]
    List,
}

pub(super) async fn lease(context: &mut Context, command: LeaseCommand) -> Outcome {
    match command {
        LeaseCommand::Grant { ttl } => grant(context, ttl).await,
        LeaseCommand::KeepAlive { id, repeat, .. } => keep_alive(context, id, repeat).await,
        LeaseCommand::Revoke { id } => revoke(context, id).await,
        LeaseCommand::Show { id } => show_lease(context, id).await,
        LeaseCommand::List => list_leases(context).await,
    }
}

async fn grant(context: &mut Context, ttl: Duration) -> Outcome {
    let lease = context.client().grant(ttl).await?;
    let (id, ttl) = (lease.id(), lease.ttl());
    let json = lease_json(id, ttl);
    Ok(context.output.write_result(format_lease_id(id), &json)?)
}

async fn keep_alive(context: &mut Context, id: LeaseId, repeat: bool) -> Outcome {
    let renewed = context.client().keep_alive(id).await;
    let ttl = renewed.map_err(|error| renewal_failure(id, error))?;
    if !repeat {
        return print_renewal(context, id, ttl);
    }

    // Renew in a separate task: printing blocks while nobody reads the output, and the lease could
    // expire meanwhile.
    let (renewed, mut renewals) = watch::channel(ttl);
    let mut task = JoinSet::new();
    task.spawn(renew_until_ended(
        context.client(),
        context.global.timeout,
        id,
        renewed,
    ));

    print_renewal(context, id, ttl)?;
    while renewals.changed().await.is_ok() {
        let ttl = *renewals.borrow_and_update();
        print_renewal(context, id, ttl)?;
    }

    // Return the failure of the renewal task, which never ends for another reason.
    match task.join_next().await {
        Some(Ok(failure)) => Err(failure),
        _ => Err(Failure::new(Exit::Other, "the lease is no longer renewed")),
    }
}

fn print_renewal(context: &mut Context, id: LeaseId, ttl: Duration) -> Outcome {
    let output = &mut context.output;
    output.write_result(duration::to_argument(ttl), &lease_json(id, ttl))?;
    Ok(output.flush()?)
}

/// Renews a lease until it expires or is revoked. Retries during an outage, which is probably
/// short, because the first renewal has succeeded.
async fn renew_until_ended(
    client: Client,
    timeout: Duration,
    id: LeaseId,
    renewed: watch::Sender<Duration>,
) -> Failure {
    loop {
        let ttl = *renewed.borrow();
        // Wake up early if the client stops: the next renewal may be days away, and the lease does
        // not outlive its cluster.
        let _ = tokio::time::timeout(ttl / 3, advanced::wait_for_permanent_failure(&client)).await;

        // Limit each renewal to a third of the TTL, so that a hanging one leaves time for a retry.
        let client = client.timeout(timeout.min(ttl / 3));
        let ttl = loop {
            match client.keep_alive(id).await {
                Ok(ttl) => break ttl,
                Err(LeaseError::Unavailable(failure)) if !failure.cause.is_cluster_mismatch() => {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return renewal_failure(id, error),
            }
        };
        renewed.send_replace(ttl);
    }
}

fn renewal_failure(id: LeaseId, error: LeaseError) -> Failure {
    match error {
        LeaseError::Ended => lease_not_found(id),
        LeaseError::Rejected(error) => Failure::rejected(&error),
        LeaseError::Unavailable(failure) => Failure::unavailable(&failure),
        other => Failure::new(Exit::Other, other.to_string()),
    }
}

async fn revoke(context: &mut Context, id: LeaseId) -> Outcome {
    let revoked = context.client().revoke(id).await.map_err(|error| {
        if is_no_such_lease(&error) {
            lease_not_found(id)
        } else {
            error.into()
        }
    })?;

    let count = revoked.count;
    let revision = revoked.revision;
    let json = json!({ "lease": format_lease_id(id), "ended": count, "revision": revision });
    Ok(context.output.write_result(count, &json)?)
}

async fn show_lease(context: &mut Context, id: LeaseId) -> Outcome {
    let Some(info) = context.client().lease_info(id).await? else {
        return Err(lease_not_found(id));
    };

    let output = &mut context.output;
    if output.is_json() {
        output.write_json(&lease_info_json(&info))?;
        return Ok(());
    }

    let ttl = Duration::from_millis(info.ttl_ms);
    output.write_line(format_args!("ttl\t{}", duration::to_argument(ttl)))?;
    if let Some(remaining_ms) = info.remaining_ms {
        let remaining = duration::to_argument(Duration::from_millis(remaining_ms));
        output.write_line(format_args!("remaining\t{remaining}"))?;
    }
    for key in &info.keys {
        output.write_key_fields(&[b"key", key])?;
    }
    Ok(())
}

async fn list_leases(context: &mut Context) -> Outcome {
    let leases = context.client().leases().await?;
    let output = &mut context.output;
    if output.is_json() {
        let leases: Vec<Value> = leases
            .iter()
            .map(|(id, ttl)| lease_json(*id, *ttl))
            .collect();
        output.write_json(&json!({ "leases": leases }))?;
        return Ok(());
    }

    for (id, ttl) in leases {
        let id = format_lease_id(id);
        output.write_line(format_args!("{id}\t{}", duration::to_argument(ttl)))?;
    }
    Ok(())
}

/// Grants the lease of a write with `--ttl`. The write is sent afterwards, so a failure here means
/// that nothing was written.
pub(super) async fn grant_for_write(context: &Context, ttl: Duration) -> Result<Lease, Failure> {
    let granted = context.client().grant(ttl).await;
    granted.map_err(|error| match error {
        WriteError::Unknown(failure) => Failure::unavailable(&failure),
        error => error.into(),
    })
}

/// Cleans up the lease of a failed write with `--ttl`.
pub(super) async fn clean_up_after_failed_write(
    context: &Context,
    lease: Option<Lease>,
    error: &WriteError,
) {
    // Keep the lease if the write's outcome is unknown, because the write may still be applied.
    if let Some(lease) = lease
        && !error.maybe_applied()
    {
        revoke_unused(context, lease).await;
    }
}

/// Revokes the lease of a write with `--ttl` that did not use it. If the cluster cannot be reached,
/// the lease expires.
pub(super) async fn revoke_unused(context: &Context, lease: Lease) {
    let _ = context.cleanup_client().revoke(lease.into_id()).await;
}

/// Whether a write failed because it names a lease that does not exist.
pub(super) fn is_no_such_lease(error: &WriteError) -> bool {
    let rejection = Rejection::NoSuchLease;
    *error == WriteError::Rejected(WriteRejection::Store(rejection))
}

pub(super) fn lease_not_found(id: LeaseId) -> Failure {
    let id = format_lease_id(id);
    Failure::new(Exit::NotFound, format!("there is no lease {id}"))
}

fn lease_json(id: LeaseId, ttl: Duration) -> Value {
    let mut object = json!({});
    add_lease_fields(&mut object, id, ttl);
    object
}

/// Adds the id and the time to live of a lease to a JSON object.
pub(super) fn add_lease_fields(object: &mut Value, id: LeaseId, ttl: Duration) {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    add_json_field(object, "lease", json!(format_lease_id(id)));
    add_json_field(object, "ttl_ms", json!(ttl_ms));
}

fn lease_info_json(info: &LeaseInfo) -> Value {
    json!({
        "lease": format_lease_id(info.lease),
        "ttl_ms": info.ttl_ms,
        "remaining_ms": info.remaining_ms,
        "keys": info.keys.iter().map(|key| bytes_json(key)).collect::<Vec<_>>(),
    })
}
