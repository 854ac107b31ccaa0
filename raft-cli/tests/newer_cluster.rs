//! `raft-cli` against a node that simulates the next release.

use std::io;

use raft_node::{
    ApplyError, Bytes, Encoded, LogId, NodeConfig, NodeHandle, Release, StateMachine, StateSnapshot,
};
use tokio::runtime::Runtime;
use xtask_fixtures::free_ports::addresses;

use crate::common::{command, run, wait_until};

/// An empty state machine that claims to support the next toolkit version.
struct Successor;

impl StateMachine for Successor {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, _: &Bytes) -> Result<Encoded, ApplyError> {
        Ok(Encoded::default())
    }

    fn release(&self) -> Release {
        let mut release = Release::default();
        release.toolkit_version_max = raft_kv_api::release::TOOLKIT_VERSION_MAX + 1;
        release
    }

    fn snapshot(&self) -> StateSnapshot {
        StateSnapshot::new(|_| Ok(()))
    }

    fn empty(&self) -> Self {
        Self
    }

    fn restore(&mut self, _: LogId, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_backup_of_a_newer_cluster_is_saved_with_a_note() {
    let home = tempfile::tempdir().unwrap();
    let config = NodeConfig::new(1, home.path().join("data"), addresses(1));
    let options = ["--endpoints", &config.listen, "--timeout=60s", "-o", "json"];
    let cli = |arguments: &[&str]| {
        let ran = run(command().args(options).args(arguments), "");
        ran.exits(0);
        ran
    };

    let runtime = Runtime::new().unwrap();
    let _node = runtime
        .block_on(NodeHandle::start(config.clone(), Successor))
        .unwrap();
    wait_until("the next toolkit version is in force", || {
        let status = cli(&["status"]).json();
        status[0]["members"][0]["toolkit_version"] == Successor.release().toolkit_version_max
    });

    let file = home.path().join("backup");
    for action in ["save", "verify"] {
        let ran = cli(&["snapshot", action, file.to_str().unwrap()]);
        assert!(
            ran.err.contains("only its checksums were verified"),
            "{ran:?}"
        );

        let report = &ran.json()[0];
        assert_eq!(report["verified"], "checksums");
        assert_eq!(report["bytes"], file.metadata().unwrap().len());
    }
}
