//! The `txn` command: runs a transaction that is given as JSON.

mod format;
mod strict;

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use raft_kv_client::api::{LeaseId, Put, Step, StepReply};
use raft_kv_client::{Lease, Transacted};
use serde_json::{Value, json};

use super::lease::{add_lease_fields, clean_up_after_failed_write, grant_for_write, revoke_unused};
use crate::arg_parsers::{format_lease_id, parse_ttl};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::input_files::read_document;
use crate::output::kv_json;

const AFTER_HELP: &str = r#"Format:
  {
    "if": [
      {"key": "a", "value": "1"},
      {"key": "a", "version": 3, "is": "<"},
      {"key": "b", "exists": false},
      {"key": "jobs/1f", "create_revision": 17}
    ],
    "then": [
      {"put": "a", "value": "2", "lease": "1f", "prev": true},
      {"delete": "tmp/", "prefix": true},
      {"get": "a", "limit": 10},
      {"txn": {"if": [], "then": [], "else": []}}
    ],
    "else": [{"get": "a"}]
  }
A condition compares "value", "create_revision", "mod_revision", "version" or
"lease" ("is": "=", "!=", "<" or ">"; the default is "="). It can also check
whether a key "exists". To write only while you hold a lock, compare the
"create_revision" of its key with the token. A "put" without a "lease" removes the
key's lease.
"delete" and "get" take "prefix", or an exclusive end "to". "get" also takes
"limit", "keys_only", "count" and "reverse". Keys and values are strings or
{"base64": "..."}. "txn" is a nested transaction. All conditions are checked
before the first write. Limits: 256 conditions, and 128 steps per branch.

Example:
  echo '{"if":[{"key":"a","exists":false}],"then":[{"put":"a","value":"1"}]}' | raft-cli txn"#;

/// Run an atomic transaction with conditions
///
/// The transaction is a JSON object with conditions in `if` and steps in `then` and `else`. All
/// three are optional. Print the branch that ran and its revision, then one line per step.
///
/// All changes get the same revision. If the transaction changes nothing, for example because it
/// puts a key and deletes it again, no revision is used. To write many keys, use `import`.
#[derive(Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct TxnArgs {
    /// File with the transaction [default: standard input]
    file: Option<OsString>,
    /// Create a lease with this TTL, and use it for every put that names no lease
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Exit with status 4 instead of 0 if a condition does not hold
    #[arg(long)]
    exit_code: bool,
}

pub(super) async fn txn(context: &mut Context, args: TxnArgs) -> Outcome {
    let file = args.file.unwrap_or_else(|| "-".into());
    // Detect JSON in the argument, or the error would be about a missing file with a strange name.
    if file.as_encoded_bytes().starts_with(b"{") {
        let message = "the transaction is read from a file or standard input, not from an argument";
        let hint = if context.is_shell {
            "save it in a file, and name that".to_owned()
        } else {
            let txn = context.output.cluster_options.append_to("raft-cli txn");
            format!("pass it through a pipe: printf %s \"$JSON\" | {txn}")
        };
        return Err(Failure::usage(message).hint(hint));
    }

    let text = read_document(context, &file)?;
    let mut parsed = format::parse(text.as_bytes())
        .map_err(|error| Failure::usage(error).hint("`txn --help` shows the format"))?;

    let then_uses_lease = !lease_fields_of_unleased_puts(&mut parsed.then).is_empty();
    let else_uses_lease = !lease_fields_of_unleased_puts(&mut parsed.otherwise).is_empty();
    let lease = match args.ttl {
        Some(_) if !then_uses_lease && !else_uses_lease => {
            let message = "--ttl has no effect: no step puts a key without a lease of its own";
            return Err(Failure::usage(message));
        }
        Some(ttl) => {
            let lease = grant_for_write(context, ttl).await?;
            let leases = [
                lease_fields_of_unleased_puts(&mut parsed.then),
                lease_fields_of_unleased_puts(&mut parsed.otherwise),
            ];
            for id in leases.into_iter().flatten() {
                *id = lease.id();
            }
            Some(lease)
        }
        None => None,
    };

    let mut transaction = context.client().transaction();
    for condition in parsed.conditions {
        transaction = transaction.only_if(condition);
    }
    for step in parsed.then {
        transaction = transaction.then(step);
    }
    for step in parsed.otherwise {
        transaction = transaction.otherwise(step);
    }

    let reply = match transaction.await {
        Ok(reply) => reply,
        Err(error) => {
            clean_up_after_failed_write(context, lease, &error).await;
            return Err(error.into());
        }
    };

    let uses_lease = if reply.succeeded {
        then_uses_lease
    } else {
        else_uses_lease
    };
    let printed = match lease {
        // Revoke the new lease if the branch that ran has not used it.
        Some(lease) if !uses_lease => {
            revoke_unused(context, lease).await;
            print_transaction(context, &reply, None)
        }
        lease => print_transaction(context, &reply, lease),
    };

    // Check the conditions before the result of printing, because a closed pipe would count as
    // success.
    if args.exit_code && !reply.succeeded {
        let message = "a condition does not hold, so the branch `else` ran";
        return Err(Failure::new(Exit::ConditionFailed, message).without_json_error());
    }
    printed
}

/// Returns the `lease` fields of all puts that name no lease, including nested puts.
fn lease_fields_of_unleased_puts(steps: &mut [Step]) -> Vec<&mut LeaseId> {
    let mut leases = vec![];
    for step in steps {
        match step {
            Step::Put(Put { lease, .. }) if *lease == 0 => leases.push(lease),
            Step::Transaction(nested) => {
                leases.extend(lease_fields_of_unleased_puts(&mut nested.then));
                leases.extend(lease_fields_of_unleased_puts(&mut nested.otherwise));
            }
            _ => {}
        }
    }
    leases
}

/// Prints the reply of a transaction. `lease` is the new lease of `--ttl`.
fn print_transaction(context: &mut Context, reply: &Transacted, lease: Option<Lease>) -> Outcome {
    let lease = lease.map(|lease| (lease.ttl(), lease.id()));

    if context.output.is_json() {
        let mut object = transaction_json(reply);
        if let Some((ttl, id)) = lease {
            add_lease_fields(&mut object, id, ttl);
        }
        context.output.write_json(&object)?;
        return Ok(());
    }

    let lease_suffix = lease.map_or(String::new(), |(_, id)| {
        format!(" lease {}", format_lease_id(id))
    });
    context.output.write_line(format_args!(
        "{} {}{lease_suffix}",
        branch_name(reply.succeeded),
        reply.revision
    ))?;
    print_steps(context, "", &reply.steps)
}

fn branch_name(succeeded: bool) -> &'static str {
    if succeeded { "then" } else { "else" }
}

/// Prints one line for each step, and one for each key in its result. The steps of a nested
/// transaction are numbered 2.1, 2.2 and so on.
fn print_steps(context: &mut Context, prefix: &str, steps: &[StepReply]) -> Outcome {
    for (number, step) in (1..).zip(steps) {
        print_step(context, &format!("{prefix}{number}"), step)?;
    }
    Ok(())
}

fn print_step(context: &mut Context, number: &str, step: &StepReply) -> Outcome {
    let (result, kvs) = match step {
        StepReply::Put { previous } => ("put".to_owned(), previous.as_slice()),
        StepReply::Deleted { count, previous } => (format!("deleted {count}"), &previous[..]),
        StepReply::Got(reply) => (format!("found {}", reply.count), &reply.kvs[..]),
        StepReply::Transaction { succeeded, steps } => {
            context
                .output
                .write_line(format_args!("{number} {}", branch_name(*succeeded)))?;
            return print_steps(context, &format!("{number}."), steps);
        }
    };

    context
        .output
        .write_line(format_args!("{number} {result}"))?;
    for kv in kvs {
        context.output.write_fields(&[&kv.key, &kv.value])?;
    }
    Ok(())
}

fn transaction_json(reply: &Transacted) -> Value {
    json!({
        "branch": branch_name(reply.succeeded),
        "revision": reply.revision,
        "results": steps_json(&reply.steps),
    })
}

fn steps_json(steps: &[StepReply]) -> Vec<Value> {
    let kvs = |kvs: &[raft_kv_client::api::KeyValue]| kvs.iter().map(kv_json).collect::<Vec<_>>();
    let step = |step: &StepReply| match step {
        StepReply::Put { previous } => {
            json!({ "put": true, "previous": previous.as_ref().map_or(Value::Null, kv_json) })
        }
        StepReply::Deleted { count, previous } => {
            json!({ "deleted": count, "previous": kvs(previous) })
        }
        StepReply::Got(reply) => {
            json!({ "kvs": kvs(&reply.kvs), "count": reply.count, "more": reply.more })
        }
        StepReply::Transaction { succeeded, steps } => {
            json!({ "branch": branch_name(*succeeded), "results": steps_json(steps) })
        }
    };
    steps.iter().map(step).collect()
}
