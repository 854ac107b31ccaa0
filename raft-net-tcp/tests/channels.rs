//! Links that share one connection.

use std::sync::Arc;

use bytes::Bytes;
use raft_net_tcp::advanced::Carrier;
use raft_net_tcp::{CloseReason, Link, Refusal, Role};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::common::{connect_pair, listen, network_with_long_timeouts, with_timeout};

struct Pair {
    near: Arc<Carrier>,
    accepted: mpsc::UnboundedReceiver<Link>,
    far_task: JoinHandle<()>,
}

impl Pair {
    async fn connect() -> Self {
        let mut config = network_with_long_timeouts();
        config.client.send_queue_bytes = 1 << 20;
        config.client.receive_queue_bytes = 1 << 20;
        let mut listener = listen(1, config.clone()).await;
        let (near, far) = connect_pair(&mut listener, Role::Client).await;

        let (near, receiving) = Carrier::new(near, &config.client, drop);
        tokio::spawn(receiving);
        let (sender, accepted) = mpsc::unbounded_channel();
        let (_, receiving) = Carrier::new(far, &config.client, move |link| {
            sender.send(link).unwrap();
        });
        Self {
            near,
            accepted,
            far_task: tokio::spawn(receiving),
        }
    }

    async fn open(&mut self, hello: &'static str) -> (Link, Link) {
        let near = self.near.open(Bytes::from(hello));
        (near, with_timeout(self.accepted.recv()).await.unwrap())
    }
}

async fn assert_delivers(from: &Link, to: &mut Link, body: &'static str) {
    from.sender.send(7, 42, body).await.unwrap();
    let frame = with_timeout(to.receiver.recv()).await.unwrap();
    assert_eq!((frame.kind, frame.request_id), (7, 42));
    assert_eq!(frame.body, body);
}

#[tokio::test]
async fn each_channel_has_its_own_hello_and_frames() {
    let mut pair = Pair::connect().await;
    let (mut web_near, mut web_far) = pair.open("web").await;
    let (mut job_near, mut job_far) = pair.open("job").await;

    assert_eq!(web_far.hello.application, "web");
    assert_eq!(job_far.hello.application, "job");
    assert_delivers(&job_near, &mut job_far, "from job").await;
    assert_delivers(&web_near, &mut web_far, "from web").await;
    assert_delivers(&web_far, &mut web_near, "to web").await;
    assert_delivers(&job_far, &mut job_near, "to job").await;
}

#[tokio::test]
async fn a_channel_that_is_not_read_holds_up_only_its_own_sender() {
    const FRAMES: u64 = 400;
    let mut pair = Pair::connect().await;
    let (slow_near, mut slow_far) = pair.open("slow").await;
    let (near, mut far) = pair.open("fast").await;

    let sender = slow_near.sender.clone();
    let flood = tokio::spawn(async move {
        let body = Bytes::from(vec![0; 100_000]);
        for id in 0..FRAMES {
            sender.send(1, id, body.clone()).await.unwrap();
        }
    });
    for _ in 0..200 {
        assert_delivers(&near, &mut far, "ping").await;
    }
    assert!(!flood.is_finished());

    for id in 0..FRAMES {
        let frame = with_timeout(slow_far.receiver.recv()).await.unwrap();
        assert_eq!(frame.request_id, id);
    }
}

#[tokio::test]
async fn a_closed_channel_delivers_its_frames_and_then_its_reason() {
    let mut pair = Pair::connect().await;
    let (mut near, far) = pair.open("closed").await;
    let (other_near, mut other_far) = pair.open("other").await;
    let refusal = Refusal::TooManyConnections { role: Role::Client };

    far.sender.try_send(1, 0, "last").unwrap();
    far.sender.close_with(refusal.clone());

    let last = with_timeout(near.receiver.recv()).await.unwrap();
    assert_eq!(last.body, "last");
    let reason = with_timeout(near.receiver.recv()).await.unwrap_err();
    assert_eq!(reason, CloseReason::Remote(refusal));
    assert_delivers(&other_near, &mut other_far, "still open").await;
}

#[tokio::test]
async fn dropping_a_link_closes_the_other_side() {
    let mut pair = Pair::connect().await;
    let (near, mut far) = pair.open("dropped").await;

    drop(near);

    let reason = with_timeout(far.receiver.recv()).await.unwrap_err();
    assert_eq!(reason, CloseReason::Remote(Refusal::Finished));
}

#[tokio::test]
async fn all_channels_end_with_their_carrier() {
    let mut pair = Pair::connect().await;
    let (mut near, mut far) = pair.open("before").await;

    pair.far_task.abort();

    with_timeout(far.receiver.recv()).await.unwrap_err();
    with_timeout(near.receiver.recv()).await.unwrap_err();
    let mut late = pair.near.open(Bytes::new());
    with_timeout(late.receiver.recv()).await.unwrap_err();
}
