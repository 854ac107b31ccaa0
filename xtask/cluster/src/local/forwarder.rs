//! The network between the nodes: a proxy that can stop, delay and slow down the data, and close
//! connections.
//!
//! Every ordered pair of nodes has its own listener, so that the forwarder knows who connects to
//! whom.
//!
//! - **Isolate** a node: no data gets through in either direction, as if the cable was pulled. No
//!   connection is closed. The data on its way arrives later, if both ends still have the
//!   connection.
//!
//! - **Hold the entries** of a node: a connection from or to it stalls at its next `AppendEntries`.
//!   Until then, heartbeats pass.
//!
//! - **Break** connections: both ends are closed at once.
//!
//! - **Lose the large packets** of a node, as with a wrong MTU: a connection stalls for good when
//!   the node sends much at once.
//!
//! - **Throttle** a node: all its connections together receive data at a certain rate.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::frames::{MessageReport, Reporter};

/// How long a node may take to accept a connection. On Windows, each attempt to reach a dead node
/// takes all of this time.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(if cfg!(windows) { 100 } else { 1000 });
/// How long to wait for the first bytes of a connection.
const GREETING_TIMEOUT: Duration = Duration::from_millis(100);
const BUFFER_BYTES: usize = 64 * 1024;
/// How much data a connection to a throttled node may send at a time, so that its other connections
/// wait only briefly.
const SLOW_BUFFER_BYTES: usize = 8 * 1024;

/// The most data that fits into a packet, on a link that loses large packets.
const PACKET_BYTES_MAX: usize = 1400;

/// How many chunks of data a delayed connection may hold. With fewer, it would limit the rate.
const DELAYED_CHUNKS_MAX: usize = 1024;

/// A proxy for the connections between nodes. Dropping it closes all of them.
pub struct Forwarder {
    gate: Arc<Gate>,
    listening: Mutex<Vec<SocketAddr>>,
}

impl Forwarder {
    /// Creates a forwarder without connections.
    #[must_use]
    pub fn new() -> Forwarder {
        Forwarder {
            gate: Arc::default(),
            listening: Mutex::default(),
        }
    }

    /// Listens on 127.0.0.1 for connections of node `from` to node `to`, and forwards them to
    /// `target`. Returns the address to use.
    ///
    /// # Errors
    /// If no port or thread is available.
    pub fn open(&self, from: u8, to: u8, target: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let link = Link {
            from,
            to,
            target,
            gate: Arc::clone(&self.gate),
        };
        thread::Builder::new()
            .name(format!("link {from}-{to}"))
            .spawn(move || link.accept(&listener))?;

        self.listening
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(address);
        Ok(address)
    }

    /// Reports the messages of all connections that are made after this call. Can be called once.
    #[must_use]
    pub fn watch(&self) -> Receiver<MessageReport> {
        let (sender, reports) = mpsc::channel();
        let _ = self.gate.reports.set(sender);
        reports
    }

    /// Delays all data of connections that are made after this call, in each direction. As in TCP,
    /// a new connection carries nothing during its first round trip. Can be called once.
    pub fn delay(&self, delay: Duration) {
        let _ = self.gate.delay.set(delay);
    }

    /// Disconnects a node from all others. Clients can still reach it.
    pub fn isolate(&self, node: u8) {
        self.gate.change(|state| {
            state.isolated.insert(node);
        });
    }

    /// Stalls each connection from or to these nodes at its next `AppendEntries`. Replaces the nodes
    /// of an earlier call. This affects only connections that are [watched](Self::watch).
    pub fn hold_entries(&self, nodes: &[u8]) {
        self.gate
            .change(|state| state.holding_entries = nodes.to_vec());
    }

    /// Reconnects a node.
    pub fn reconnect(&self, node: u8) {
        self.gate.change(|state| {
            state.isolated.remove(&node);
        });
    }

    /// Reconnects all nodes.
    pub fn heal(&self) {
        self.gate.change(|state| state.isolated.clear());
    }

    /// Limits how many bytes a second a node receives from all others together. None removes the
    /// limit.
    pub fn throttle(&self, node: u8, bytes_per_second: Option<u32>) {
        self.gate.change(|state| {
            match bytes_per_second {
                Some(rate) => state.rates.insert(node, rate.max(1)),
                None => state.rates.remove(&node),
            };
            state.free_at.remove(&node);
        });
    }

    /// Lets each connection stall on which the node sends more than a packet at once.
    pub fn lose_large_packets(&self, node: u8) {
        self.gate.lock().losing_large_packets.insert(node);
    }

    /// Ends the loss of large packets. The connections that have stalled do not recover.
    pub fn pass_large_packets(&self) {
        self.gate.lock().losing_large_packets.clear();
    }

    /// Closes all current connections of a node. New ones can be made at once.
    pub fn break_connections(&self, node: u8) {
        let connections = std::mem::take(&mut self.gate.lock().connections);
        let (broken, kept): (Vec<_>, Vec<_>) = connections
            .into_iter()
            .partition(|(from, to, _)| *from == node || *to == node);

        for stream in broken.iter().filter_map(|(_, _, stream)| stream.upgrade()) {
            let _ = stream.shutdown(Shutdown::Both);
        }
        self.gate.lock().connections.extend(kept);
    }

    /// How many bytes a node has received from all others together.
    #[must_use]
    pub fn bytes_forwarded_to(&self, node: u8) -> u64 {
        self.gate
            .lock()
            .forwarded_bytes
            .get(&node)
            .copied()
            .unwrap_or(0)
    }

    /// The isolated nodes.
    #[must_use]
    pub fn isolated(&self) -> BTreeSet<u8> {
        self.gate.lock().isolated.clone()
    }
}

impl Default for Forwarder {
    fn default() -> Forwarder {
        Forwarder::new()
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.gate.change(|state| state.closed = true);
        for address in self
            .listening
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
        {
            // Wake the thread that waits in `accept`. It sees that the gate is closed.
            let _ = TcpStream::connect_timeout(address, CONNECT_TIMEOUT);
        }
    }
}

/// The state that all threads check before they forward data.
#[derive(Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
    reports: OnceLock<Sender<MessageReport>>,
    delay: OnceLock<Duration>,
}

#[derive(Default)]
struct GateState {
    isolated: BTreeSet<u8>,
    holding_entries: Vec<u8>,
    losing_large_packets: BTreeSet<u8>,
    /// Rate limits in bytes a second, by receiver.
    rates: BTreeMap<u8, u32>,
    /// When a slow node can receive the next data.
    free_at: BTreeMap<u8, Instant>,
    /// The number of forwarded bytes, by receiver.
    forwarded_bytes: BTreeMap<u8, u64>,
    /// Sender, receiver and socket. Closed connections are removed when a new one is made.
    connections: Vec<(u8, u8, Weak<TcpStream>)>,
    closed: bool,
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut GateState)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    /// Waits until data may pass between two nodes. Calls `on_cut` first if it may not pass now.
    /// Returns false if the forwarder was dropped.
    fn wait_until_connected(&self, a: u8, b: u8, on_cut: impl FnOnce()) -> bool {
        let cut = |state: &mut GateState| {
            !state.closed && (state.isolated.contains(&a) || state.isolated.contains(&b))
        };

        let mut state = self.lock();
        if cut(&mut state) {
            drop(state);
            on_cut();
            state = self.lock();
        }

        let state = self
            .changed
            .wait_while(state, cut)
            .unwrap_or_else(PoisonError::into_inner);
        !state.closed
    }

    /// Waits until the entries between two nodes are not held.
    fn wait_for_release_of_entries(&self, a: u8, b: u8) {
        let is_held = |state: &mut GateState| {
            let nodes = &state.holding_entries;
            !state.closed && (nodes.contains(&a) || nodes.contains(&b))
        };
        drop(self.changed.wait_while(self.lock(), is_held));
    }

    /// How many bytes a node may receive at a time.
    fn chunk_bytes(&self, to: u8) -> usize {
        if self.lock().rates.contains_key(&to) {
            SLOW_BUFFER_BYTES
        } else {
            BUFFER_BYTES
        }
    }

    /// Waits for the time that this number of bytes takes to a slow node.
    fn wait_for_throttle(&self, to: u8, bytes: usize) {
        let mut state = self.lock();
        *state.forwarded_bytes.entry(to).or_default() += bytes as u64;
        let Some(rate) = state.rates.get(&to).copied() else {
            return;
        };

        let now = Instant::now();
        let begins = state.free_at.get(&to).copied().unwrap_or(now).max(now);
        let ends = begins + Duration::from_secs_f64(bytes as f64 / f64::from(rate));
        state.free_at.insert(to, ends);
        drop(state);

        thread::sleep(ends - now);
    }

    fn track_connection(&self, from: u8, to: u8, stream: &Arc<TcpStream>) {
        let mut state = self.lock();
        state
            .connections
            .retain(|(_, _, stream)| stream.strong_count() > 0);
        state.connections.push((from, to, Arc::downgrade(stream)));
    }
}

/// An ordered pair of nodes.
struct Link {
    from: u8,
    to: u8,
    target: SocketAddr,
    gate: Arc<Gate>,
}

impl Link {
    fn accept(&self, listener: &TcpListener) {
        for incoming in listener.incoming() {
            if !self.gate.wait_until_connected(self.from, self.to, || ()) {
                return;
            }
            // If the target is down, close the connection. The node notices that, and connects
            // again.
            if let Ok(incoming) = incoming
                && self.join(&incoming).is_err()
            {
                close_without_reset(&incoming);
            }
        }
    }

    /// Connects to the target, and copies in both directions. Each direction has a thread.
    fn join(&self, near: &TcpStream) -> io::Result<()> {
        let far = TcpStream::connect_timeout(&self.target, CONNECT_TIMEOUT)?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;

        let near = Arc::new(near.try_clone()?);
        let far = Arc::new(far);
        self.gate.track_connection(self.from, self.to, &near);
        self.gate.track_connection(self.from, self.to, &far);

        let from = self.from;
        let to = self.to;
        for (source, sink, sender, receiver) in [
            (Arc::clone(&near), Arc::clone(&far), from, to),
            (far, near, to, from),
        ] {
            let gate = Arc::clone(&self.gate);
            thread::Builder::new()
                .name(format!("copy {sender}-{receiver}"))
                .spawn(move || copy(&source, sink, &gate, sender, receiver))?;
        }

        Ok(())
    }
}

/// Reads the first bytes of a connection before it is dropped. Otherwise the node would sometimes
/// see a reset instead of an end, and log both.
fn close_without_reset(mut near: &TcpStream) {
    let _ = near.set_read_timeout(Some(GREETING_TIMEOUT));
    let _ = near.read(&mut [0; 4096]);
}

/// Copies until the source ends or one side fails. Then closes the other side.
fn copy(mut source: &TcpStream, sink: Arc<TcpStream>, gate: &Gate, from: u8, to: u8) {
    let mut buffer = vec![0; BUFFER_BYTES];
    let reports = gate.reports.get().cloned();
    let mut reporter = reports.map(|reports| Reporter::new(from, to, reports));
    let delayed = gate
        .delay
        .get()
        .map(|delay| (*delay, delay_line(Arc::clone(&sink))));
    let accepted = Instant::now();

    loop {
        let chunk = gate.chunk_bytes(to);
        let read = source.read(buffer.get_mut(..chunk).unwrap_or_default());
        let bytes = buffer
            .get(..*read.as_ref().unwrap_or(&0))
            .unwrap_or_default();

        if let Some(reporter) = &mut reporter
            && reporter.read(bytes)
        {
            gate.wait_for_release_of_entries(from, to);
        }

        let mut report = |lost| reporter.as_mut().into_iter().for_each(|to| to.report(lost));
        // While the nodes are disconnected, hold back the close of a connection too, not only its
        // data.
        if !gate.wait_until_connected(from, to, || report(true)) {
            break;
        }
        report(false);

        match read {
            Ok(0) => {
                // A delayed connection ends after its last chunk.
                if delayed.is_none() {
                    let _ = sink.shutdown(Shutdown::Write);
                }
                return;
            }
            Ok(length)
                if length > PACKET_BYTES_MAX
                    && gate.lock().losing_large_packets.contains(&from) =>
            {
                // TCP delivers nothing after a lost packet, not even the end of the connection.
                let _ = io::copy(&mut source, &mut io::sink());
                return;
            }
            Ok(length) => {
                gate.wait_for_throttle(to, length);
                let passed_on = match &delayed {
                    Some((delay, line)) => {
                        let sent = Instant::now().max(accepted + 2 * *delay);
                        line.send((sent + *delay, bytes.to_vec())).is_ok()
                    }
                    None => (&*sink).write_all(bytes).is_ok(),
                };
                if !passed_on {
                    break;
                }
            }
            Err(_) => break,
        }
    }

    let _ = source.shutdown(Shutdown::Both);
    let _ = sink.shutdown(Shutdown::Both);
}

/// Starts a thread that writes each chunk when it is due, and then closes the connection.
fn delay_line(sink: Arc<TcpStream>) -> SyncSender<(Instant, Vec<u8>)> {
    let (sender, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(DELAYED_CHUNKS_MAX);
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if (&*sink).write_all(&chunk).is_err() {
                break;
            }
        }

        let _ = sink.shutdown(Shutdown::Write);
    });
    sender
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a server that returns all data, and connects to it through a forwarder.
    fn echo_through(forwarder: &Forwarder) -> TcpStream {
        let target = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = forwarder.open(1, 2, target.local_addr().unwrap()).unwrap();
        thread::spawn(move || {
            for stream in target.incoming() {
                let mut stream = stream.unwrap();
                let mut back = stream.try_clone().unwrap();
                thread::spawn(move || io::copy(&mut stream, &mut back));
            }
        });

        let stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        stream
    }

    fn round_trip(stream: &mut TcpStream, text: &[u8]) {
        stream.write_all(text).unwrap();
        let mut back = vec![0; text.len()];
        stream.read_exact(&mut back).unwrap();
        assert_eq!(back, text);
    }

    #[test]
    fn data_sent_during_an_isolation_arrives_after_reconnecting() {
        let forwarder = Forwarder::new();
        let mut stream = echo_through(&forwarder);
        round_trip(&mut stream, b"before");

        for cut in [1, 2] {
            forwarder.isolate(cut);
            assert_eq!(forwarder.isolated(), BTreeSet::from([cut]));

            stream.write_all(b"lost?").unwrap();
            stream
                .set_read_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            let silence = stream.read_exact(&mut [0]).unwrap_err();
            assert_eq!(
                silence.kind(),
                io::ErrorKind::WouldBlock,
                "neither bytes, nor an end, nor a reset"
            );

            forwarder.heal();
            stream
                .set_read_timeout(Some(Duration::from_secs(10)))
                .unwrap();
            let mut late = [0; 5];
            stream.read_exact(&mut late).unwrap();
            assert_eq!(&late, b"lost?");
        }

        forwarder.isolate(3);
        round_trip(&mut stream, b"others go on");
    }

    #[test]
    fn forwarder_accepts_a_new_connection_after_breaking_one() {
        let forwarder = Forwarder::new();
        let mut stream = echo_through(&forwarder);
        round_trip(&mut stream, b"before");
        assert_eq!(
            (
                forwarder.bytes_forwarded_to(2),
                forwarder.bytes_forwarded_to(1)
            ),
            (6, 6)
        );

        forwarder.break_connections(3);
        round_trip(&mut stream, b"not that one");

        forwarder.break_connections(2);
        assert!(matches!(stream.read(&mut [0; 8]), Ok(0) | Err(_)));

        let mut another = TcpStream::connect(stream.peer_addr().unwrap()).unwrap();
        round_trip(&mut another, b"after");
    }

    /// The limit holds, and all data arrives in the end.
    #[test]
    fn throttled_data_arrives_completely() {
        let forwarder = Forwarder::new();
        let mut stream = echo_through(&forwarder);

        forwarder.throttle(2, Some(1 << 20));
        let begun = Instant::now();
        round_trip(&mut stream, &vec![7; 128 << 10]);
        assert!(begun.elapsed() >= Duration::from_millis(120));

        forwarder.throttle(2, None);
        round_trip(&mut stream, b"fast again");
    }

    #[test]
    fn the_end_of_a_connection_is_forwarded() {
        let forwarder = Forwarder::new();
        let mut stream = echo_through(&forwarder);
        round_trip(&mut stream, b"x");
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read_to_end(&mut Vec::new()).unwrap(), 0);

        let port = crate::local::free_port().unwrap();
        let gone = (Ipv4Addr::LOCALHOST, port).into();
        let address = forwarder.open(1, 3, gone).unwrap();
        let mut stream = TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        assert!(matches!(stream.read(&mut [0; 8]), Ok(0) | Err(_)));
    }

    #[test]
    fn dropping_the_forwarder_closes_connections() {
        let forwarder = Forwarder::new();
        let mut stream = echo_through(&forwarder);
        round_trip(&mut stream, b"x");
        let address = stream.peer_addr().unwrap();

        drop(forwarder);
        stream.write_all(b"y").unwrap();
        assert!(matches!(stream.read(&mut [0; 8]), Ok(0) | Err(_)));

        super::super::wait_for("the listener to close", Duration::from_secs(10), || {
            match TcpStream::connect(address) {
                Err(_) => Ok(()),
                Ok(_) => anyhow::bail!("still open"),
            }
        })
        .unwrap();
    }
}
