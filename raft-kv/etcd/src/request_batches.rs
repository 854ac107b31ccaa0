//! Serves the requests of a connection in batches, on the task of that connection.
//!
//! ```text
//! encode all responses ─► HTTP reads and writes ─► start all new requests ─► one socket write
//! ```
//!
//! Nothing else runs on the thread between the requests of a batch. So the client library passes
//! them to the node together, and their responses return together.

use std::future::poll_fn;
use std::io::{self, IoSlice, Write};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop::unconstrained;

use crate::lock;

/// The size of the write buffer at which further writes wait for the socket.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The maximum capacity of the write buffer that an idle connection keeps.
const IDLE_BUFFER_BYTES_MAX: usize = 8 << 10;

/// The future that serves one HTTP request.
type RequestFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs the open requests of a connection in batches, and buffers their responses.
pub struct RequestBatches<S> {
    new_requests: BatchExecutor,
    running_requests: FuturesUnordered<RequestFuture>,
    stream: BufferedSocket<S>,
}

impl<S: AsyncWrite + Unpin> RequestBatches<S> {
    /// Creates the batch runner for the socket of a connection.
    pub fn new(stream: S) -> Self {
        let buffer = WriteBuffer {
            stream,
            bytes: Vec::new(),
            sent_bytes: 0,
        };
        Self {
            new_requests: BatchExecutor::default(),
            running_requests: FuturesUnordered::new(),
            stream: BufferedSocket(Arc::new(Mutex::new(buffer))),
        }
    }

    /// Returns the executor to pass to hyper's connection builder.
    pub fn executor(&self) -> BatchExecutor {
        self.new_requests.clone()
    }

    /// Returns the buffered socket on which hyper must serve the connection.
    pub fn stream(&self) -> BufferedSocket<S> {
        BufferedSocket(self.stream.0.clone())
    }

    /// Drives hyper's connection and its requests until the connection ends or the socket fails.
    /// Cancel safe: another call continues the work.
    pub async fn serve(&mut self, mut connection: Pin<&mut impl Future>) {
        poll_fn(|cx| {
            self.run_requests(cx);
            let has_ended = poll_unconstrained(connection.as_mut(), cx).is_ready();

            self.running_requests
                .extend(lock(&self.new_requests.0).drain(..));
            self.run_requests(cx);

            let sent =
                poll_unconstrained(poll_fn(|cx| lock(&self.stream.0).poll_end_batch(cx)), cx);
            if has_ended || matches!(sent, Poll::Ready(Err(_))) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    fn run_requests(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(())) = self.running_requests.poll_next_unpin(cx) {}
    }
}

/// Polls `future` even if the requests have exhausted the task's cooperative budget in tokio.
/// Otherwise, a few busy streams could keep their connection from its socket.
fn poll_unconstrained<F: Future>(future: F, cx: &mut Context<'_>) -> Poll<F::Output> {
    pin!(unconstrained(future)).poll(cx)
}

/// An executor that queues the requests that hyper has read, instead of spawning a task for each.
#[derive(Clone, Default)]
pub struct BatchExecutor(Arc<Mutex<Vec<RequestFuture>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for BatchExecutor {
    fn execute(&self, request: F) {
        lock(&self.0).push(Box::pin(request));
    }
}

/// A buffered socket that sends at the end of a batch, and ignores flushes. `h2` flushes after each
/// response of 256 bytes or more.
///
/// Only the task of the connection takes the lock, so the lock is never contended.
pub struct BufferedSocket<S>(Arc<Mutex<WriteBuffer<S>>>);

struct WriteBuffer<S> {
    stream: S,
    bytes: Vec<u8>,
    /// The number of buffered bytes that were already written to the socket.
    sent_bytes: usize,
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    /// Writes the buffer to the socket. Ready when all bytes are sent.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(unsent @ [_, ..]) = self.bytes.get(self.sent_bytes..) {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.sent_bytes += sent,
            }
        }

        self.sent_bytes = 0;
        self.bytes.clear();
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Sends the rest of a batch, and frees the memory that a large response has needed.
    fn poll_end_batch(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        self.bytes.shrink_to(IDLE_BUFFER_BYTES_MAX);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BufferedSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        read_buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.0).stream).poll_read(cx, read_buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BufferedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = lock(&self.0);
        if buffer.bytes.len() >= BUFFER_BYTES_MAX {
            ready!(buffer.poll_send(cx))?;
        }

        // Large writes bypass the buffer, which would only add a copy.
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if length >= BUFFER_BYTES_MAX {
            ready!(buffer.poll_send(cx))?;
            return Pin::new(&mut buffer.stream).poll_write_vectored(cx, slices);
        }

        // Grow the buffer once for a large response, so that its further chunks cause no copying.
        if length > IDLE_BUFFER_BYTES_MAX {
            let missing_bytes = BUFFER_BYTES_MAX + length - buffer.bytes.len();
            buffer.bytes.reserve_exact(missing_bytes);
        }
        Poll::Ready(buffer.bytes.write_vectored(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = lock(&self.0);
        ready!(buffer.poll_send(cx))?;
        Pin::new(&mut buffer.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use hyper::rt::Executor;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::timeout;

    use super::*;

    /// A socket that records the length of each write.
    #[derive(Clone, Default)]
    struct RecordingSocket(Arc<Mutex<Vec<usize>>>);

    impl AsyncWrite for RecordingSocket {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            lock(&self.0).push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn responses_of_a_batch_share_one_socket_write() {
        let writes = RecordingSocket::default();
        let mut batches = RequestBatches::new(writes.clone());
        for _ in 0..20 {
            let mut stream = batches.stream();
            batches.executor().execute(async move {
                stream.write_all(&[0; 300]).await.unwrap();
                stream.flush().await.unwrap();
            });
        }

        let open_connection = pin!(pending::<()>());
        let served = timeout(Duration::from_secs(1), batches.serve(open_connection));
        served.await.unwrap_err();
        assert_eq!(*lock(&writes.0), [20 * 300]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_gets_all_bytes_in_order_with_a_bounded_buffer() {
        let (socket, mut client) = duplex(1000);
        let mut batches = RequestBatches::new(socket);
        let responses: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
        let written = AtomicUsize::new(0);

        let mut stream = batches.stream();
        let connection = pin!(async {
            let (small, large) = responses.split_at(700_001);
            for response in small.chunks(5000).chain([large]) {
                stream.write_all(response).await.unwrap();
                written.fetch_add(response.len(), Ordering::Relaxed);
            }
            stream.write_all(b"end").await.unwrap();
            stream.shutdown().await.unwrap();
        });
        let reading = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert!(written.load(Ordering::Relaxed) < 2 * BUFFER_BYTES_MAX);

            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            received
        };

        let ((), received) = tokio::join!(batches.serve(connection), reading);
        assert!(received == [&responses[..], b"end"].concat());
    }

    #[tokio::test]
    async fn socket_error_ends_the_connection() {
        let (socket, client) = duplex(1000);
        drop(client);
        let mut batches = RequestBatches::new(socket);
        batches.stream().write_all(b"answer").await.unwrap();

        batches.serve(pin!(pending::<()>())).await;
    }
}
