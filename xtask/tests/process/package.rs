//! Installs the Debian package on a copy of this machine, and upgrades a running cluster with it.

use crate::cluster_command::xtask;
use crate::harness::{binaries, lock_default_ports};

#[test]
#[ignore = "needs dpkg, mounts"]
fn the_package_installs_and_upgrades_a_cluster_under_load() {
    let _ports = lock_default_ports();
    let built = binaries();
    let mut package = xtask();
    package.args(["package", "deb", "--test=short", "--programs"]);
    let output = package
        .arg(built.server.parent().unwrap())
        .output()
        .unwrap();
    let shown = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    println!("{shown}\n{errors}");
    assert!(output.status.success());
    assert!(
        shown.contains("only the data is left"),
        "the tests did not run"
    );
}
