//! `cargo xtask`: builds the development commands and runs them.
//!
//! `cargo xtask cluster` has a binary of its own, so that it starts soon after a fresh clone. One
//! call of cargo compiles it and the binaries of the cluster at the same time.

mod system;

use std::process::{Command, exit};
use std::{env, io};

/// Cargo chooses the features of common dependencies for all named packages together. With these
/// packages and features each time, it compiles the dependencies only once.
const BINARY_PACKAGES: [&str; 4] = [
    "--package=raft-kv",
    "--package=raft-cli",
    "--no-default-features",
    "--features=raft-kv/server",
];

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

    if !build.status()?.success() {
        exit(1);
    }
    system::hand_over(Command::new(folder.join(binary)).args(arguments))
}
