//! `cargo xtask`: builds the development commands and runs them.
//!
//! `cargo xtask cluster` has a binary of its own, so that it starts soon after a fresh clone. One
//! call of cargo compiles it and the binaries of the cluster at the same time.

mod system;

use std::path::Path;
use std::process::{Command, exit};
use std::{env, fs, io};

/// Cargo chooses the features of common dependencies for all named packages together. With these
/// packages and features each time, it compiles the dependencies only once.
const BINARY_PACKAGES: [&str; 4] = [
    "--package=raft-kv",
    "--package=raft-cli",
    "--no-default-features",
    "--features=raft-kv/server",
];

/// The variable that tells cargo whether to compile incrementally.
const INCREMENTAL: &str = "CARGO_INCREMENTAL";

fn main() -> io::Result<()> {
    // Cargo puts all binaries into one folder.
    let folder = env::current_exe()?.with_file_name("");
    let mut arguments: Vec<_> = env::args_os().skip(1).collect();
    let mut binary = "xtask";

    let mut build = Command::new(env!("CARGO"));
    build.arg("build").args(BINARY_PACKAGES);
    // `cargo run` has set these for this package. With them, the build script of `ring` would run
    // again after each other way to call cargo.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            build.env_remove(&name);
        }
    }

    if arguments.first().is_some_and(|verb| verb == "cluster") {
        arguments.remove(0);
        binary = "xtask-cluster";
        // With options, the binary checks them first and then builds the others. On Windows it
        // always does, because there its own dependencies change the features of theirs.
        if arguments.is_empty() && !cfg!(windows) {
            build.args(["--bin", "raft-kv", "--bin", "raft-cli"]);
        }
    }
    build.args(["-p", binary, "--bin", binary]);

    let mut command = Command::new(folder.join(binary));
    let is_first_demo = binary == "xtask-cluster" && !has_incremental_data(&folder);
    if is_first_demo && env::var_os(INCREMENTAL).is_none() {
        build.env(INCREMENTAL, "0");
        command.env(INCREMENTAL, "0");
    }

    if !build.status()?.success() {
        exit(1);
    }
    system::hand_over(command.args(arguments))
}

/// Whether anything but the demo has compiled one of our crates, such as `cargo test` or an editor.
/// Then cargo has stored data that makes the next build after a change faster. Until then, the demo
/// is built without it. That makes the first start faster, and the start after a change slower.
fn has_incremental_data(folder: &Path) -> bool {
    let stored = fs::read_dir(folder.join("incremental"))
        .into_iter()
        .flatten();
    let mut names = stored.flatten().map(|entry| entry.file_name());
    names.any(|name| name.as_encoded_bytes().starts_with(b"raft_"))
}
