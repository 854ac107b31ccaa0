//! The methods of `DatabaseHandle` that validate, restrict or wait for commands.

use raft_node::NodeError;
use raft_node::database::{Fault, ReadError};

use super::cluster::{Cluster, count};
use super::faulty_database::{INVALID_COMMAND, error_of};

#[tokio::test]
async fn an_invalid_command_is_rejected() {
    let cluster = Cluster::new(1).started().await;

    let rejected = cluster.node(0).propose(INVALID_COMMAND).await;

    assert!(
        matches!(rejected, Err(NodeError::Rejected(_))),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn as_leader_rejects_commands_after_the_term_has_ended() {
    let mut cluster = Cluster::new(1).started().await;
    let old = cluster.node(0).clone();
    let term = old.leadership().await.unwrap().term();
    cluster.stop(0).await;
    cluster.start(0).await;
    cluster.increment(0).await;

    let late = cluster.node(0).as_leader(term).propose("n").await;
    assert!(matches!(late, Err(NodeError::NotLeader(_))), "{late:?}");
    let late = old.propose("n").await;
    assert!(matches!(late, Err(NodeError::NotApplied(_))), "{late:?}");
    cluster.assert_counts().await;
}

#[tokio::test]
async fn wait_until_returns_when_the_condition_holds_or_fails() {
    let cluster = Cluster::new(1).started().await;
    let node = cluster.node(0);

    let wait = async {
        node.wait_until(|db| Ok(count(db)? == 6)).await.unwrap();
        node.read_local(count).await.unwrap()
    };
    let increment = async {
        for _ in 0..5 {
            node.propose("n").await.unwrap();
        }
    };
    assert_eq!(tokio::join!(wait, increment).0, 6);

    let failed = node.wait_until(|_| Err(error_of(Fault::Other))).await;
    assert!(matches!(failed, Err(ReadError::Database(_))), "{failed:?}");
}
