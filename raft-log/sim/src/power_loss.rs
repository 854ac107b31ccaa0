//! What a power failure does to pending changes.

use std::path::PathBuf;
use std::sync::Arc;

use fastrand::Rng;

use super::file_content::{Inode, overwrite, sector_count, sectors};

/// A change that is not durable yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Bytes of a file.
    Write {
        /// A number for the file, which does not change when it is renamed.
        file: u64,
        /// The offset of the first byte.
        offset: u64,
        /// The number of bytes.
        bytes: usize,
    },
    /// The length of a file, after a write has extended it.
    Length {
        /// See [`Change::Write`].
        file: u64,
        /// The new length in bytes.
        len: u64,
    },
    /// A created, changed or removed name.
    Name {
        /// The directory.
        dir: PathBuf,
    },
    /// A new directory.
    Directory {
        /// The path of the directory.
        dir: PathBuf,
    },
}

/// What happens to one pending change in a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fate {
    /// The change becomes durable.
    Kept,
    /// The change is lost. The old content stays.
    Lost,
    /// The change is lost, and the bytes of a write read as zeros, except in sectors that it would
    /// not have changed.
    Zeroed,
    /// Parts of a write become durable. The others keep the old content. Other changes are lost.
    Torn(Tear),
    /// Parts of a write become durable. The others read as zeros, as with [`Fate::Zeroed`]. Other
    /// changes are lost.
    TornZeroed(Tear),
}

/// Which parts of a torn write become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tear {
    /// The first half of its sectors.
    Front,
    /// The second half of its sectors.
    Back,
    /// Every other sector, beginning with the second.
    Alternate,
    /// This number of sectors at the start.
    Sectors(usize),
    /// This number of bytes at the start.
    Bytes(usize),
    /// Random sectors. The seed determines them.
    Random(u64),
}

/// Which pending changes survive a power failure. They are numbered from 0, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Keep {
    /// No change survives.
    Nothing,
    /// All changes survive.
    All,
    /// This number of changes at the start.
    First(usize),
    /// All changes except the one with this number.
    Without(usize),
    /// All changes except the one with this number, which reads as zeros.
    Zeroed(usize),
    /// All changes before the one with this number, and parts of that change. See [`Fate::Torn`].
    Torn(usize, Tear),
    /// All changes before the one with this number, and parts of that change. See
    /// [`Fate::TornZeroed`].
    TornZeroed(usize, Tear),
    /// A random fate for each change. The seed determines them.
    Random(u64),
}

impl Keep {
    /// The fate of each change, in order.
    pub(super) fn fates(self) -> impl FnMut(usize, &Change) -> Fate {
        let mut rng = Rng::with_seed(if let Keep::Random(seed) = self {
            seed
        } else {
            0
        });

        move |nth, change| match self {
            Keep::All => Fate::Kept,
            Keep::First(count) if nth < count => Fate::Kept,
            Keep::Without(lost) if nth != lost => Fate::Kept,
            Keep::Zeroed(lost) if nth != lost => Fate::Kept,
            Keep::Zeroed(_) => Fate::Zeroed,
            Keep::Torn(torn, _) | Keep::TornZeroed(torn, _) if nth < torn => Fate::Kept,
            Keep::Torn(torn, tear) if nth == torn => Fate::Torn(tear),
            Keep::TornZeroed(torn, tear) if nth == torn => Fate::TornZeroed(tear),
            Keep::Random(_) => random_fate(&mut rng, change),
            Keep::Nothing
            | Keep::First(_)
            | Keep::Without(_)
            | Keep::Torn(..)
            | Keep::TornZeroed(..) => Fate::Lost,
        }
    }
}

/// See [`super::SimDisk::power_losses`].
pub(super) fn power_losses(changes: &[Change], seeds: u64, salt: u64) -> Vec<Keep> {
    let mut rng = Rng::with_seed(salt);
    let mut losses = vec![Keep::Nothing, Keep::All];

    for (nth, change) in changes.iter().enumerate() {
        losses.push(Keep::First(nth));
        // Without a sync, later writes can arrive although an earlier one is lost.
        losses.push(Keep::Without(nth));
        let &Change::Write { offset, bytes, .. } = change else {
            continue;
        };

        // A file system can extend a file before it writes the data.
        losses.push(Keep::Zeroed(nth));
        let mut tears = vec![
            Tear::Bytes(rng.usize(..bytes.max(1))),
            Tear::Bytes(1),
            Tear::Bytes(bytes.saturating_sub(1)),
        ];
        if sector_count(offset, bytes) > 1 {
            let boundary = Tear::Sectors(1 + rng.usize(..sector_count(offset, bytes) - 1));
            tears.extend([Tear::Front, Tear::Back, Tear::Alternate, boundary]);
        }

        losses.extend(tears.iter().map(|&tear| Keep::Torn(nth, tear)));
        losses.extend(tears.iter().map(|&tear| Keep::TornZeroed(nth, tear)));
    }

    losses.extend((0..seeds).map(|seed| Keep::Random(salt.wrapping_mul(1000).wrapping_add(seed))));
    losses
}

/// Applies a write to the durable content, according to its fate.
pub(super) fn settle_write(file: &mut Inode, bytes: &[u8], offset: u64, fate: Fate) {
    let image = &mut file.durable;
    let (tear, zeros) = match fate {
        Fate::Kept => return overwrite(image, bytes, offset),
        Fate::Lost => return,
        Fate::Zeroed => (Tear::Bytes(0), true),
        Fate::Torn(tear) => (tear, false),
        Fate::TornZeroed(tear) => (tear, true),
    };

    if zeros {
        zero_changed_sectors(image, bytes, offset);
    }
    tear.write_surviving_parts(image, bytes, offset);
}

/// Writes zeros to the sectors that a write changes.
fn zero_changed_sectors(image: &mut Arc<Vec<u8>>, bytes: &[u8], offset: u64) {
    for (at, sector) in sectors(offset, bytes) {
        let range = at as usize..at as usize + sector.len();
        if image.get(range) != Some(sector) {
            overwrite(image, &vec![0; sector.len()], at);
        }
    }
}

impl Tear {
    /// Writes the parts that become durable.
    fn write_surviving_parts(self, image: &mut Arc<Vec<u8>>, bytes: &[u8], offset: u64) {
        let count = sector_count(offset, bytes.len());
        let mut rng = Rng::with_seed(if let Tear::Random(seed) = self {
            seed
        } else {
            0
        });
        if let Tear::Bytes(first) = self {
            return overwrite(image, bytes.get(..first).unwrap_or(bytes), offset);
        }

        for (nth, (at, sector)) in sectors(offset, bytes).enumerate() {
            let arrives = match self {
                Tear::Front => nth < count / 2,
                Tear::Back => nth >= count / 2,
                Tear::Alternate => nth % 2 == 1,
                Tear::Sectors(first) => nth < first,
                Tear::Random(_) => rng.bool(),
                Tear::Bytes(_) => false,
            };
            if arrives {
                overwrite(image, sector, at);
            }
        }
    }
}

/// Draws the fate of a pending change.
fn random_fate(rng: &mut Rng, change: &Change) -> Fate {
    let &Change::Write { bytes, .. } = change else {
        return if rng.bool() { Fate::Kept } else { Fate::Lost };
    };

    let first_bytes = Tear::Bytes(rng.usize(..bytes.max(1)));
    let some_sectors = Tear::Random(rng.u64(..));
    match rng.u8(..8) {
        0 => Fate::Kept,
        1 => Fate::Lost,
        2 => Fate::Zeroed,
        3 => Fate::Torn(first_bytes),
        4 => Fate::TornZeroed(first_bytes),
        5 => Fate::TornZeroed(some_sectors),
        _ => Fate::Torn(some_sectors),
    }
}
