//! A short run of `cargo xtask kubernetes`.

use xtask_process::toolchain_command;

use crate::harness::binaries;

#[test]
#[ignore = "runs alone; needs kube-apiserver"]
fn kubernetes_loses_nothing_when_nodes_are_killed() {
    let binaries_folder = binaries().server.with_file_name("");
    let load = "kubernetes --machines 30 --pods 100 --churn 20 --seconds 6 --kill-every 3";
    let mut xtask = toolchain_command(env!("CARGO_BIN_EXE_xtask"));
    xtask
        .args(load.split(' '))
        .arg("--programs")
        .arg(binaries_folder);
    assert!(xtask.status().unwrap().success());
}
