//! `cargo xtask kubernetes`: runs Kubernetes' own storage tests against raft-kv.
//!
//! The test with a real API server is `xtask/tests/process/api_server.rs`.

mod storage;

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use crate::cargo::Binaries;
use crate::go;

/// Run the tests of Kubernetes' storage layer and watch cache against raft-kv; needs Go
#[derive(Args, Default)]
pub struct Arguments {
    /// Directory of raft-kv and raft-cli [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Runs the storage tests for `cargo xtask long`.
pub(crate) fn long() -> Result<()> {
    run(&Arguments::default())
}

/// Runs the storage tests.
///
/// # Errors
/// If a test fails, or a program is missing.
pub fn run(arguments: &Arguments) -> Result<()> {
    go::ensure_installed()?;
    let binaries = match &arguments.programs {
        Some(folder) => Binaries::in_folder(folder)?,
        None => Binaries::build_shipped(true)?,
    };
    storage::run(&binaries.server)
}
