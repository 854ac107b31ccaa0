//! `raft-kv log`, with the log of a real node that was stopped or killed, and with corrupt logs.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::binary_harness::{
    assert_fails, command, run, run_unprivileged, single_node_arguments, start,
};
use crate::node_embedded::{self, Counter};
use crate::node_harness::{client_of, configs, stop_node};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{Command, Compact, KeyRange, Operation};
use serde_json::Value;
use xtask_process::Signal;
use xtask_testing::free_ports::port;

/// A value in the log, which must never be shown.
const SECRET: &str = "the-secret-value";

/// A node that has led, applied writes, and was ended by a signal.
struct StoppedNode {
    home: tempfile::TempDir,
    arguments: Vec<String>,
}

impl StoppedNode {
    async fn by_signal(signal: Signal) -> Self {
        let home = tempfile::tempdir().unwrap();
        let port = port();
        let arguments = single_node_arguments(&home.path().join("n1"), port);
        let stopped = Self { home, arguments };
        let node = start(&stopped.arguments);
        node.wait_for_log_line("role=\"leader\"");
        let client = client_of(&format!("127.0.0.1:{port}"));
        client.put("colour", SECRET).await.unwrap();
        client.put(&b"\xff"[..], SECRET).await.unwrap();
        client.delete(KeyRange::Key("colour".into())).await.unwrap();
        // The data directory of a running node is locked.
        assert_fails(&["log", "dump", &stopped.dir()], 3, &["in use"]);
        assert_fails(&["log", "verify", &stopped.dir()], 3, &["in use"]);
        node.signal(signal);
        node.wait_for_exit();
        stopped
    }

    fn path(&self) -> PathBuf {
        self.home.path().join("n1")
    }

    fn dir(&self) -> String {
        self.path().display().to_string()
    }

    /// All lines of the listing. The log must be intact.
    fn dump(&self, more: &[&str]) -> Vec<Value> {
        let (status, lines) = dump(&self.path(), more);
        assert_eq!(status, Some(0), "{lines:?}");
        lines
    }

    fn verify(&self) -> Value {
        let output = run(&["log", "verify", &self.dir(), "-o", "json"]);
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

/// The exit status and all lines of a listing.
fn dump(dir: &Path, more: &[&str]) -> (Option<i32>, Vec<Value>) {
    let dir = dir.display().to_string();
    let output = run(&[&["log", "dump", &dir, "-o", "json"], more].concat());
    let output_text = String::from_utf8(output.stdout).unwrap();
    assert!(!output_text.contains(SECRET), "{output_text}");
    let lines = output_text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    (output.status.code(), lines.collect())
}

fn entries(lines: &[Value], entry: &str) -> Vec<Value> {
    let wanted = |line: &&Value| line["type"] == entry;
    lines.iter().filter(wanted).cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_log_of_a_killed_node_is_listed_and_intact() {
    let killed = StoppedNode::by_signal(Signal::KILL).await;
    let lines = killed.dump(&[]);
    let membership = &entries(&lines, "membership")[0];
    assert_eq!(membership["index"], 1);
    assert_eq!(membership["members"][0]["node"], 1);
    assert_eq!(membership["members"][0]["voter"], true);
    let address = membership["members"][0]["address"].as_str().unwrap();
    assert!(
        killed
            .arguments
            .iter()
            .any(|argument| argument.ends_with(address))
    );
    // On a slow machine the node may have led in several terms, and requests may have been
    // repeated.
    assert!(!entries(&lines, "noop").is_empty());
    let mut commands: Vec<_> = entries(&lines, "command")
        .into_iter()
        .filter(|line| !line["keys"].is_null() && line["operation"] != "set_cluster_version")
        .map(|line| format!("{} {}", line["operation"], line["keys"]))
        .collect();
    commands.dedup();
    assert_eq!(
        commands,
        [
            r#""put" {"key":"colour"}"#,
            r#""put" {"key":{"base64":"/w=="}}"#,
            r#""delete" {"key":"colour"}"#,
        ]
    );

    let last = lines.last().unwrap()["index"].clone();
    let verdict = killed.verify();
    assert_eq!(verdict["sound"], true);
    assert_eq!(
        (&verdict["first_index"], &verdict["last_index"]),
        (&1.into(), &last)
    );
    // `clean` depends on whether the log was idle when the node was killed.
    assert_eq!(verdict["boots"], 1);
    assert_eq!(verdict["voted_for"]["node"], 1);

    // A range contains only the requested entries, as text too.
    assert_range_and_text_output(&killed, lines.len());

    // The inspection has changed nothing, so the node can start.
    let node = start(&killed.arguments);
    node.wait_for_log_line("role=\"leader\"");
    node.signal(Signal::TERM);
    node.wait_for_exit();
    let verdict = killed.verify();
    assert_eq!(
        (&verdict["clean"], &verdict["boots"]),
        (&true.into(), &2.into())
    );
}

fn assert_range_and_text_output(killed: &StoppedNode, count: usize) {
    let some = killed.dump(&["--from", "2", "--to", "3"]);
    let indexes: Vec<_> = some
        .iter()
        .map(|line| line["index"].as_u64().unwrap())
        .collect();
    assert_eq!(indexes, [2, 3]);
    let output = run(&["log", "dump", &killed.dir()]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.lines().count(), count);
    assert!(
        text.contains(r#" operation="put" keys={"key":"colour"} "#),
        "{text}"
    );
    assert!(!text.contains(SECRET), "{text}");
    let output = run(&["log", "verify", &killed.dir()]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.starts_with("log sound=true node=1 ") && text.lines().count() == 1,
        "{text}"
    );
}

/// `verify` and `serve` report the same position. Neither mistakes bit rot for a torn tail.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn verify_and_serve_report_a_flipped_bit() {
    let stopped = StoppedNode::by_signal(Signal::TERM).await;
    let lines = stopped.dump(&[]);
    let put = lines.iter().find(|line| line["operation"] == "put");
    let index = &put.unwrap()["index"];
    let segment = stopped.path().join("00000000000000000001.seg");
    let mut bytes = fs::read(&segment).unwrap();
    let mut windows = bytes.windows(SECRET.len());
    let at = windows
        .position(|bytes| bytes == SECRET.as_bytes())
        .unwrap();
    bytes[at] ^= 0x10;
    fs::write(&segment, bytes).unwrap();

    let output = run(&["log", "verify", &stopped.dir(), "-o", "json"]);
    assert_eq!(output.status.code(), Some(3));
    let verdict: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(verdict["sound"], false);
    let corruption = &verdict["error"];
    assert_eq!(
        (&corruption["code"], &corruption["index"]),
        (&"damaged".into(), index)
    );
    assert_eq!(corruption["file"], segment.display().to_string());
    let offset = corruption["offset"].as_u64().unwrap() as usize;
    assert!((at - 200..at).contains(&offset), "{offset} for {at}");
    assert_eq!(dump(&stopped.path(), &[]), (Some(3), vec![verdict]));

    let location = format!(
        "{}: corrupt at byte {offset}, from index {index} on: ",
        segment.display()
    );
    assert_fails(&["log", "verify", &stopped.dir()], 3, &[&location]);
    let arguments: Vec<_> = stopped.arguments.iter().map(String::as_str).collect();
    let location = format!("{}, byte {offset}: ", segment.display());
    assert_fails(&arguments, 3, &[&location, "there is no other voter"]);
}

/// The names, contents and times of all files in a directory.
fn directory_contents(dir: &Path) -> Vec<(PathBuf, i64, i64, Vec<u8>)> {
    let mut files: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().path())
        .chain([dir.to_path_buf()])
        .map(|path| {
            let metadata = path.metadata().unwrap();
            let bytes = fs::read(&path).unwrap_or_default();
            (path, metadata.mtime(), metadata.mtime_nsec(), bytes)
        })
        .collect();
    files.sort();
    files
}

/// Runs the binary as a user who may only read.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn inspecting_a_log_needs_no_write_permission_and_changes_nothing() {
    let killed = StoppedNode::by_signal(Signal::KILL).await;
    let dir = killed.path();
    let chmod = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
    for file in fs::read_dir(&dir).unwrap() {
        chmod(&file.unwrap().path(), 0o444).unwrap();
    }
    chmod(&dir, 0o555).unwrap();
    let before = directory_contents(&dir);
    for verb in ["verify", "dump"] {
        let output = run_unprivileged(command().args(["log", verb]).arg(&dir));
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert!(!output.stdout.is_empty());
    }
    assert!(directory_contents(&dir) == before, "something changed");
    chmod(&dir, 0o755).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn log_commands_ignore_a_closed_stdout_but_fail_on_a_full_disk() {
    let stopped = StoppedNode::by_signal(Signal::TERM).await;
    for verb in ["dump", "verify"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let child = command()
            .args(["log", verb, &stopped.dir()])
            .stdout(writer)
            .spawn()
            .unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");

        let full = fs::OpenOptions::new()
            .write(true)
            .open("/dev/full")
            .unwrap();
        let child = command()
            .args(["log", verb, &stopped.dir()])
            .stdout(Stdio::from(full))
            .spawn()
            .unwrap();
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
    }
}

#[test]
fn inspecting_a_missing_log_creates_nothing() {
    let home = tempfile::tempdir().unwrap();
    let missing = home.path().join("missing").display().to_string();
    let empty = home.path().join("empty").display().to_string();
    let photos = home.path().join("photos").display().to_string();
    fs::create_dir(&empty).unwrap();
    fs::create_dir(&photos).unwrap();
    fs::write(home.path().join("photos/cat.jpg"), "cat").unwrap();
    for verb in ["dump", "verify"] {
        for (dir, status, expected_text) in [
            (&missing, 2, "there is no directory"),
            (&empty, 2, "holds no log"),
            (&photos, 3, "cat.jpg"),
        ] {
            let output = run(&["log", verb, dir]);
            let output_text = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(status), "{output_text}");
            assert!(
                output_text.starts_with("error: ") && output_text.contains(expected_text),
                "{output_text}"
            );
        }
        let help = format!("see `raft-kv log {verb} --help`");
        assert_fails(&["log", verb], 2, &["<DIR>", &help]);
        assert_fails(&["log", verb, &empty, "-o", "xml"], 2, &["xml"]);
    }
    // Without a command, the binary prints its help.
    for (words, command) in [(&["log"][..], "  verify "), (&[], "  check-config ")] {
        let output = run(words);
        let help = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && help.contains(command),
            "{help}"
        );
    }
    let misspelt = run(&["log", "dump", &empty, "--form", "3"]);
    let output_text = String::from_utf8_lossy(&misspelt.stderr);
    assert!(
        misspelt.status.code() == Some(2)
            && output_text.contains("hint: ")
            && output_text.contains("'--from'"),
        "{output_text}"
    );
    assert!(fs::read_dir(&empty).unwrap().next().is_none());
    assert!(!Path::new(&missing).exists());
}

/// The binary cannot know what the commands of other state machines mean.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_other_state_machines_are_listed_as_bytes() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 1);
    let nodes = node_embedded::start(&configs, Counter::default).await;
    // The store would decode the second one as the command to compact up to revision 5.
    let compact = Operation::Compact(Compact { revision: 5 });
    let command = Command {
        operation: Some(compact),
        ..Command::register_session()
    };
    let encoded = encode_command(&command);
    let operation = encoded.slice(encoded.len() - 2..);
    assert_eq!(operation[..], [6, 5]);
    nodes[0].propose("+++").await.unwrap();
    nodes[0].propose(operation).await.unwrap();
    stop_node(&nodes[0]).await;
    drop(nodes);
    let (status, lines) = dump(&configs[0].data_dir, &[]);
    assert_eq!(status, Some(0), "{lines:?}");
    assert!(lines.iter().all(|line| line["problem"].is_null()));
    let commands = entries(&lines, "command");
    let shown: Vec<_> = commands
        .iter()
        .filter(|line| line["operation"] == "custom")
        .map(|line| (line["bytes"].clone(), line["hex"].clone()))
        .collect();
    assert_eq!(
        shown,
        [(3.into(), "2b2b2b".into()), (2.into(), "0605".into())]
    );
}

/// The log of another application is intact, but does not belong to a node.
#[test]
fn log_verify_rejects_an_intact_log_of_another_application() {
    let home = tempfile::tempdir().unwrap();
    let options = raft_log::Options::new("somebody's");
    let (mut log, _) = raft_log::Log::open(home.path(), options).unwrap();
    for index in 1..=6 {
        // So large that the listing needs several reads.
        let payload = &vec![0x5a; 400_000];
        let record = raft_log::Record {
            index,
            term: 1,
            kind: 0,
            payload,
        };
        log.commit(raft_log::Batch::new().append(record)).unwrap();
    }
    log.compact(1).unwrap();
    log.close().unwrap();
    let dir = home.path().display().to_string();
    let expected_text =
        "the log is intact, but does not belong to raft-kv: its identity is \"somebody's\"";
    assert_fails(&["log", "verify", &dir], 3, &[expected_text]);
    let verdict = run(&["log", "verify", &dir, "-o", "json"]);
    let verdict: Value = serde_json::from_slice(&verdict.stdout).unwrap();
    assert_eq!(
        (&verdict["sound"], &verdict["error"]["code"]),
        (&true.into(), &"not_a_node".into())
    );
    let (status, lines) = dump(home.path(), &["--from", "1"]);
    let indexes: Vec<Value> = lines.iter().map(|line| line["index"].clone()).collect();
    assert_eq!(
        (status, indexes),
        (Some(0), [2, 3, 4, 5, 6].map(Value::from).into())
    );
    assert_eq!(lines[0]["bytes"], 400_000);
    assert_eq!(lines[0]["hex"], format!("{}…", "5a".repeat(32)));
    let backwards = ["log", "dump", &dir, "--from", "5", "--to", "4"];
    assert_fails(&backwards, 2, &["--from 5 is higher than --to 4"]);

    // The log of a later release is not reported as foreign.
    let home = tempfile::tempdir().unwrap();
    let options = raft_log::Options::new([9; 24]);
    raft_log::Log::open(home.path(), options)
        .unwrap()
        .0
        .close()
        .unwrap();
    let dir = home.path().display().to_string();
    assert_fails(
        &["log", "verify", &dir],
        3,
        &["use the release that wrote it"],
    );
}
