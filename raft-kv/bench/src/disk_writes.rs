//! Measures how many bytes reach the disk for each byte that a client puts (write amplification).
//!
//! It counts at the block device, which includes the file system's journal. The bytes in `write`
//! calls would miss that each sync writes whole pages. Nothing else may write to the device.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use rustix::fs::{major, minor, syncfs};
use tokio::time::sleep;

use crate::load_matrix::{Shape, close};
use crate::run::Run;
use crate::table::Table;

const KEYS: u32 = 2000;
const SECTOR_BYTES: u64 = 512;
/// The time for writes that a node makes in the background.
const SETTLE: Duration = Duration::from_secs(1);

/// One client puts values of this size, one after the other.
struct Load {
    title: &'static str,
    value_size: usize,
    puts: u64,
    /// The time between two puts.
    pause: Duration,
}

/// The large values fill several log segments, so that snapshots are included.
const LOADS: [Load; 4] = [
    Load {
        title: "256 bytes, 10 puts a second",
        value_size: 256,
        puts: 100,
        pause: Duration::from_millis(100),
    },
    Load {
        title: "256 bytes, without a pause",
        value_size: 256,
        puts: 5000,
        pause: Duration::ZERO,
    },
    Load {
        title: "8 KiB, without a pause",
        value_size: 8 << 10,
        puts: 32_000,
        pause: Duration::ZERO,
    },
    Load {
        title: "64 KiB, without a pause",
        value_size: 64 << 10,
        puts: 8000,
        pause: Duration::ZERO,
    },
];

/// Measures one turn.
pub(crate) async fn measure(run: &Run, turn: u32, table: &mut Table) -> Result<()> {
    for load in &LOADS {
        for side in run.sides(turn) {
            let shape = Shape {
                nodes: 1,
                keys: KEYS,
                value_size: load.value_size,
            };
            let (mut cluster, keys) = shape.start_filled(run, side).await?;
            let mut backends = cluster.connect(1).await?;

            let before = bytes_written(&run.data_dir()).await?;
            for put in 0..load.puts {
                let written = keys.put(&mut backends[0], put % keys.count()).await;
                written.map_err(|failure| anyhow!("a put failed: {}", failure.message))?;
                if !load.pause.is_zero() {
                    sleep(load.pause).await;
                }
            }
            let written = bytes_written(&run.data_dir()).await? - before;
            close(&backends).await;

            let amplification = written as f64 / (load.puts as f64 * load.value_size as f64);
            table.add(
                load.title,
                side,
                vec![("bytes for each byte put", amplification)],
            );
        }
    }
    Ok(())
}

/// The bytes that the device with this directory has written, after everything is synced.
async fn bytes_written(dir: &Path) -> Result<u64> {
    sleep(SETTLE).await;
    let dir = File::open(dir)?;
    syncfs(&dir)?;

    let device = dir.metadata()?.dev();
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let counters = fs::read_to_string(&path)
        .with_context(|| format!("cannot read {path}; choose a --dir on a block device"))?;

    let sectors = counters.split_whitespace().nth(6);
    let sectors: u64 = sectors.context("the device counts no writes")?.parse()?;
    Ok(sectors * SECTOR_BYTES)
}
