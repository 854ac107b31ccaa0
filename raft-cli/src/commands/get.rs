//! The `get` command: prints the value of a key.

use clap::Args;
use raft_kv_client::api::KeyRange;
use serde_json::json;

use super::range::{RangeArgs, list_keys};
use crate::arg_parsers::no_match_hint;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{DisplayKey, add_json_field, bytes_json, kv_json};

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
        KeyRange::Key(key) if !options.has_list_option() => key,
        keys => return list_keys(context, keys, options).await.map(drop),
    };

    let mut get = context.client().get(key.clone());
    if options.stale {
        get = get.stale();
    }
    if let Some(revision) = options.rev {
        get = get.at(revision);
    }
    let reply = get.await?;

    let revision = reply.header.revision;
    let output = &mut context.output;
    let Some(kv) = reply.kv else {
        if output.is_json() {
            let object = json!({ "found": false, "key": bytes_json(&key), "revision": revision });
            output.write_json(&object)?;
        }
        let message = format!("there is no key {}", DisplayKey(&key));
        let mut failure = Failure::new(Exit::NotFound, message);
        failure.hint = no_match_hint(&KeyRange::Key(key)).map(Into::into);
        // Print no separate JSON error, because the printed object already says that the key is
        // missing.
        return Err(failure.without_json_error());
    };

    if output.is_json() {
        let mut object = kv_json(&kv);
        add_json_field(&mut object, "found", json!(true));
        add_json_field(&mut object, "revision", json!(revision));
        output.write_json(&object)?;
    } else if args.no_newline {
        output.write_text(&kv.value)?;
    } else {
        output.write_value(&kv.value)?;
    }
    Ok(())
}
