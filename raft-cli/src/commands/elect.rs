//! The `elect` command: campaigns in an election, or observes its leader. With --observe, it runs
//! until it is interrupted; --timeout applies to the start.

use std::ffi::OsString;
use std::io::{self, Write};

use clap::Args;
use raft_kv_client::WatchError;
use raft_kv_client::api::KeyValue;
use serde_json::json;

use super::lock::{ExitResult, HoldArgs, LockRequest};
use super::watch::OutageReporter;
use crate::arg_parsers::{format_lease_id, non_empty_name_parser};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::bytes_json;

/// Campaign in a leader election, or observe its leader
///
/// An election is a lock whose holder publishes a VALUE, such as its address. COMMAND runs while
/// this client is the leader. See `raft-cli lock --help` for guarantees and exit statuses. COMMAND
/// gets the environment variables RAFT_ELECTION_NAME, RAFT_ELECTION_VALUE, RAFT_ELECTION_KEY,
/// RAFT_ELECTION_TOKEN, RAFT_ENDPOINTS, RAFT_TLS_DIR, RAFT_TOKEN_FILE and RAFT_TUNNEL.
///
/// With --observe, print the current leader and each new one. For a lock, this shows the
/// machine and process that hold it. As with `etcdctl elect`, the leader is the oldest key under
/// NAME/. A key that was put there without a lease leads until it is deleted.
#[derive(Args, Debug)]
#[command(
    override_usage = "raft-cli elect [OPTIONS] NAME VALUE [-- COMMAND...]\n       raft-cli elect [OPTIONS] --observe NAME",
    after_help = "\
Example:
  raft-cli elect scheduler 10.0.0.7:80 -- ./scheduler
  raft-cli elect scheduler \"$(hostname)\"
  raft-cli elect --observe scheduler"
)]
pub(crate) struct ElectArgs {
    /// Name of the election
    #[arg(value_parser = non_empty_name_parser())]
    name: OsString,
    /// Value to publish while leading, such as an address
    #[arg(required_unless_present = "observe", allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Print the current leader and each new one: token and value, or - if there is none
    #[arg(long, alias = "listen", short_alias = 'l', conflicts_with_all = ["value", "ttl", "try_once", "wait", "command"])]
    pub(crate) observe: bool,
    /// Print only the current leader; exit with status 3 if there is none
    #[arg(long, requires = "observe", conflicts_with = "value")]
    pub(super) once: bool,
    #[command(flatten)]
    hold: HoldArgs,
}

/// Campaigns in an election, and holds the leadership like a lock.
pub(crate) async fn elect(context: &mut Context, args: ElectArgs) -> ExitResult {
    let request = LockRequest {
        name: args.name,
        value: args.value,
        limit: 1,
        hold: args.hold,
    };
    request.run(context).await
}

/// `elect --observe`: prints the current leader of an election, and each new one.
pub(super) async fn observe(context: &mut Context, args: ElectArgs) -> Outcome {
    if !args.observe {
        let message = "the shell can only observe an election; to lead one, run `raft-cli elect`";
        return Err(Failure::usage(message));
    }

    let mut observer = context
        .client_without_deadline()
        .observe(args.name.into_encoded_bytes());
    let mut outages = OutageReporter::new(context);
    let mut leader = observer.next().await?;
    loop {
        print_leader(context, leader.as_ref())?;

        if args.once && leader.is_none() {
            return Err(
                Failure::new(Exit::NotFound, "this election has no leader").without_json_error()
            );
        }
        if args.once {
            return Ok(());
        }
        context.output.flush()?;

        let next = async {
            loop {
                match observer.next().await {
                    // Keep observing during an outage, because the first response has proven the
                    // endpoints right.
                    Err(WatchError::Unavailable(failure))
                        if !failure.cause.is_cluster_mismatch() => {}
                    Err(WatchError::Compacted { .. }) => {
                        let note = "some leaders may be missing here: the cluster no longer has all changes since the last one";
                        let _ = writeln!(io::stderr(), "note: {note}");
                    }
                    next => break next,
                }
            }
        };
        leader = outages.report_outages_during(next).await?;
    }
}

fn print_leader(context: &mut Context, leader: Option<&KeyValue>) -> Outcome {
    let output = &mut context.output;
    if output.is_json() {
        let leader = leader.map(|kv| {
            json!({
                "value": bytes_json(&kv.value), "token": kv.create_revision,
                "lease": format_lease_id(kv.lease)
            })
        });
        output.write_json(&json!({ "leader": leader }))?;
        return Ok(());
    }

    match leader {
        Some(kv) => {
            let token = kv.create_revision.to_string();
            output.write_fields(&[token.as_bytes(), &kv.value])?;
        }
        None => output.write_line("-")?,
    }
    Ok(())
}
