//! The suite "shell": what one command costs on a cluster that is almost empty.

use crate::wide::scenario::{Command, Nodes, Scenario};

/// The start of each node's address.
const HOST: &str = "127.0.0.1:";

pub(super) fn scenario() -> Scenario {
    let mut shell = Scenario::new("shell", Nodes::Three, "");
    add_basic_commands(&mut shell);

    let grant = Command::own_tools(
        ("lease grant 60 --output json", "60000"),
        ("lease grant 60", "TTL(60s)"),
    );
    let members = Command::own_tools(("member list", HOST), ("member list", HOST));
    let health =
        |raft_cli, etcdctl| Command::own_tools((raft_cli, "healthy"), (etcdctl, "healthy"));
    let lock = "lock name -- echo held";
    shell.all([
        ("lease grant", grant),
        ("member list", members.matches(3)),
        ("health", health("health", "endpoint health")),
        (
            "health --all",
            health("health --all", "endpoint health --cluster"),
        ),
        ("lock", Command::own_tools((lock, "held"), (lock, "held"))),
        ("etcdctl lock", Command::etcdctl(lock, "held")),
        ("check", check()),
        ("etcdctl snapshot save", snapshot_save()),
        ("etcdctl defrag", defrag()),
    ]);
    shell
}

/// Adds the rows of a put, a get and the status, for a cluster of three nodes.
pub(super) fn add_basic_commands(scenario: &mut Scenario) {
    let put = ("put colour blue", "OK");
    let get = ("get colour", "blue");
    let status = Command::own_tools(("status", HOST), ("endpoint status", HOST));

    scenario.needed_row("put", Command::own_tools(put, put));
    scenario.row("get", Command::own_tools(get, get));
    scenario.row("status", status.matches(3));
}

/// Gets a hash of each node's state. etcd computes it on demand, and raft-kv keeps it up to date.
pub(super) fn check() -> Command {
    Command::own_tools(
        ("check --output json", "\"equal\":true"),
        ("endpoint hashkv", HOST),
    )
}

pub(super) fn hashkv() -> Command {
    Command::etcdctl("endpoint hashkv", HOST)
}

pub(super) fn snapshot_save() -> Command {
    Command::etcdctl("snapshot save {dir}/backup.db", "Snapshot saved")
}

pub(super) fn defrag() -> Command {
    Command::etcdctl("defrag", "Finished defragmenting").once()
}
