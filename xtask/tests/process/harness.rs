//! Clusters for tests, on free ports and in their own directory. They are stopped when the test
//! ends, also if it fails.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tempfile::TempDir;
use xtask::cargo::Binaries;
use xtask::local::{Echo, LocalCluster, Settings, free_ports, wait_for};
use xtask_process::hermetic_command;

/// The election timeout of the servers in these tests.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for something that must happen, on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster in a temporary directory, whose methods panic instead of returning errors.
pub(crate) struct TestCluster {
    cluster: LocalCluster,
    folder: TempDir,
}

/// Waits until no other test uses the ports that the documents name, such as 7101.
pub(crate) fn lock_default_ports() -> MutexGuard<'static, ()> {
    static PORTS: Mutex<()> = Mutex::new(());
    PORTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The binaries of `cargo test`. The first call builds them.
pub(crate) fn binaries() -> Binaries {
    static BINARIES: LazyLock<Binaries> = LazyLock::new(|| xtask::test::binaries().unwrap());
    BINARIES.clone()
}

/// Writes a shell script, in another process. Otherwise, a child of another test could inherit the
/// open file for a moment, and Linux refuses to run a file that is open for writing.
pub(crate) fn write_script(path: &Path, script: &str) {
    let mut shell = hermetic_command("sh");
    shell.args([
        "-c",
        r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#,
    ]);
    assert!(shell.arg(path).arg(script).status().unwrap().success());
}

/// The options of `raft-kv serve` for an election timeout. The heartbeat interval is a tenth of it.
pub(crate) fn election_arguments(timeout: Duration) -> Vec<String> {
    let millis = timeout.as_millis();
    vec![
        format!("--election-timeout={millis}ms"),
        format!("--heartbeat={}ms", millis / 10),
    ]
}

/// Repeats `ask` until it succeeds, and returns its result.
#[track_caller]
pub(crate) fn eventually<V>(what: &str, ask: impl FnMut() -> anyhow::Result<V>) -> V {
    wait_for(what, WAIT_TIMEOUT, ask).unwrap()
}

/// Waits until the text that `read` returns contains `part`.
#[track_caller]
pub(crate) fn wait_for_text(part: &str, mut read: impl FnMut() -> anyhow::Result<String>) {
    eventually(&format!("{part:?}"), || {
        let text = read()?;
        anyhow::ensure!(text.contains(part), "{text}");
        Ok(())
    });
}

/// Prepares a cluster without starting its nodes.
pub(crate) fn prepared(nodes: u8) -> TestCluster {
    prepared_with(nodes, ELECTION_TIMEOUT, &[])
}

/// Prepares a cluster with an election timeout, and more flags with their values.
pub(crate) fn prepared_with(
    nodes: u8,
    election_timeout: Duration,
    flags: &[(&str, &str)],
) -> TestCluster {
    let mut serve_arguments = election_arguments(election_timeout);
    for (flag, value) in flags {
        serve_arguments.extend([*flag, *value].map(str::to_owned));
    }
    prepared_with_arguments(nodes, serve_arguments)
}

/// Prepares a cluster with the default settings, apart from these arguments.
pub(crate) fn prepared_with_arguments(nodes: u8, serve_arguments: Vec<String>) -> TestCluster {
    prepare(nodes, serve_arguments, true)
}

/// Like [`started`], but the nodes dial each other's own addresses. They cannot be isolated.
pub(crate) fn started_without_proxies(nodes: u8) -> TestCluster {
    let mut cluster = prepare(nodes, election_arguments(ELECTION_TIMEOUT), false);
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    cluster
}

fn prepare(nodes: u8, serve_arguments: Vec<String>, forwarded: bool) -> TestCluster {
    let folder = tempfile::tempdir().unwrap();
    let cluster = LocalCluster::new(Settings {
        binaries: binaries(),
        data_dir: folder.path().to_path_buf(),
        nodes,
        // Reserve ports for nodes that are added.
        ports: free_ports(usize::from(nodes).max(5)).unwrap(),
        serve_arguments,
        forwarded,
        echo: Echo::Off,
    });
    TestCluster {
        cluster: cluster.unwrap(),
        folder,
    }
}

/// Starts a cluster, and waits until a leader has acknowledged a write.
pub(crate) fn started(nodes: u8) -> TestCluster {
    started_with(nodes, ELECTION_TIMEOUT, &[])
}

/// [`prepared_with`] and [`started`] together.
pub(crate) fn started_with(
    nodes: u8,
    election_timeout: Duration,
    flags: &[(&str, &str)],
) -> TestCluster {
    let mut cluster = prepared_with(nodes, election_timeout, flags);
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    cluster
}

impl TestCluster {
    /// A path in the directory of the test.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Runs a command of `raft-cli` that must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn cli(&self, arguments: &[&str]) -> String {
        let output = self.client().with_timeout(WAIT_TIMEOUT).run(arguments);
        output.unwrap().success().unwrap()
    }

    pub(crate) fn put(&self, key: &str, value: &str) {
        self.cli(&["put", key, value]);
    }

    pub(crate) fn get(&self, key: &str) -> String {
        self.cli(&["get", key]).trim_end().to_owned()
    }

    pub(crate) fn kill(&mut self, id: u8) {
        self.node(id).unwrap().kill().unwrap();
    }

    /// Stops a node with SIGTERM, and waits for its end.
    pub(crate) fn stop(&mut self, id: u8) {
        self.node(id).unwrap().stop(WAIT_TIMEOUT).unwrap();
    }

    /// Checks that a write and a read succeed.
    pub(crate) fn assert_works(&mut self, when: &str) {
        self.ensure_no_unexpected_exit().unwrap();
        self.put("works", when);
        assert_eq!(self.get("works"), when);
        self.ensure_no_unexpected_exit().unwrap();
    }

    pub(crate) fn leader(&self) -> u8 {
        wait_for("a leader", WAIT_TIMEOUT, || self.client().leader()).unwrap()
    }
}

impl Deref for TestCluster {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.cluster
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut LocalCluster {
        &mut self.cluster
    }
}
