//! `raft-cli` against a node that simulates the next release.

use std::io;

use raft_node::{
    ApplyError, Bytes, Encoded, LogId, NodeConfig, NodeHandle, Release, StateMachine, StateSnapshot,
};
use tokio::runtime::Runtime;
use xtask_testing::free_ports::addresses;

use crate::common::{cli_command, run_with_input, wait_until};

/// An empty state machine that claims to support the next toolkit version.
struct NextReleaseMachine;

impl StateMachine for NextReleaseMachine {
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
fn backup_of_a_newer_cluster_is_saved_and_verified_by_checksums_only() {
    let home = tempfile::tempdir().unwrap();
    let config = NodeConfig::new(1, home.path().join("data"), addresses(1));
    let options = ["--endpoints", &config.listen, "--timeout=60s", "-o", "json"];
    let cli = |arguments: &[&str]| {
        let result = run_with_input(cli_command().args(options).args(arguments), "");
        result.assert_exit_code(0);
        result
    };

    let runtime = Runtime::new().unwrap();
    let _node = runtime
        .block_on(NodeHandle::start(config.clone(), NextReleaseMachine))
        .unwrap();
    wait_until("the next toolkit version is in force", || {
        let status = cli(&["status"]).json_lines();
        status[0]["members"][0]["toolkit_version"]
            == NextReleaseMachine.release().toolkit_version_max
    });

    let file = home.path().join("backup");
    for action in ["save", "verify"] {
        let result = cli(&["snapshot", action, file.to_str().unwrap()]);
        assert!(
            result.stderr.contains("only its checksums were verified"),
            "{result:?}"
        );

        let report = &result.json_lines()[0];
        assert_eq!(report["verified"], "checksums");
        assert_eq!(report["bytes"], file.metadata().unwrap().len());
    }
}
