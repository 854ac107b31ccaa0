//! The fuzz targets of the node, the store and the binaries: `decoders`, `port`, `peers`,
//! `store-files` and `backups`. Each has a module that describes it. `xtask/fuzz/README.md` says
//! what to do with a finding.
//!
//! As `cargo xtask fuzz` builds it, this binary is libFuzzer. In any other build, it replays an
//! input, or checks the seeds.
//!
//! No input may cause a panic or an overflow, hang, or take memory out of proportion to its length.
//! The targets recompute most checksums in a mutated input, so that it reaches the code behind
//! them.
//!
//! # Add a parser
//!
//! To fuzz a new message, add its golden sample to `tests/wire` in the crate that defines it. The
//! fuzzer uses these samples as *seeds*, the valid inputs that it mutates. For another format,
//! append a `Parser` with seeds to the list `PARSERS` of a target. `cargo xtask ci --only fuzz`
//! fails unless the code accepts more than a third of each parser's seeds, because the fuzzer would
//! otherwise be stuck at an early check.
//!
//! # What is left out
//!
//! - TLS and HTTP/2 frames are not fuzzed, because rustls and h2 parse them. Neither are flags,
//!   settings, and the client code that acts on a decoded response.
//! - Inputs have a few KiB. Only requests to the etcd API can have about 160 KiB, so that they
//!   reach the code for large messages.
//! - Some checksums are not recomputed, so the code behind them is rarely reached: those of a
//!   database's metadata, of the trailer of the store's snapshot file, and of the store's state and
//!   the sessions in a snapshot that a peer sends.
//! - A leader validates commands before it appends them, but the fuzzer also applies invalid ones.
//!   They must cause no panic, but may leave a state whose snapshot cannot be restored.

#![cfg_attr(fuzzing, no_main)]
#![allow(unexpected_cfgs, reason = "`fuzzing`, and the features of raft-cli")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic is a finding"
)]

mod backups;
mod cli;
mod decoders;
mod input;
mod parser;
mod peers;
mod port;
mod running_node;
mod scripted_node;
mod session_hash;
mod store;
mod store_files;

// The modules of raft-cli expect each other here.
use cli::{
    arg_parsers, cluster_options, export_format, failure, foreign_exports, ignored_keys,
    json_errors, output, system,
};
use parser::Parser;

/// The first byte of an input chooses among the parsers of its target.
const TARGETS: [(&str, &[Parser]); 5] = [
    ("decoders", decoders::PARSERS),
    ("port", port::PARSERS),
    ("peers", peers::PARSERS),
    ("store-files", store_files::PARSERS),
    ("backups", backups::PARSERS),
];

fn parsers_of(target: &str) -> &'static [Parser] {
    let found = TARGETS.iter().find(|(name, _)| *name == target);
    found.expect("there is such a target").1
}

/// Runs the parser that the input selects. Returns `None` if the input was rejected.
fn run(parsers: &[Parser], input: &[u8]) -> Option<()> {
    let (&number, input) = input.split_first()?;
    parsers.get(usize::from(number))?.run(input)
}

#[cfg(fuzzing)]
mod fuzzer {
    use std::sync::LazyLock;
    use std::{env, fs};

    use tokio::signal::unix::{SignalKind, signal};

    use super::{Parser, parsers_of, run};

    static PARSERS: LazyLock<&[Parser]> =
        LazyLock::new(|| parsers_of(&env::var("RAFT_FUZZ_TARGET").unwrap()));

    fn write_seeds() {
        let corpus = env::var("RAFT_FUZZ_CORPUS").unwrap();
        for (number, parser) in (0..).zip(*PARSERS) {
            for (nth, seed) in (parser.seeds)().iter().enumerate() {
                let file = format!("{corpus}/seed-{}-{nth}", parser.name);
                fs::write(file, [&[number], &seed[..]].concat()).unwrap();
            }
        }
    }

    /// Ignores SIGPIPE, as the `main` of any Rust binary does. Otherwise a closed connection ends
    /// the process.
    fn ignore_sigpipe() {
        let _entered = crate::running_node::RUNTIME.enter();
        // The handler stays installed after the drop.
        drop(signal(SignalKind::pipe()).unwrap());
    }

    fn prepare() {
        ignore_sigpipe();
        write_seeds();
    }

    libfuzzer_sys::fuzz_target!(init: prepare(), |input: &[u8]| {
        run(*PARSERS, input);
    });
}

#[cfg(not(fuzzing))]
fn main() {
    match &Vec::from_iter(std::env::args().skip(1))[..] {
        [target] => parsers_of(target).iter().for_each(Parser::check_seeds),
        [target, file] => match run(parsers_of(target), &std::fs::read(file).unwrap()) {
            Some(()) => println!("the input was accepted"),
            None => println!("the input was refused"),
        },
        _ => panic!("name a target to check its seeds, or a target and a file to replay it"),
    }
}
