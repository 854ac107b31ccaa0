//! Generates the Rust types and the descriptors of the etcd API from the `.proto` files. The result
//! is committed, so that a build needs no `protoc`. After a change of a `.proto` file, install
//! `protoc` and run `cargo run` in this folder.

use std::path::Path;
use std::process::Command;

fn main() -> std::io::Result<()> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let files = ["etcd", "lock", "election", "health"].map(|name| format!("{name}.proto"));
    // `prost_build` would add the comments and positions of the source.
    let made = Command::new("protoc")
        .args(["--include_imports", "--descriptor_set_out=descriptors.bin"])
        .args(&files)
        .current_dir(&folder)
        .status()?;
    assert!(made.success(), "protoc failed");
    prost_build::Config::new()
        .out_dir(&folder)
        .file_descriptor_set_path(folder.join("descriptors.bin"))
        .skip_protoc_run()
        .bytes(["."])
        .compile_protos(&files, &[&folder])
}
