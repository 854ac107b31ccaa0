//! Measures the machine itself, so that its delays are not mistaken for those of a cluster.
//!
//! With three nodes on one disk, a single client cannot write faster than three syncs at the same
//! time and two round trips. And no request is answered while the machine is stopped.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;

use crate::cluster::Side;
use crate::load::latency_histogram;
use crate::run::Run;
use crate::table::{Sample, Table, quantiles};

/// The bytes written before each sync: a page, which is enough for the log record of a put.
const BLOCK_BYTES: usize = 4096;
const BLOCKS: u64 = 4096;
/// The approximate size of a put request.
const MESSAGE_BYTES: usize = 320;
/// How long the thread that looks for stops sleeps at a time.
const TICK: Duration = Duration::from_millis(2);
/// A shorter delay is the ordinary inaccuracy of a timer.
const STOP_MIN: Duration = Duration::from_millis(3);

/// Adds rows for plain loops of syncs and of round trips.
pub(crate) fn measure(run: &Run, table: &mut Table) -> Result<()> {
    let one = syncs(run, 1)?;
    table.add("plain loop of write and fdatasync", Side::Limit, one);
    table.add("three such loops at once", Side::Limit, syncs(run, 3)?);
    table.add("round trip over TCP", Side::Limit, round_trips(run)?);
    Ok(())
}

/// Each thread overwrites and syncs the blocks of a file in turn.
fn syncs(run: &Run, threads: usize) -> Result<Sample> {
    let mut loops = Vec::new();
    for number in 0..threads {
        let mut file = File::create(run.data_dir().join(format!("sync-{number}")))?;
        // Written before the measurement, so that a sync does not include the allocation.
        (0..BLOCKS).try_for_each(|_| file.write_all(&[1; BLOCK_BYTES]))?;
        file.sync_all()?;
        loops.push(move |count: u64| {
            file.write_all_at(&[2; BLOCK_BYTES], count % BLOCKS * BLOCK_BYTES as u64)?;
            file.sync_data()
        });
    }
    repeat(run.time, loops)
}

/// Sends messages to a thread that returns them. Both sleep while they wait.
fn round_trips(run: &Run) -> Result<Sample> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut stream = TcpStream::connect(listener.local_addr()?)?;
    let (mut echo, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    echo.set_nodelay(true)?;
    let mut message = [7; MESSAGE_BYTES];
    thread::spawn(move || {
        while echo.read_exact(&mut message).is_ok() && echo.write_all(&message).is_ok() {}
    });
    let trip = move |_| {
        stream.write_all(&message)?;
        stream.read_exact(&mut message)
    };
    repeat(run.time, vec![trip])
}

/// Repeats each operation in a thread of its own.
fn repeat(
    time: Duration,
    operations: Vec<impl FnMut(u64) -> io::Result<()> + Send + 'static>,
) -> Result<Sample> {
    let stops = Stops::watch();
    let begun = Instant::now();
    let mut threads = Vec::new();
    for mut operation in operations {
        threads.push(thread::spawn(move || -> io::Result<Histogram<u64>> {
            let mut latencies = latency_histogram();
            while begun.elapsed() < time {
                let before = Instant::now();
                operation(latencies.len())?;
                latencies.saturating_record(before.elapsed().as_micros() as u64);
            }
            Ok(latencies)
        }));
    }
    let mut all = latency_histogram();
    for thread in threads {
        all.add(thread.join().expect("the thread does not panic")?)?;
    }
    let rate = all.len() as f64 / begun.elapsed().as_secs_f64();
    Ok([vec![("operations/s", rate)], quantiles(&all), stops.end()].concat())
}

/// Notices when the machine is stopped, as a virtual machine is by its host.
///
/// A thread sleeps again and again. If it wakes up late, and has not waited for a processor that
/// other threads were using, then its processor was not running at all.
pub(crate) struct Stops {
    running: mpsc::Sender<()>,
    thread: JoinHandle<Sample>,
}

impl Stops {
    pub(crate) fn watch() -> Stops {
        let (running, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            let begun = Instant::now();
            let mut last = begun;
            let mut waited = waited_for_processor();
            let mut count = 0;
            let mut longest = Duration::ZERO;
            while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                let now = Instant::now();
                let waited_now = waited_for_processor();
                let stop = (now - last).saturating_sub(TICK + waited_now.saturating_sub(waited));
                if stop >= STOP_MIN {
                    count += 1;
                    longest = longest.max(stop);
                }
                last = now;
                waited = waited_now;
            }
            let rate = f64::from(count) / begun.elapsed().as_secs_f64();
            let longest = longest.as_secs_f64() * 1e6;
            vec![("machine stops/s", rate), ("longest stop µs", longest)]
        });
        Stops { running, thread }
    }

    /// Returns the columns for the stops since [`watch`](Stops::watch).
    pub(crate) fn end(self) -> Sample {
        drop(self.running);
        self.thread.join().expect("the thread does not panic")
    }
}

/// For how long this thread was ready to run but did not. Zero if the kernel does not count it.
fn waited_for_processor() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = text.split(' ').nth(1).and_then(|field| field.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}
