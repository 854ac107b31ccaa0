//! The `get` command: prints the value of a key.

use clap::Args;
use raft_kv_client::api::KeyRange;
use serde_json::json;

use super::range::{RangeArgs, list};
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{DisplayKey, add, bytes_json, kv_json};
use crate::values::no_match_hint;

/// Print the value of a key
///
/// With END, --prefix or another option for lists, print one line per key, as `range` does.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli get greeting
  raft-cli get -n config > config.toml               save the exact bytes
  raft-cli get --prefix app/                         several keys, with their values")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Print no newline after the value
    #[arg(short, long, conflicts_with_all = ["end", "prefix", "from", "limit", "keys_only", "count", "reverse"])]
    no_newline: bool,
}

pub(super) async fn get(context: &mut Context, args: GetArgs) -> Outcome {
    if args.no_newline && context.output.is_json() {
        return Err(Failure::usage("--no-newline has no effect on JSON"));
    }

    if args.range.selects_all() {
        return Err(Failure::usage("KEY is missing").hint("`raft-cli range` lists every key"));
    }

    let options = &args.range.options;
    let key = match args.range.keys()? {
        KeyRange::Key(key) if !options.asks_for_list() => key,
        keys => return list(context, keys, options).await.map(drop),
    };

    let mut get = context.client().get(key.clone());
    if options.stale {
        get = get.stale();
    }
    if let Some(revision) = options.rev {
        get = get.at(revision);
    }
    let found = get.await?;

    let revision = found.header.revision;
    let output = &mut context.output;
    let Some(kv) = found.kv else {
        if output.is_json() {
            let answer = json!({ "found": false, "key": bytes_json(&key), "revision": revision });
            output.json(&answer)?;
        }
        let message = format!("there is no key {}", DisplayKey(&key));
        let mut failure = Failure::new(Exit::NotFound, message);
        failure.hint = no_match_hint(&KeyRange::Key(key)).map(Into::into);
        // In JSON, the printed object already says that there is no such key.
        return Err(failure.answered());
    };

    if output.is_json() {
        let mut answer = kv_json(&kv);
        add(&mut answer, "found", json!(true));
        add(&mut answer, "revision", json!(revision));
        output.json(&answer)?;
    } else if args.no_newline {
        output.text(&kv.value)?;
    } else {
        output.value(&kv.value)?;
    }
    Ok(())
}
