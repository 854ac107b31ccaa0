//! One queue for the frames of all connections.

use raft_net_tcp::{Inbox, Link, NetworkConfig, Role};

use crate::common::{address, dial, listen, soon};

async fn inbox_with(clients: usize) -> (Inbox, Vec<Link>) {
    let listener = listen(1, NetworkConfig::default()).await;
    let address = address(&listener);
    let inbox = Inbox::new(listener);

    let mut links = Vec::new();
    for _ in 0..clients {
        links.push(soon(dial(Role::Client).connect(&address)).await.unwrap());
    }
    (inbox, links)
}

#[tokio::test]
async fn each_connection_gets_its_own_replies_in_order() {
    // More than the inbox holds.
    const FRAMES: u64 = 300;
    const NAMES: [&str; 2] = ["one", "two"];

    let (mut inbox, mut links) = inbox_with(2).await;
    for (link, name) in links.iter().zip(NAMES) {
        for id in 1..=FRAMES {
            link.sender.try_send(1, id, name).unwrap();
        }
    }

    let mut replied = 0;
    while replied < 2 * FRAMES {
        for incoming in soon(inbox.recv_many()).await {
            assert_eq!(incoming.hello().role, Role::Client);
            incoming.reply(2, incoming.frame.body.clone()).unwrap();
            replied += 1;
        }
    }

    for (link, name) in links.iter_mut().zip(NAMES) {
        for id in 1..=FRAMES {
            let reply = soon(link.receiver.recv()).await.unwrap();
            assert_eq!((reply.kind, reply.request_id), (2, id));
            assert_eq!(reply.body, name);
        }
    }
}

#[tokio::test]
async fn dropping_the_inbox_closes_its_connections() {
    let (mut inbox, mut links) = inbox_with(1).await;
    links[0].sender.try_send(1, 1, "hello").unwrap();
    let unanswered = soon(inbox.recv_many()).await;

    drop(inbox);
    assert!(soon(links[0].receiver.recv()).await.is_err());
    assert!(unanswered[0].reply(2, "too late").is_err());
}
