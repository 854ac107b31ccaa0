//! Clients that send a whole batch of requests in one write, and check all responses.
//!
//! A real client has threads and timers, so its batches depend on the speed of the machine.

pub(super) mod etcd;
pub(super) mod locks;
pub(super) mod native;

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::nodes::Nodes;

/// The number of keys in the store.
pub(super) const KEYS: u64 = 1000;
const RANGE_KEYS: u64 = 500;
const PAGE_KEYS: u64 = 100;
const VALUE_BYTES: usize = 256;
const LARGE_VALUE_BYTES: usize = 64 << 10;

pub(super) trait Client {
    /// Sends the requests with these numbers, and lets the nodes work until all have succeeded.
    fn batch(&mut self, nodes: &Nodes, operation: Operation, numbers: Range<u64>) -> Result<()>;
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Operation {
    Get,
    Range,
    /// A page of a list, at a revision before the last key was written.
    Page,
    /// Resumes a watch at the start of the history, receives its one event, and ends it.
    Watch,
    Put,
    LargePut,
    /// Creates a key that no other operation uses.
    UnrelatedPut,
    /// Releases a lock, passes it to the next of this number of contenders, and queues again.
    Lock {
        contenders: u64,
    },
}

/// A request to the store.
enum Request {
    Get { key: Vec<u8> },
    Range { from: Vec<u8>, to: Vec<u8> },
    Page { from: Vec<u8>, to: Vec<u8> },
    Watch { key: Vec<u8> },
    Put { key: Vec<u8>, value: Vec<u8> },
}

impl Operation {
    fn is_write(self) -> bool {
        matches!(
            self,
            Operation::Put | Operation::LargePut | Operation::UnrelatedPut
        )
    }

    fn request(self, number: u64) -> Request {
        let key = |number: u64| format!("counted/{number:08}").into_bytes();
        let value = |bytes| {
            let mut value = vec![0; bytes];
            fastrand::Rng::with_seed(number).fill(&mut value);
            value
        };

        match self {
            Operation::Get => Request::Get {
                key: key(number % KEYS),
            },
            Operation::Range => Request::Range {
                from: key(number % RANGE_KEYS),
                to: key(number % RANGE_KEYS + RANGE_KEYS),
            },
            Operation::Page => Request::Page {
                from: key(number % RANGE_KEYS),
                to: key(KEYS),
            },
            Operation::Watch => Request::Watch {
                key: key(number % KEYS),
            },
            Operation::UnrelatedPut => Request::Put {
                key: format!("unrelated/{number:08}").into_bytes(),
                value: Vec::new(),
            },
            Operation::Lock { .. } => unreachable!("locks have a client of their own"),
            Operation::Put => Request::Put {
                key: key(number % KEYS),
                value: value(VALUE_BYTES),
            },
            Operation::LargePut => Request::Put {
                key: key(number % 50),
                value: value(LARGE_VALUE_BYTES),
            },
        }
    }

    /// Fails if a reply is too short for its values. An error or an empty reply would be cheap.
    fn check_reply(self, bytes: usize) -> Result<()> {
        let values = match self {
            Operation::Get | Operation::Watch => 1,
            Operation::Page => PAGE_KEYS as usize,
            Operation::Range => RANGE_KEYS as usize,
            Operation::Put
            | Operation::LargePut
            | Operation::UnrelatedPut
            | Operation::Lock { .. } => 0,
        };
        ensure!(
            bytes > values * VALUE_BYTES,
            "a request has failed: its reply has {bytes} bytes"
        );
        Ok(())
    }
}

/// A connection that lets the nodes work while it waits for them.
struct Connection {
    socket: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    fn open(address: &str) -> Result<Connection> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        // As in lockstep.c, so that the kernel holds no packets back.
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_tcp_congestion(&socket, "reno")?;

        Ok(Connection {
            socket,
            received: Vec::new(),
        })
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.socket.write_all(bytes)?)
    }

    fn receive(&mut self, nodes: &Nodes, count: usize) -> Result<Vec<u8>> {
        for _ in 0..100 {
            if self.wait_for(nodes, count)? {
                return Ok(self.received.drain(..count).collect());
            }
            // A node waits for a timer, for example while it looks for the leader.
            nodes.pass_time()?;
        }
        bail!("the node does not respond")
    }

    /// Returns whether `count` bytes arrive while the clocks are stopped.
    fn wait_for(&mut self, nodes: &Nodes, count: usize) -> Result<bool> {
        // After the first attempt, only the kernel can still have bytes to deliver.
        for pause_millis in 0..30 {
            if self.received.len() >= count {
                break;
            }

            thread::sleep(Duration::from_millis(pause_millis));
            nodes.settle()?;
            match self.socket.read_to_end(&mut self.received) {
                Ok(_) => bail!("the node has closed the connection"),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.received.len() >= count)
    }

    fn receive_array<const N: usize>(&mut self, nodes: &Nodes) -> Result<[u8; N]> {
        Ok(self.receive(nodes, N)?.try_into().expect("it has N bytes"))
    }
}

/// The client of `raft-kv/bench/examples/counted_state.rs`, which ends if a request fails.
pub(super) struct StateClient(Connection);

impl StateClient {
    pub(super) fn connect(address: &str) -> Result<StateClient> {
        Connection::open(address).map(StateClient)
    }
}

impl Client for StateClient {
    fn batch(&mut self, nodes: &Nodes, operation: Operation, numbers: Range<u64>) -> Result<()> {
        let request = if operation.is_write() { b'a' } else { b'r' };
        let requests = vec![request; numbers.count()];

        self.0.send(&requests)?;
        self.0.receive(nodes, requests.len())?;
        Ok(())
    }
}

/// A number as protobuf and postcard encode it.
fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&varint(bytes.len() as u64), bytes].concat()
}
