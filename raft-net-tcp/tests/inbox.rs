//! One queue for the frames of all connections.

use futures_util::future::{join, join_all};
use raft_net_tcp::{Client, Inbox, Link, Role, SendError};
use tokio::runtime::Builder;

use crate::common::{address, dial, listen, network_with_long_timeouts, spawn_peer, with_timeout};

async fn inbox_with_clients(clients: usize) -> (Inbox, Vec<Link>) {
    let listener = listen(1, network_with_long_timeouts()).await;
    let address = address(&listener);
    let inbox = Inbox::new(listener);

    let mut links = Vec::new();
    for _ in 0..clients {
        links.push(
            with_timeout(dial(Role::Client).connect(&address))
                .await
                .unwrap(),
        );
    }
    (inbox, links)
}

#[tokio::test]
async fn each_connection_gets_its_own_replies_in_order() {
    // More than the inbox holds.
    const FRAMES: u64 = 300;
    const NAMES: [&str; 2] = ["one", "two"];

    let (mut inbox, mut links) = inbox_with_clients(2).await;
    for (link, name) in links.iter().zip(NAMES) {
        for id in 1..=FRAMES {
            link.sender.try_send(1, id, name).unwrap();
        }
    }

    let mut replied = 0;
    while replied < 2 * FRAMES {
        for incoming in with_timeout(inbox.recv_many()).await {
            assert_eq!(incoming.hello().role, Role::Client);
            assert!(!incoming.security().tls);
            incoming.reply(2, incoming.frame.body.clone()).unwrap();
            replied += 1;
        }
    }

    for (link, name) in links.iter_mut().zip(NAMES) {
        for id in 1..=FRAMES {
            let reply = with_timeout(link.receiver.recv()).await.unwrap();
            assert_eq!((reply.kind, reply.request_id), (2, id));
            assert_eq!(reply.body, name);
        }
    }
}

#[tokio::test]
async fn dropping_the_inbox_closes_its_connections() {
    let (mut inbox, mut links) = inbox_with_clients(1).await;
    links[0].sender.try_send(1, 1, "hello").unwrap();
    let pending_requests = with_timeout(inbox.recv_many()).await;

    drop(inbox);
    assert!(with_timeout(links[0].receiver.recv()).await.is_err());
    assert!(pending_requests[0].reply(2, "too late").is_err());
}

/// Both the requests and the replies are together larger than a send queue.
#[tokio::test]
async fn large_requests_and_replies_wait_for_capacity() {
    static BLOB: [u8; 256 << 10] = [7; 256 << 10];
    let listener = listen(1, network_with_long_timeouts()).await;
    let client = Client::connect(&address(&listener), &dial(Role::Client))
        .await
        .unwrap();
    let mut inbox = Inbox::new(listener);

    let serve = async {
        let mut requests = Vec::new();
        while requests.len() < 64 {
            requests.extend(inbox.recv_many().await);
        }
        for request in requests {
            request.reply(2, &BLOB[..]).unwrap();
        }
    };
    let ask = join_all((0..64).map(|_| client.request(1, &BLOB[..])));
    let ((), responses) = with_timeout(join(serve, ask)).await;

    for response in responses {
        assert_eq!(response.unwrap().body.len(), BLOB.len());
    }
}

#[tokio::test]
async fn client_that_does_not_read_is_paused_without_delaying_other_clients() {
    static BLOB: [u8; 1 << 20] = [7; 1 << 20];
    // Far more than the queues and the sockets hold.
    const REPLIES: usize = 100;
    let (mut inbox, mut links) = inbox_with_clients(2).await;
    links[0].sender.try_send(1, 1, "slow").unwrap();
    let first = with_timeout(inbox.recv_many()).await;
    for _ in 0..REPLIES {
        first[0].reply(2, &BLOB[..]).unwrap();
    }

    links[0].sender.try_send(1, 2, "slow").unwrap();
    for id in 0..20 {
        links[1].sender.try_send(1, id, "fast").unwrap();
        let frames = with_timeout(inbox.recv_many()).await;
        assert!(frames.iter().all(|incoming| incoming.frame.body == "fast"));
    }

    for _ in 0..REPLIES {
        with_timeout(links[0].receiver.recv()).await.unwrap();
    }
    assert_eq!(with_timeout(inbox.recv_many()).await[0].frame.body, "slow");
}

/// The server's runtime ends right after `close`, as it does when `main` returns.
#[test]
fn replies_arrive_although_the_server_exits_after_closing_its_inbox() {
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let reply = "bye";
    let server = runtime();
    let listener = server.block_on(listen(1, network_with_long_timeouts()));
    let address = address(&listener);

    let client = std::thread::spawn(move || {
        runtime().block_on(async {
            let client = Client::connect(&address, &dial(Role::Client))
                .await
                .unwrap();
            client.request(1, "stop").await
        })
    });
    server.block_on(async {
        let mut inbox = Inbox::new(listener);
        let requests = with_timeout(inbox.recv_many()).await;
        requests[0].reply(1, reply).unwrap();
        with_timeout(inbox.close()).await.unwrap();
    });
    drop(server);

    assert_eq!(client.join().unwrap().unwrap().body, reply);
}

#[tokio::test]
async fn reply_fails_for_a_peer_but_not_for_a_link_between_nodes() {
    let listener = listen(1, network_with_long_timeouts()).await;
    let address = address(&listener);
    let mut inbox = Inbox::new(listener);

    let mut link = dial(Role::Peer).connect(&address).await.unwrap();
    link.sender.try_send(1, 1, "request").unwrap();
    let requests = with_timeout(inbox.recv_many()).await;
    requests[0].reply(2, "reply").unwrap();
    let reply = with_timeout(link.receiver.recv()).await.unwrap();
    assert_eq!(reply.body, "reply");
    with_timeout(link.receiver.close()).await.unwrap();

    let peer = spawn_peer(address, dial(Role::Peer));
    peer.try_send(1, 1, "urgent").unwrap();
    peer.try_send_bulk(1, 2, "bulk").unwrap();
    let mut requests = Vec::new();
    while requests.len() < 2 {
        requests.extend(with_timeout(inbox.recv_many()).await);
    }
    for request in requests {
        assert_eq!(request.reply(2, "reply"), Err(SendError::OneWay));
        assert_eq!(request.sender().try_send(2, 1, ""), Err(SendError::OneWay));
    }
}
