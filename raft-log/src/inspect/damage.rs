//! Lists all corrupt files of a log that is not open.

use super::Inspection;
use crate::check::{SegmentCheck, check_superblock};
use crate::error::{Damage, OpenError};
use crate::files::Files;
use crate::open::Names;
use crate::position::Position;
use crate::salvage::Origin;
use crate::segment::SegmentDir;
use crate::snapshot::{SnapshotReader, parse_name};
use crate::superblock::Superblock;

/// The maximum number of missing segments that are listed.
const MISSING_MAX: usize = 1000;

impl<F: Files> Inspection<F> {
    /// Checks each file separately, and returns an error for each corrupt file. Use it after
    /// [`verify`](Self::verify) has failed, because `verify` stops at the first error. Only
    /// `verify` detects files that are inconsistent with each other.
    #[must_use]
    pub fn damaged_files(&self) -> Vec<OpenError> {
        let names = Names::of(&self.files.list(&self.dir).unwrap_or_default());
        let mut damage = Vec::from_iter(check_superblock(&self.files, &self.dir).err());
        damage.extend(self.damaged_segments(&names.numbers));

        let finished = names
            .snapshots
            .iter()
            .filter(|name| parse_name(name).is_some());
        for name in finished {
            let opened = SnapshotReader::open_file(&self.files, &self.dir.join(name));
            let verified = opened.and_then(SnapshotReader::verify);
            damage.extend(verified.err().map(OpenError::from));
        }
        damage
    }

    fn damaged_segments(&self, numbers: &[u64]) -> Vec<OpenError> {
        let Ok(superblock) = Superblock::open(&self.files, &self.dir) else {
            return self.damaged_segments_without_superblock(numbers);
        };

        let facts = superblock.facts;
        let dir = SegmentDir::for_reading(self.files.clone(), &self.dir, &facts.identity);
        let mut check = SegmentCheck::with_watermark(facts.watermark);

        // A forged superblock may list any number of segments.
        (facts.segment_first.max(1)..=facts.segment_last)
            .rev()
            .take(numbers.len() + MISSING_MAX)
            .filter_map(|number| read(&dir, number, &mut check).err())
            .collect()
    }

    fn damaged_segments_without_superblock(&self, numbers: &[u64]) -> Vec<OpenError> {
        let Ok(Some(origin)) = Origin::in_segments(&self.files, &self.dir, numbers) else {
            return Vec::new();
        };

        let dir = SegmentDir::for_reading(self.files.clone(), &self.dir, &origin.identity);
        let mut check = SegmentCheck::with_watermark(Position::default());

        // The last files may be prepared but unused, so ignore their errors until a segment is
        // intact or has a corrupt record.
        let results = numbers
            .iter()
            .rev()
            .map(|&number| read(&dir, number, &mut check));
        let is_unused = |result: &Result<bool, OpenError>| match result {
            Err(OpenError::Corrupt { what, .. }) => !matches!(what, Damage::Record { .. }),
            _ => false,
        };

        results
            .skip_while(is_unused)
            .filter_map(Result::err)
            .collect()
    }
}

fn read<F: Files>(
    dir: &SegmentDir<F>,
    number: u64,
    check: &mut SegmentCheck,
) -> Result<bool, OpenError> {
    check.read(&dir.open(number)?, &mut |_| true)
}
