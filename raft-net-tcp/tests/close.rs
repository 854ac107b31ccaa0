//! A close waits for a slow reader, and reports the frames that a stalled one did not get.

use std::time::Duration;

use raft_net_tcp::{CloseReason, Inbox, Link, NetworkConfig, Role};
use tokio::time::sleep;

use crate::common::{address, dial, listen, network_with_long_timeouts, with_timeout};

/// Far more replies of this size than the queues and the sockets hold.
static BLOB: [u8; 1 << 20] = [7; 1 << 20];
const REPLIES: u64 = 100;

/// Returns an inbox that has queued all replies, and the client that has not read any.
async fn inbox_with_queued_replies(config: NetworkConfig) -> (Inbox, Link) {
    let listener = listen(1, config).await;
    let address = address(&listener);
    let mut inbox = Inbox::new(listener);
    let client = dial(Role::Client).connect(&address).await.unwrap();
    for id in 1..=REPLIES {
        client.sender.try_send(1, id, "get").unwrap();
    }

    let mut requests = Vec::new();
    while requests.len() < REPLIES as usize {
        requests.extend(with_timeout(inbox.recv_many()).await);
    }
    for request in requests {
        request.reply(2, &BLOB[..]).unwrap();
    }
    (inbox, client)
}

#[tokio::test]
async fn close_waits_for_a_reader_that_pauses() {
    let (inbox, mut client) = inbox_with_queued_replies(network_with_long_timeouts()).await;

    let read_late = async {
        sleep(Duration::from_millis(2500)).await;
        let mut count = 0;
        while client.receiver.recv().await.is_ok() {
            count += 1;
        }
        count
    };
    let (closed, count) = with_timeout(async { tokio::join!(inbox.close(), read_late) }).await;

    assert_eq!(closed, Ok(()));
    assert_eq!(count, REPLIES);
}

#[tokio::test]
async fn close_reports_the_replies_that_a_stalled_reader_did_not_get() {
    let mut config = network_with_long_timeouts();
    let after = Duration::from_millis(300);
    config.client.stall_timeout = after;
    let (inbox, mut client) = inbox_with_queued_replies(config).await;

    let error = with_timeout(inbox.close()).await.unwrap_err();
    let [(_, error)] = &error.connections[..] else {
        panic!("{error}");
    };
    assert_eq!(error.reason, CloseReason::Stalled { after });
    let first_unsent = error.unsent[0];
    assert_eq!(error.unsent, Vec::from_iter(first_unsent..=REPLIES));

    while let Ok(reply) = with_timeout(client.receiver.recv()).await {
        assert!(reply.request_id < first_unsent, "{reply:?} has arrived");
    }
}
