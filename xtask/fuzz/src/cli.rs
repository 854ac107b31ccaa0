//! The file formats of raft-cli, and the modules that they use. It is no library, so they are
//! compiled again here.

#![allow(dead_code, unused_imports, reason = "only the parsers are called")]

#[path = "../../../raft-cli/src/commands/access/format.rs"]
pub(crate) mod access_format;
#[path = "../../../raft-cli/src/arg_parsers.rs"]
pub(crate) mod arg_parsers;
#[path = "../../../raft-cli/src/cluster_options.rs"]
pub(crate) mod cluster_options;
#[path = "../../../raft-cli/src/export_format.rs"]
pub(crate) mod export_format;
#[path = "../../../raft-cli/src/failure/mod.rs"]
pub(crate) mod failure;
#[path = "../../../raft-cli/src/foreign_exports.rs"]
pub(crate) mod foreign_exports;
#[path = "../../../raft-cli/src/ignored_keys.rs"]
pub(crate) mod ignored_keys;
#[path = "../../../raft-cli/src/json_errors.rs"]
pub(crate) mod json_errors;
#[path = "../../../raft-cli/src/output.rs"]
pub(crate) mod output;
#[path = "../../../raft-cli/src/commands/txn/strict.rs"]
pub(crate) mod strict;
#[path = "../../../raft-cli/src/system/mod.rs"]
pub(crate) mod system;
#[path = "../../../raft-cli/src/commands/txn/format.rs"]
pub(crate) mod txn_format;
