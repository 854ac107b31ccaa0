//! Attacks one node with arbitrary inputs. `raft-core/tests/attack/mod.rs` describes the checks.
//!
//! Run it with `cargo xtask fuzz --only attack`. When it finds a bug, fix it, and save the input in
//! `raft-core/fuzz/corpus/attack`, which `raft-core/tests/hostile.rs` replays.
#![no_main]

#[path = "../../tests/attack/mod.rs"]
mod attack;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let inputs = attack::decode(bytes);
    assert_eq!(
        attack::run(&inputs),
        attack::run(&inputs),
        "the same inputs, the same effects"
    );
});
