//! Requests and responses.

use std::sync::Arc;
use std::time::Duration;

use crate::common::{
    address, dial, echo_client, listen, local, network_with_long_timeouts, with_timeout,
};
use futures_util::StreamExt;
use raft_net_tcp::advanced::Connection;
use raft_net_tcp::{
    Client, CloseReason, Dial, Inbox, Link, NetworkConfig, NotSent, Refusal, RequestError, Role,
    SendError,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Connects a client to a listener with these settings. Returns it with the other end.
async fn connect_client(config: NetworkConfig) -> (Client, Link) {
    let mut listener = listen(1, config).await;
    let client = Client::connect(&address(&listener), &dial(Role::Client)).await;
    (client.unwrap(), with_timeout(listener.accept()).await)
}

/// Concurrent requests on one connection each get their own response. Those beyond the limit in
/// flight wait.
#[tokio::test]
async fn concurrent_requests_get_matching_responses() {
    for (in_flight_max, count) in [
        (network_with_long_timeouts().in_flight_max, 5000u32),
        (3, 100),
    ] {
        let mut config = network_with_long_timeouts();
        config.in_flight_max = in_flight_max;
        let client = echo_client(config).await;
        let request = |number: u32| {
            let client = client.clone();
            tokio::spawn(async move { client.request(1, number.to_le_bytes().to_vec()).await })
        };
        let requests: Vec<_> = (0..count).map(request).collect();
        for (number, request) in (0..count).zip(requests) {
            let response = with_timeout(request).await.unwrap().unwrap();
            assert_eq!(response.body[..], number.to_le_bytes());
        }
    }
}

#[tokio::test]
async fn request_without_a_response_times_out() {
    let limit = Duration::from_millis(10);
    let mut config = network_with_long_timeouts();
    config.request_timeout = limit;
    let listener = listen(1, network_with_long_timeouts()).await;
    let dial = Dial::new(config, Role::Client, local(9));
    let client = Client::connect(&address(&listener), &dial).await.unwrap();
    let mut inbox = Inbox::new(listener);

    let error = with_timeout(client.request(7, "ignored"))
        .await
        .unwrap_err();

    assert_eq!(error, RequestError::TimedOut(limit));
    assert_eq!(with_timeout(inbox.next()).await.unwrap().frame.kind, 7);
    assert_eq!(client.close_reason(), None);
}

#[tokio::test]
async fn listener_and_receiver_implement_stream() {
    let mut listener = listen(1, network_with_long_timeouts()).await;
    let link = dial(Role::Client)
        .connect(&address(&listener))
        .await
        .unwrap();
    for kind in [1, 2] {
        link.sender.try_send(kind, 0, "frame").unwrap();
    }
    drop(link);

    let accepted = with_timeout(listener.next()).await.unwrap();
    let kinds = accepted.receiver.map(|frame| frame.kind);

    assert_eq!(with_timeout(kinds.collect::<Vec<_>>()).await, [1, 2]);
}

/// Responses may come in another order than the requests.
#[tokio::test]
async fn out_of_order_responses_reach_the_right_requests() {
    let (client, mut link) = connect_client(network_with_long_timeouts()).await;
    tokio::spawn(async move {
        let first = link.receiver.recv().await.unwrap();
        let second = link.receiver.recv().await.unwrap();
        for frame in [second, first] {
            link.sender
                .try_send(2, frame.request_id, frame.body)
                .unwrap();
        }
        link.sender.try_send(2, 999, "to nobody").unwrap();
        let _ = link.receiver.recv().await;
    });
    let (a, b) =
        with_timeout(async { tokio::join!(client.request(1, "a"), client.request(1, "b")) }).await;
    assert_eq!(
        (&a.unwrap().body[..], &b.unwrap().body[..]),
        (&b"a"[..], &b"b"[..])
    );
}

/// If the caller drops a request, its late response is ignored.
#[tokio::test]
async fn dropped_request_does_not_affect_the_next_request() {
    let mut config = network_with_long_timeouts();
    config.in_flight_max = 1;
    let client = echo_client(config).await;
    let given_up = tokio::time::timeout(Duration::ZERO, client.request(1, "never mind")).await;
    drop(given_up);
    assert_eq!(
        &with_timeout(client.request(1, "next")).await.unwrap().body[..],
        b"next"
    );
}

/// When the connection ends, each open request fails. The error says whether the request may have
/// been sent.
#[tokio::test]
async fn lost_connection_fails_requests_as_not_sent_or_maybe_sent() {
    let mut config = network_with_long_timeouts();
    config.client.receive_queue_bytes = 1;
    let (client, mut link) = connect_client(config).await;
    // The server does not read, and 60 MiB exceed the buffers of both sockets.
    let requests: Vec<_> = (0..60)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.request(1, vec![0; 1 << 17]).await })
        })
        .collect();
    let _first = with_timeout(link.receiver.recv()).await.unwrap();
    drop(link);
    let mut sent = (0, 0);
    for request in requests {
        match with_timeout(request).await.unwrap().unwrap_err() {
            RequestError::MaybeSent(_) => sent.0 += 1,
            RequestError::NotSent(_) => sent.1 += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(sent.0 >= 1 && sent.1 >= 1, "{sent:?}");

    let after = with_timeout(client.request(1, "too late"))
        .await
        .unwrap_err();
    assert!(
        matches!(after, RequestError::NotSent(NotSent::Closed(_))),
        "{after:?}"
    );
    assert!(client.close_reason().is_some());
}

#[tokio::test]
async fn pending_request_fails_with_the_close_reason_of_the_server() {
    let (client, mut link) = connect_client(network_with_long_timeouts()).await;
    let request = tokio::spawn({
        let client = client.clone();
        async move { client.request(1, "shut down").await }
    });
    with_timeout(link.receiver.recv()).await.unwrap();
    link.sender.close();
    let error = with_timeout(request).await.unwrap().unwrap_err();
    assert_eq!(
        error,
        RequestError::MaybeSent(CloseReason::Remote(Refusal::Finished))
    );
}

/// Only the request that is too large fails.
#[tokio::test]
async fn oversized_request_fails_without_closing_the_connection() {
    let client = echo_client(network_with_long_timeouts()).await;
    let error = with_timeout(client.request(1, vec![0; (2 << 20) + 1]))
        .await
        .unwrap_err();
    let too_large = SendError::TooLarge {
        body_bytes: (2 << 20) + 1,
        max: 2 << 20,
    };
    assert_eq!(error, RequestError::NotSent(NotSent::Send(too_large)));
    assert_eq!(
        with_timeout(client.request(1, vec![7; 2 << 20]))
            .await
            .unwrap()
            .body
            .len(),
        2 << 20
    );
}

/// The connection closes when the last clone of the client is dropped.
#[tokio::test]
async fn dropping_the_last_client_clone_closes_the_connection() {
    let (client, mut link) = connect_client(network_with_long_timeouts()).await;
    let clone = client.clone();
    drop(client);
    assert_eq!(clone.close_reason(), None);
    drop(clone);
    assert_eq!(
        with_timeout(link.receiver.recv()).await,
        Err(CloseReason::Remote(Refusal::Finished))
    );
}

/// Starts a server that accepts a connection and closes it, with one write. Returns its address.
async fn spawn_server_that_closes_after_hello() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();

    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let now = Duration::ZERO;
        let mut connection = Connection::accept(Arc::new(network_with_long_timeouts()), now);
        while connection.next_event().is_none() {
            let read = stream.read_buf(&mut connection.read_buffer()).await;
            connection.handle_read(read.unwrap(), now);
        }

        connection.admit(&local(1)(), |_| Ok(()), now);
        connection.close();
        let bytes = connection.take_transmit(now).concat();
        stream.write_all(&bytes).await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    });
    address
}

/// Callers repeat a request after a lost connection, but never one that is too large.
#[tokio::test]
async fn connection_closed_right_after_the_handshake_keeps_frame_limit_and_version() {
    let dial = dial(Role::Client);

    let address = spawn_server_that_closes_after_hello().await;
    let client = Client::connect(&address, &dial).await.unwrap();
    let error = with_timeout(client.request(1, "small")).await.unwrap_err();
    let is_closed = matches!(error, RequestError::NotSent(NotSent::Closed(_)));
    assert!(is_closed, "{error}");
    assert_eq!(client.version(), 1);

    let address = spawn_server_that_closes_after_hello().await;
    let link = dial.connect(&address).await.unwrap();
    let sent = link.sender.try_send(1, 1, "small");
    assert!(matches!(sent, Ok(()) | Err(SendError::Closed)), "{sent:?}");
    assert_eq!(link.version, 1);
}

#[test]
fn requests_fail_when_the_runtime_of_the_connection_is_dropped() {
    let other_runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = other_runtime.block_on(listen(1, network_with_long_timeouts()));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime
        .block_on(Client::connect(&address(&listener), &dial(Role::Client)))
        .unwrap();
    let link = runtime
        .block_on(dial(Role::Client).connect(&address(&listener)))
        .unwrap();

    drop(runtime);

    assert_eq!(link.receiver.close_reason(), Some(CloseReason::Local));
    assert_eq!(client.close_reason(), Some(CloseReason::Local));
    let error = other_runtime
        .block_on(client.request(1, "late"))
        .unwrap_err();
    let not_sent = NotSent::Closed(CloseReason::Local);
    assert_eq!(error, RequestError::NotSent(not_sent));
}
