//! Reads segments into the page cache before recovery needs them, so that a cold disk works while
//! checksums are computed.
//!
//! The bytes are dropped and errors are ignored: recovery reads everything again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use crate::files::{FileHandle, Files};
use crate::segment::{SegmentDir, segment_name};

const READ_CHUNK_BYTES: usize = 256 * 1024;

/// A thread that reads the current segment of recovery and the next one.
pub(crate) struct ReadAhead {
    segment_sender: Option<Sender<u64>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ReadAhead {
    /// Starts the read-ahead thread at segment `first`. Does nothing if no thread can be started.
    pub(crate) fn start<F: Files>(segment_dir: &SegmentDir<F>, first: u64) -> ReadAhead {
        let (numbers, inbox) = channel();
        // Sending cannot fail, because the receiver still exists.
        let _ = numbers.send(first);

        let stop = Arc::new(AtomicBool::new(false));
        let segment_dir = segment_dir.clone();
        let stopped = Arc::clone(&stop);
        let work = move || {
            let mut buf = vec![0; READ_CHUNK_BYTES];
            for number in inbox {
                read_into_page_cache(&segment_dir, number, &mut buf, &stopped);
            }
        };

        let thread = std::thread::Builder::new().name("raft-log-ahead".into());
        ReadAhead {
            segment_sender: Some(numbers),
            stop,
            thread: thread.spawn(work).ok(),
        }
    }

    /// Reports that recovery has reached segment `number`, so that the thread reads the next one.
    pub(crate) fn on_segment_reached(&self, number: u64) {
        if let Some(numbers) = &self.segment_sender {
            let _ = numbers.send(number + 1);
        }
    }
}

impl Drop for ReadAhead {
    /// Waits for the thread, so that it touches no file after the directory is unlocked.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.segment_sender = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn read_into_page_cache<F: Files>(
    segment_dir: &SegmentDir<F>,
    number: u64,
    buf: &mut [u8],
    stop: &AtomicBool,
) {
    let path = segment_dir.dir.join(segment_name(number));
    let Ok(file) = segment_dir.files.open_read(&path) else {
        return;
    };

    let mut offset = 0;
    // Check `stop` after each chunk, so that the end of recovery does not wait for a whole segment.
    while !stop.load(Ordering::Relaxed) {
        match file.read_at(buf, offset) {
            Ok(0) | Err(_) => return,
            Ok(read) => offset += read as u64,
        }
    }
}
