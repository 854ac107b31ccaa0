//! Installs the Debian package on copies of this machine, and uses it as an operator would.

use crate::cluster_command::xtask;
use crate::harness::{binaries, lock_default_ports};

#[test]
#[ignore = "needs dpkg, mounts"]
fn the_package_installs_and_upgrades_a_cluster_under_load() {
    test_package("--test=short", "only the data is left");
}

#[test]
#[ignore = "needs curl, dpkg, mounts, network namespaces"]
fn the_commands_for_servers_in_the_operations_guide_work() {
    test_package("--test=guide", "the guide works on servers");
}

fn test_package(extent: &str, last_step: &str) {
    // The lock also keeps these tests from building in the same directory at the same time.
    let _ports = lock_default_ports();
    let built = binaries();
    let mut package = xtask();
    package.args(["package", "deb", extent, "--programs"]);
    let output = package
        .arg(built.server.parent().unwrap())
        .output()
        .unwrap();
    let shown = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    println!("{shown}\n{errors}");
    assert!(output.status.success());
    assert!(shown.contains(last_step), "the tests did not run");
}
