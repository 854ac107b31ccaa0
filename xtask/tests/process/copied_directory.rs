//! Copies of data directories run beside their originals. See `docs/reference/guarantees.md`.

use std::path::PathBuf;
use std::time::Duration;

use xtask::local::{Client, Echo, Journal, Node, free_port};
use xtask::writers::Writers;
use xtask_testing::directory_copy::DirectoryCopy;

use crate::harness::{
    ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, binaries, election_arguments, eventually, started,
    started_without_proxies, wait_for_text,
};

/// Both sides log this while the original is connected.
const REJECTED: &str = "another process already runs as node";
/// The members log this while the original is not connected.
const IGNORED: &str = "that claims to be node";

/// A copy of a node's data directory, with an address of its own.
struct CopiedNode {
    id: u8,
    dir: PathBuf,
    address: String,
    process: Node,
}

impl CopiedNode {
    /// Copies the directory during a restart. So the first start of the copy has the same boot
    /// number as the original, and later ones have higher numbers.
    fn of(cluster: &mut TestCluster, id: u8) -> Self {
        let port = free_port().unwrap();
        let dir = cluster.path(&format!("copy-{port}"));
        wait_until_caught_up(cluster, id);
        cluster.stop(id);
        DirectoryCopy::take(&cluster.data_dir(id)).write_to(&dir);
        start_and_catch_up(cluster, id);

        Self {
            id,
            dir,
            address: format!("127.0.0.1:{port}"),
            process: Node::new(Journal::new(id, Echo::Off)),
        }
    }

    /// Starts or restarts the copy. No partition of the original cluster affects it.
    fn start(&mut self, members: &str) {
        self.start_with(format!("--cluster={members}"));
    }

    /// Like [`start`](Self::start), but the copy dials `members` instead of the originals.
    fn start_dialing(&mut self, members: &str) {
        self.start_with(format!("--dial-override={members}"));
    }

    fn start_with(&mut self, option: String) {
        if self.process.pid().is_some() {
            self.process.kill().unwrap();
        }

        let mut arguments = vec![
            "serve".to_owned(),
            "--exit-with-stdin".to_owned(),
            format!("--id={}", self.id),
            format!("--listen={}", self.address),
            format!("--data-dir={}", self.dir.display()),
            option,
        ];
        arguments.extend(election_arguments(ELECTION_TIMEOUT));
        self.process = Node::new(Journal::new(self.id, Echo::Off));
        self.process.start(&binaries().server, &arguments).unwrap();
    }

    fn wait_for_log(&self, words: &str) {
        self.process
            .journal
            .wait_for_line(words, WAIT_TIMEOUT)
            .unwrap();
    }

    fn client(&self) -> Client {
        Client::new(&binaries().client, vec![self.address.clone()]).with_timeout(WAIT_TIMEOUT)
    }
}

fn start_and_catch_up(cluster: &mut TestCluster, id: u8) {
    cluster.start(id).unwrap();
    wait_until_caught_up(cluster, id);
}

fn wait_until_caught_up(cluster: &TestCluster, id: u8) {
    cluster.wait_for_row(id, "it to catch up", |row| row["lag"] == 0);
}

/// Isolates, kills and restarts each original under load, and checks that nothing is lost.
fn assert_survives_faults(cluster: &mut TestCluster) {
    let writers = Writers::start(&cluster.client(), "load-", 2).unwrap();
    for id in cluster.ids() {
        cluster.isolate(id).unwrap();
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        cluster.kill(id);
        cluster.network().heal();
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        cluster.start(id).unwrap();
    }

    writers.check(&cluster.client()).unwrap();
    cluster.assert_states_equal();
    cluster.ensure_no_unexpected_exit().unwrap();
}

/// Two processes must not act under one identity.
#[test]
fn copies_with_an_unchanged_configuration_do_not_disturb_the_originals() {
    let mut cluster = started(3);
    let members = cluster.bootstrap_list();
    let mut copies = [1, 1, 2, 3].map(|id| CopiedNode::of(&mut cluster, id));

    // These starts have lower, equal and higher boot numbers than the originals.
    for _ in 0..2 {
        for copy in &mut copies {
            copy.start(&members);
            copy.wait_for_log(REJECTED);
        }
    }
    cluster.wait_for_log(2, REJECTED);

    assert_survives_faults(&mut cluster);
}

#[test]
fn a_command_at_a_copy_does_not_reach_the_original() {
    let mut cluster = started_without_proxies(3);
    cluster.put("k", "v");
    let mut copy = CopiedNode::of(&mut cluster, 3);
    copy.start(&cluster.bootstrap_list());
    copy.wait_for_log(REJECTED);

    let endpoints = vec![copy.address.clone(), cluster.endpoint(1)];
    let both = copy.client().with_endpoints(endpoints);
    let commands: [&[&str]; 3] = [&["delete", "k"], &["get", "k"], &["member", "remove", "2"]];
    for command in commands {
        let error = both.run(command).unwrap().success().unwrap_err();
        let error = error.to_string();
        assert!(error.contains("two processes answer as node 3"), "{error}");
    }

    // Without its original, a copy looks like a node that has moved.
    cluster.kill(3);
    cluster.put("other", "v");
    copy.start(&cluster.bootstrap_list());
    copy.wait_for_log("no member can reach this node");
    let client = copy.client().with_timeout(Duration::from_secs(3));
    wait_for_text("may be a copy", || {
        let delete = client.run(&["delete", "k"])?;
        Ok(delete.success().unwrap_err().to_string())
    });
    assert_eq!(cluster.get("k"), "v");
}

#[test]
fn copies_with_a_history_of_their_own_do_not_halt_the_originals() {
    let mut cluster = started(3);
    let mut copies = [1, 2, 3].map(|id| CopiedNode::of(&mut cluster, id));
    let [one, two, three] = copies.each_ref().map(|copy| copy.address.clone());

    // The originals are down during this write, because a client that reaches both would stop.
    for id in cluster.ids() {
        cluster.stop(id);
    }
    for copy in &mut copies {
        copy.start_dialing(&format!("1={one},2={two},3={three}"));
    }
    copies[0].client().json(&["put", "owner", "copy"]).unwrap();

    for id in cluster.ids() {
        cluster.start(id).unwrap();
    }
    cluster.put("owner", "original");
    assert_eq!(cluster.get("owner"), "original");

    // Now a quorum of the copies takes the original of node 3 for its third member.
    let mixed = format!("1={one},2={two},3={}", cluster.endpoint(3));
    for copy in &mut copies[..2] {
        copy.start_dialing(&mixed);
        copy.wait_for_log(REJECTED);
    }

    assert_survives_faults(&mut cluster);
    assert_eq!(cluster.get("owner"), "original");
}

/// In the other tests, `--dial-override` decides which addresses the originals dial.
#[test]
fn the_originals_do_not_follow_the_addresses_of_copies() {
    let mut cluster = started_without_proxies(3);
    let mut copies = [1, 2, 3].map(|id| CopiedNode::of(&mut cluster, id));
    // Each copy announces its own address to the originals of the other two.
    for copy in &mut copies {
        let members = cluster.bootstrap_list();
        copy.start(&members.replace(&cluster.endpoint(copy.id), &copy.address));
        copy.wait_for_log(REJECTED);
    }

    let writers = Writers::start(&cluster.client(), "load-", 2).unwrap();
    for id in cluster.ids() {
        cluster.kill(id);
        cluster.wait_for_log(id % 3 + 1, &format!("{IGNORED} {id}"));
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        start_and_catch_up(&mut cluster, id);
    }

    writers.check(&cluster.client()).unwrap();
    cluster.assert_states_equal();
    cluster.ensure_no_unexpected_exit().unwrap();
}

#[test]
fn a_copy_does_not_complete_the_quorum_while_its_original_is_down() {
    let mut cluster = started(3);
    let mut copy = CopiedNode::of(&mut cluster, 3);
    cluster.kill(3);
    copy.start(&cluster.bootstrap_list());
    cluster.wait_for_log(1, IGNORED);
    copy.wait_for_log("no member can reach this node");

    cluster.kill(2);
    let put = cluster.client().run(&["put", "k", "v"]).unwrap();
    assert!(put.success().is_err());

    // The original takes its connections back from the copy.
    cluster.start(3).unwrap();
    cluster.put("k", "w");
    copy.wait_for_log(REJECTED);
}

#[test]
fn member_update_rejects_a_copy_while_its_original_runs() {
    let mut cluster = started(3);
    let mut copy = CopiedNode::of(&mut cluster, 3);
    copy.start(&cluster.bootstrap_list());
    copy.wait_for_log(REJECTED);

    // The status has a row for the copy, which does not hide the original.
    let endpoints = vec![copy.address.clone(), cluster.endpoint(1)];
    let both = copy.client().with_endpoints(endpoints);
    eventually("a row for each process", || {
        let rows = both.members()?;
        anyhow::ensure!(rows.len() == 4, "{rows:?}");
        Ok(())
    });

    wait_for_text("still runs at its old address", || {
        let update = cluster
            .client()
            .run(&["member", "update", "3", &copy.address])?;
        Ok(update.success().unwrap_err().to_string())
    });
}

#[test]
fn an_old_copy_at_the_address_of_the_member_is_repaired() {
    let mut cluster = started(3);
    wait_until_caught_up(&cluster, 3);
    cluster.stop(3);
    let old = DirectoryCopy::take(&cluster.data_dir(3));
    start_and_catch_up(&mut cluster, 3);
    cluster.put("since", "2");

    cluster.stop(3);
    old.roll_back();
    start_and_catch_up(&mut cluster, 3);

    cluster.kill(2);
    cluster.put("after", "3");
    assert_eq!(cluster.get("since"), "2");
}

#[test]
fn a_forgotten_copy_does_not_stop_a_new_cluster_at_the_original_addresses() {
    let mut cluster = started(3);
    let mut copy = CopiedNode::of(&mut cluster, 3);
    for id in cluster.ids() {
        cluster.kill(id);
        std::fs::remove_dir_all(cluster.data_dir(id)).unwrap();
    }

    copy.start(&cluster.bootstrap_list());
    cluster.start(1).unwrap();
    cluster.wait_for_log(1, IGNORED);
    cluster.start(2).unwrap();
    cluster.start(3).unwrap();
    cluster.assert_works("beside the copy");
}
