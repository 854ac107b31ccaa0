//! Lists all corrupt files of a log that is not open.

use super::Inspection;
use crate::error::{Corruption, OpenError};
use crate::files::Files;
use crate::open::LogFileNames;
use crate::position::Position;
use crate::salvage::ChecksumInputs;
use crate::scrub::{SegmentScrubber, check_superblock};
use crate::segment::SegmentDir;
use crate::snapshot::{SnapshotReader, parse_snapshot_name};
use crate::superblock::Superblock;

/// The maximum number of missing segments that are listed.
const LISTED_MISSING_SEGMENTS_MAX: usize = 1000;

impl<F: Files> Inspection<F> {
    /// Checks each file separately, and returns an error for each corrupt file. Use it after
    /// [`verify`](Self::verify) has failed, because `verify` stops at the first error. Only
    /// `verify` detects files that are inconsistent with each other.
    #[must_use]
    pub fn corrupt_files(&self) -> Vec<OpenError> {
        let names = LogFileNames::from_listing(&self.files.list(&self.dir).unwrap_or_default());
        let mut errors = Vec::from_iter(check_superblock(&self.files, &self.dir).err());
        errors.extend(self.corrupt_segments(&names.segment_numbers));

        let finished = names
            .snapshots
            .iter()
            .filter(|name| parse_snapshot_name(name).is_some());
        for name in finished {
            let opened = SnapshotReader::open_file(&self.files, &self.dir.join(name));
            let verified = opened.and_then(SnapshotReader::verify);
            errors.extend(verified.err().map(OpenError::from));
        }
        errors
    }

    fn corrupt_segments(&self, numbers: &[u64]) -> Vec<OpenError> {
        let Ok(superblock) = Superblock::open(&self.files, &self.dir) else {
            return self.corrupt_segments_without_superblock(numbers);
        };

        let content = superblock.content;
        let dir = SegmentDir::for_reading(self.files.clone(), &self.dir, &content.identity);
        let mut scrubber = SegmentScrubber::for_closed_log(content.watermark);

        // Limit the number of segments to check, because a forged superblock may list any number.
        (content.segment_first.max(1)..=content.segment_last)
            .rev()
            .take(numbers.len() + LISTED_MISSING_SEGMENTS_MAX)
            .filter_map(|number| scrub_segment(&dir, number, &mut scrubber).err())
            .collect()
    }

    fn corrupt_segments_without_superblock(&self, numbers: &[u64]) -> Vec<OpenError> {
        let Ok(Some(origin)) = ChecksumInputs::from_segments(&self.files, &self.dir, numbers)
        else {
            return Vec::new();
        };

        let dir = SegmentDir::for_reading(self.files.clone(), &self.dir, &origin.identity);
        let mut scrubber = SegmentScrubber::for_closed_log(Position::default());

        // The last files may be prepared but unused, so ignore their errors until a segment is
        // intact or has a corrupt record.
        let results = numbers
            .iter()
            .rev()
            .map(|&number| scrub_segment(&dir, number, &mut scrubber));
        let is_unused = |result: &Result<bool, OpenError>| match result {
            Err(OpenError::Corrupt { what, .. }) => !matches!(what, Corruption::Record { .. }),
            _ => false,
        };

        results
            .skip_while(is_unused)
            .filter_map(Result::err)
            .collect()
    }
}

fn scrub_segment<F: Files>(
    dir: &SegmentDir<F>,
    number: u64,
    scrubber: &mut SegmentScrubber,
) -> Result<bool, OpenError> {
    scrubber.scrub_segment(&dir.open(number)?, &mut |_| true)
}
