//! Data directories that were copied, or restored to an earlier state. Such a node has
//! forgotten its votes and acknowledgements. The others refuse it while a later boot is connected.

use std::fs;
use std::path::Path;

use xtask::local::{Echo, Journal, Node, free_port};

use crate::harness::{TestCluster, binaries, started, wait_for_text};

const REFUSED: &str = "an older copy of its data directory";

/// Copies a directory like `cp -r`.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

fn restart(cluster: &mut TestCluster, id: u8) {
    cluster.stop(id);
    cluster.start(id).unwrap();
    cluster.wait_for_row(id, "it to be back", |row| row["lag"] == 0);
}

/// Starts a second process with the options of a node, but another address and directory.
fn start_beside(cluster: &TestCluster, id: u8, directory: &Path) -> Node {
    let port = free_port().unwrap();
    let mut arguments = cluster.serve_arguments(id);
    for (option, value) in [
        ("--listen", format!("127.0.0.1:{port}")),
        ("--data-dir", directory.to_str().unwrap().to_owned()),
    ] {
        let at = arguments.iter().position(|word| word == option).unwrap();
        arguments[at + 1] = value;
    }
    let mut node = Node::new(Journal::new(id, Echo::Off));
    node.start(&binaries().server, &arguments).unwrap();
    node
}

/// Copies the directory of a follower, which then starts two more times. F-M10.
#[test]
fn an_older_copy_is_refused_beside_its_original_and_repaired_in_its_place() {
    let mut cluster = started(3);
    cluster.put("before", "1");
    let original = cluster.follower();
    cluster.stop(original);
    let dir = cluster.data_dir(original);
    let old = cluster.path("old");
    let beside = cluster.path("beside");
    copy(&dir, &old);
    copy(&dir, &beside);
    cluster.start(original).unwrap();
    cluster.wait_for_row(original, "it to be back", |row| row["lag"] == 0);
    restart(&mut cluster, original);

    // A copy runs next to the original, which still counts: with the other follower down, it
    // completes the majority.
    let mut copied = start_beside(&cluster, original, &beside);
    wait_for_text(REFUSED, || Ok(copied.journal.lines().join("\n")));
    let leader = cluster.leader();
    let ids = cluster.ids();
    let other = ids.into_iter().find(|id| ![leader, original].contains(id));
    let other = other.unwrap();
    cluster.kill(other);
    cluster.put("since", "2");
    copied.kill().unwrap();
    cluster.start(other).unwrap();
    cluster.wait_for_row(other, "it to be back", |row| row["lag"] == 0);

    // A copy replaces the original. It is repaired, and then completes the majority.
    cluster.stop(original);
    fs::remove_dir_all(&dir).unwrap();
    copy(&old, &dir);
    cluster.start(original).unwrap();
    cluster.wait_for_row(original, "it to be back", |row| row["lag"] == 0);
    cluster.kill(other);
    cluster.put("after", "3");
    assert_eq!(cluster.get("since"), "2");
}
