//! `DatabaseWorker`: runs the backend's jobs, such as applying a batch or replacing the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use raft_core::{ClusterId, Entries, Index};
use raft_log::{Files, FinishedSnapshot, Snapshots};
use raft_node_disk::snapshot::write_draft;
use raft_node_disk::{BackendWorker, TakeSnapshotError};
use raft_node_machine::hash::StateScanResult;
use raft_node_machine::wire::{SnapshotFile, encode_snapshot_head};
use raft_node_replica::fetch::pack_blocks;
use raft_node_replica::wire::FetchRequest;
use raft_node_replica::{Fatal, SnapshotRequest, WorkerResult};
use tracing::{info, warn};

use super::DatabaseFiles;
use super::staged_image::{LocalBlocks, StagedImage};
use crate::backend::{JobKind, JobOutcome, ObjectKind, OfferedImage, ReplacementStep, StepOutcome};
use crate::backup_format::write_snapshot_state;
use crate::corruption::UsageLevel;
use crate::database_host::PendingScan;
use crate::erased_database::Failure;
use crate::image_transfer::{MANIFEST_CHUNK_BYTES, Offer};
use crate::manifest::{Manifest, hash};
use crate::records::AppliedPosition;
use crate::{DatabaseBackend, Fault, Job, JobResult, Object};

/// Runs the database jobs of one thread. The database is closed when any worker is dropped.
pub struct DatabaseWorker<F: Files> {
    database_files: DatabaseFiles<F>,
    /// The block hashes of the local files, kept between the steps of a replacement. All steps run
    /// on one thread.
    local_blocks: Option<LocalBlocks>,
    staging: Option<StagedImage<F>>,
}

impl<F: Files> DatabaseWorker<F> {
    pub(super) fn new(database_files: DatabaseFiles<F>) -> Self {
        Self {
            database_files,
            local_blocks: None,
            staging: None,
        }
    }

    fn run_job(
        &mut self,
        work: JobKind,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Option<JobOutcome>, Fatal> {
        Ok(Some(match work {
            JobKind::Apply {
                cluster,
                entries,
                may_check_divergence,
            } => self.apply(cluster, &entries, may_check_divergence)?,
            JobKind::Sync => JobOutcome::Synced(self.sync(Index::ZERO)?),
            JobKind::Open(cluster) => JobOutcome::Opened(self.open(cluster)?),
            JobKind::HashContent(scan) => {
                JobOutcome::Hashed(scan.at, self.hash_content(scan, is_cancelled))
            }
            JobKind::PrepareOffer => {
                JobOutcome::OfferPrepared(self.prepare_image_offer(is_cancelled))
            }
            JobKind::Replace(step) => {
                JobOutcome::ReplacementStep(self.run_replacement_step(step, is_cancelled))
            }
            JobKind::DropImage(offered) => {
                drop(offered);
                return Ok(None);
            }
            JobKind::RemoveStaged => {
                self.remove_staged_files();
                return Ok(None);
            }
            JobKind::EndReplacement => {
                self.local_blocks = None;
                self.staging = None;
                return Ok(None);
            }
        }))
    }

    fn apply(
        &self,
        cluster: ClusterId,
        entries: &[Entries],
        may_check_divergence: bool,
    ) -> Result<JobOutcome, Fatal> {
        let host = &self.database_files.host;
        let disk_full = match host.apply(cluster, entries, may_check_divergence) {
            Some(Ok(applied)) => return Ok(JobOutcome::Applied(Box::new(applied))),
            Some(Err(failure)) => match failure.fault {
                Fault::Full => Some(failure),
                // Do not stop for corruption: the host has already recorded it for the backend.
                Fault::Corrupt => None,
                Fault::Other => return Err(Fatal::Database(failure.reason)),
            },
            // The database is closed, or was already known to be corrupt.
            None => None,
        };

        let position = host.position();
        Ok(JobOutcome::NotApplied {
            position,
            disk_full,
        })
    }

    fn sync(&self, needed_index: Index) -> Result<Result<Index, Failure>, Fatal> {
        let Some(synced) = self.database_files.host.sync(needed_index) else {
            return Ok(Err(Failure::other("the database is being replaced")));
        };
        separate_fatal_failure(synced)
    }

    fn open(&mut self, cluster: ClusterId) -> Result<Result<AppliedPosition, Failure>, Fatal> {
        let opened = self.database_files.open_database(Some(cluster));

        // Corruption can cause any error, so do not stop: another member's image may still replace
        // the files.
        let host = &self.database_files.host;
        if let (Err(failure), Some(corruption)) = (&opened, host.corruption())
            && failure.fault == Fault::Other
        {
            host.record_corruption(&corruption.reason, UsageLevel::Nothing);
            return Ok(opened);
        }

        let opened = separate_fatal_failure(opened)?;
        if opened
            .as_ref()
            .is_err_and(|failure| failure.fault == Fault::Full)
        {
            self.remove_staged_files();
        }
        Ok(opened)
    }

    fn hash_content(
        &self,
        scan: PendingScan,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<StateScanResult, String> {
        let scanned = self.database_files.host.finish_scan(scan, is_cancelled);
        scanned.map_err(|failure| failure.reason)
    }

    fn prepare_image_offer(&self, is_cancelled: &dyn Fn() -> bool) -> Option<Arc<OfferedImage>> {
        match self.make_image(is_cancelled) {
            Ok(offered) => Some(Arc::new(offered)),
            Err(Failure { reason: error, .. }) => {
                warn!(error, "cannot make an image of the database for a member");
                None
            }
        }
    }

    fn make_image(&self, is_cancelled: &dyn Fn() -> bool) -> Result<OfferedImage, Failure> {
        let (image, position) = self.database_files.host.image(Index::ZERO)?;
        let manifest = Manifest::from_image(&image, is_cancelled)?;
        let offer = Offer {
            manifest_hash: hash(&manifest.encoded),
            applied_index: position.applied.index.0,
            manifest_bytes: manifest.encoded.len() as u64,
            block_bytes: manifest.block_bytes,
        };
        Ok(OfferedImage {
            offer,
            manifest,
            image,
            is_unreadable: AtomicBool::new(false),
        })
    }

    /// Runs a step of a replacement. After a failure, the next attempt may reuse the staged files.
    fn run_replacement_step(
        &mut self,
        step: ReplacementStep,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<StepOutcome, Failure> {
        let syncs = matches!(step, ReplacementStep::Install { .. });
        self.try_replacement_step(step, is_cancelled)
            .inspect_err(|failure| {
                warn!(error = failure.reason, "cannot replace the database");

                // Discard the staged files after a failed sync, because the page cache may show
                // data that the disk lacks. Also discard them on a full disk, where the log needs
                // the space.
                if (syncs && !is_cancelled()) || failure.fault == Fault::Full {
                    self.remove_staged_files();
                }
            })
    }

    fn remove_staged_files(&mut self) {
        self.staging = None;
        let folder = &self.database_files.folder;
        if let Err(error) = folder.remove_files(&folder.staged) {
            let dir = folder.staged.display();
            warn!(%error, %dir, "cannot remove files that are no longer needed");
        }
    }

    fn try_replacement_step(
        &mut self,
        step: ReplacementStep,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<StepOutcome, Failure> {
        const IN_ORDER: &str = "the steps of a replacement come in their order";
        let DatabaseFiles { folder, host, .. } = &self.database_files;

        Ok(match step {
            ReplacementStep::HashLocalFiles { block_bytes } => {
                host.close();
                self.database_files.finish_replacement()?;
                self.local_blocks = Some(LocalBlocks::scan(folder, block_bytes, is_cancelled)?);
                StepOutcome::LocalFilesHashed
            }
            ReplacementStep::Plan { offer, manifest } => {
                if hash(&manifest) != offer.manifest_hash {
                    return Err(Failure::other(
                        "the manifest is not the one that was offered",
                    ));
                }
                let manifest = Manifest::decode(manifest)?;
                let blocks = manifest.block_count();

                let local_blocks = self.local_blocks.take().expect(IN_ORDER);
                let (staging, missing) = StagedImage::begin(folder, local_blocks, manifest)?;
                self.staging = Some(staging);
                info!(
                    applied = offer.applied_index,
                    bytes = missing.len() as u64 * offer.block_bytes,
                    of_bytes = blocks * offer.block_bytes,
                    "fetching the database of another member"
                );
                StepOutcome::Planned(missing)
            }
            ReplacementStep::WriteBlocks(blocks) => {
                self.staging.as_mut().expect(IN_ORDER).write(&blocks)?;
                StepOutcome::Written
            }
            ReplacementStep::Install {
                cluster,
                needed_index,
            } => {
                self.staging.take().expect(IN_ORDER).finish(is_cancelled)?;
                StepOutcome::Installed(self.install(cluster, needed_index, is_cancelled)?)
            }
        })
    }

    /// Makes the staged files the database, if they are intact and have the state that is needed.
    fn install(
        &self,
        cluster: ClusterId,
        needed_index: Index,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<AppliedPosition, Failure> {
        let DatabaseFiles { folder, host, .. } = &self.database_files;
        let blame_image =
            |failure: Failure| failure.context("the image of the other member is unusable");

        let mut loaded = host.load(&folder.staged).map_err(blame_image)?;
        let staged_position = loaded.metadata.position();
        if staged_position.cluster != cluster || staged_position.applied.index < needed_index {
            return Err(blame_image(Failure::other(format_args!(
                "it has entry {} of cluster {}",
                staged_position.applied, staged_position.cluster
            ))));
        }
        // Verify the image, so that corruption does not spread between members.
        loaded.verify_and_sync(is_cancelled).map_err(blame_image)?;
        drop(loaded);

        self.database_files.replace_with_staged_files()?;
        let position = self.database_files.open_database(Some(cluster))?;
        info!(applied = %position.applied, "database replaced");
        Ok(position)
    }
}

/// Reads a block of an offered image into `out`. Returns false if the block cannot be read, or does
/// not match the manifest.
fn read_block(offered: &OfferedImage, number: u64, out: &mut Vec<u8>) -> bool {
    let Some((location, expected)) = offered.manifest.block(number) else {
        return false;
    };

    out.resize(location.length, 0);
    let read = (offered.image).with(|image| image.read(location.file_index, location.offset, out));
    let error = match read {
        Some(Ok(())) if hash(out) == expected => return true,
        Some(Ok(())) => "its files have changed".to_owned(),
        Some(Err(error)) => error.to_string(),
        None => return false,
    };

    if !offered.is_unreadable.swap(true, Ordering::Relaxed) {
        warn!(error, "cannot read the image of the database for a member");
    }
    false
}

/// Separates the failures that stop the node from those that it can wait out or repair.
fn separate_fatal_failure<T>(result: Result<T, Failure>) -> Result<Result<T, Failure>, Fatal> {
    match result {
        Err(failure) if failure.fault == Fault::Other => Err(Fatal::Database(failure.reason)),
        result => Ok(result),
    }
}

impl<F: Files> BackendWorker<DatabaseBackend, F> for DatabaseWorker<F> {
    fn run(
        &mut self,
        Job(work): Job,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<DatabaseBackend>> {
        match self.run_job(work, is_cancelled) {
            Ok(done) => Some(WorkerResult::Backend(JobResult(done?))),
            Err(fatal) => Some(WorkerResult::Fatal(fatal)),
        }
    }

    fn write_snapshot(
        &self,
        snapshots: &Snapshots<F>,
        SnapshotRequest { head, .. }: &SnapshotRequest,
        (): (),
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeSnapshotError<JobResult>> {
        // Sync first: after log compaction, only the database has the effects of these entries.
        let last = head.snapshot.last;
        let synced = self.sync(last.index).map_err(TakeSnapshotError::Fatal)?;
        synced.map_err(|failure| TakeSnapshotError::Io(failure.into()))?;

        let draft = write_draft(snapshots, last, is_cancelled, |out| {
            out.write_all(&encode_snapshot_head(head))?;
            write_snapshot_state(last.index, out)
        });
        let finished = draft.and_then(|draft| Ok(draft.finish()?));
        finished.map_err(TakeSnapshotError::Io)
    }

    /// Does nothing: a snapshot needs no particular image, because any newer image can replace it.
    fn keep_snapshots_readable(&mut self, _: &BTreeSet<SnapshotFile>) {}

    fn read_blocks(&self, request: &FetchRequest, Object(object): Object) -> Bytes {
        pack_blocks(request, |block, out| match &object {
            ObjectKind::OfferResponse(response) => {
                out.extend(response.encode());
                true
            }
            ObjectKind::Manifest(offered) => {
                let mut chunks = offered
                    .manifest
                    .encoded
                    .chunks(MANIFEST_CHUNK_BYTES as usize);
                let chunk = chunks.nth(block.major as usize);
                chunk.map(|chunk| out.extend_from_slice(chunk)).is_some()
            }
            ObjectKind::Blocks(offered) => read_block(offered, block.major, out),
        })
    }
}

impl<F: Files> Drop for DatabaseWorker<F> {
    /// Closes the database when the node stops. Another node may open the files as soon as this
    /// node has unlocked the directory.
    fn drop(&mut self) {
        self.database_files.host.close();
    }
}
