//! `DatabaseWorker`: runs the backend's jobs, such as applying a batch or replacing the database.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use raft_core::{ClusterId, Entries, Index};
use raft_log::{Files, FinishedSnapshot, Snapshots};
use raft_node_disk::snapshot::write_draft;
use raft_node_disk::{BackendWorker, TakeError};
use raft_node_machine::hash::Scanned;
use raft_node_machine::wire::{SnapshotFile, encode_snapshot_head};
use raft_node_replica::fetch::pack;
use raft_node_replica::wire::FetchRequest;
use raft_node_replica::{Fatal, SnapshotRequest, WorkerResult};
use tracing::{info, warn};

use super::DatabaseFiles;
use super::staging::{Staging, Survey};
use crate::backend::{Done, Offered, Readable, Step, StepDone, Work};
use crate::backup::write_reference;
use crate::damage::Usage;
use crate::engine::Failure;
use crate::host::PendingScan;
use crate::manifest::{Manifest, hash};
use crate::objects::{Offer, PIECE_BYTES};
use crate::records::Position;
use crate::{DatabaseBackend, Fault, Job, JobResult, Object};

/// Runs the database jobs of one thread. The database is closed when any worker is dropped.
pub struct DatabaseWorker<F: Files> {
    data: DatabaseFiles<F>,
    /// The block hashes of the local files, kept between the steps of a replacement. All steps run
    /// on one thread.
    survey: Option<Survey>,
    staging: Option<Staging<F>>,
}

impl<F: Files> DatabaseWorker<F> {
    pub(super) fn new(data: DatabaseFiles<F>) -> Self {
        Self {
            data,
            survey: None,
            staging: None,
        }
    }

    fn work(&mut self, work: Work, is_cancelled: &dyn Fn() -> bool) -> Result<Option<Done>, Fatal> {
        Ok(Some(match work {
            Work::Apply {
                cluster,
                entries,
                may_compare,
            } => self.apply(cluster, &entries, may_compare)?,
            Work::Sync => Done::Synced(self.sync(Index::ZERO)?),
            Work::Open(cluster) => Done::Opened(self.open(cluster)?),
            Work::Hash(scan) => Done::Hashed(scan.at, self.hash_content(scan, is_cancelled)),
            Work::Offer => Done::Offered(self.offer(is_cancelled)),
            Work::Replace(step) => Done::Step(self.replace(step, is_cancelled)),
            Work::Forget(offered) => {
                drop(offered);
                return Ok(None);
            }
            Work::RemoveStaged => {
                self.remove_staged();
                return Ok(None);
            }
            Work::EndReplacement => {
                self.survey = None;
                self.staging = None;
                return Ok(None);
            }
        }))
    }

    fn apply(
        &self,
        cluster: ClusterId,
        entries: &[Entries],
        may_compare: bool,
    ) -> Result<Done, Fatal> {
        let host = &self.data.host;
        let full = match host.apply(cluster, entries, may_compare) {
            Some(Ok(applied)) => return Ok(Done::Applied(Box::new(applied))),
            Some(Err(failure)) => match failure.fault {
                Fault::Full => Some(failure),
                // The host has recorded the corruption.
                Fault::Damaged => None,
                Fault::Other => return Err(Fatal::Database(failure.why)),
            },
            // The database is closed, or was already known to be corrupt.
            None => None,
        };

        let position = host.position();
        Ok(Done::NotApplied { position, full })
    }

    fn sync(&self, needed: Index) -> Result<Result<Index, Failure>, Fatal> {
        let Some(synced) = self.data.host.sync(needed) else {
            return Ok(Err(Failure::other("the database is being replaced")));
        };
        unless_fatal(synced.map_err(|failure| failure.during("cannot sync the database")))
    }

    fn open(&mut self, cluster: ClusterId) -> Result<Result<Position, Failure>, Fatal> {
        let opened = self.data.open_database(Some(cluster));

        // Corruption can cause any error, so do not stop: another member's image may still replace
        // the files.
        let host = &self.data.host;
        if let (Err(failure), Some(damage)) = (&opened, host.damage())
            && failure.fault == Fault::Other
        {
            host.note_damage(&damage.why, Usage::Nothing);
            return Ok(opened);
        }

        let opened = unless_fatal(opened)?;
        if opened
            .as_ref()
            .is_err_and(|failure| failure.fault == Fault::Full)
        {
            self.remove_staged();
        }
        Ok(opened)
    }

    fn hash_content(
        &self,
        scan: PendingScan,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Scanned, String> {
        let scanned = self.data.host.finish_scan(scan, is_cancelled);
        scanned.map_err(|failure| failure.why)
    }

    fn offer(&self, is_cancelled: &dyn Fn() -> bool) -> Option<Arc<Offered>> {
        match self.make_image(is_cancelled) {
            Ok(offered) => Some(Arc::new(offered)),
            Err(Failure { why: error, .. }) => {
                warn!(error, "cannot make an image of the database for a member");
                None
            }
        }
    }

    fn make_image(&self, is_cancelled: &dyn Fn() -> bool) -> Result<Offered, Failure> {
        let (image, position) = self.data.host.image(Index::ZERO)?;
        let manifest = Manifest::of(&image, is_cancelled)?;
        let offer = Offer {
            id: hash(&manifest.encoded),
            applied: position.applied.index.0,
            manifest_bytes: manifest.encoded.len() as u64,
            block_bytes: manifest.block_bytes,
        };
        Ok(Offered {
            offer,
            manifest,
            image,
            is_spoiled: AtomicBool::new(false),
        })
    }

    /// Runs a step of a replacement. After a failure, the next attempt may reuse the staged files.
    fn replace(
        &mut self,
        step: Step,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<StepDone, Failure> {
        let syncs = matches!(step, Step::Install { .. });
        self.step(step, is_cancelled).inspect_err(|failure| {
            warn!(error = failure.why, "cannot replace the database");

            // After a failed sync, the page cache may show data that the disk lacks. On a full
            // disk, the log needs the space.
            if (syncs && !is_cancelled()) || failure.fault == Fault::Full {
                self.remove_staged();
            }
        })
    }

    fn remove_staged(&mut self) {
        self.staging = None;
        let folder = &self.data.folder;
        if let Err(error) = folder.remove_files(&folder.staged) {
            let dir = folder.staged.display();
            warn!(%error, %dir, "cannot remove files that are no longer needed");
        }
    }

    fn step(&mut self, step: Step, is_cancelled: &dyn Fn() -> bool) -> Result<StepDone, Failure> {
        const IN_ORDER: &str = "the steps of a replacement come in their order";
        let DatabaseFiles { folder, host, .. } = &self.data;

        Ok(match step {
            Step::Survey { block_bytes } => {
                host.close();
                self.data.finish_replacement()?;
                self.survey = Some(Survey::take(folder, block_bytes, is_cancelled)?);
                StepDone::Surveyed
            }
            Step::Plan { offer, manifest } => {
                if hash(&manifest) != offer.id {
                    return Err(Failure::other(
                        "the manifest is not the one that was offered",
                    ));
                }
                let manifest = Manifest::decode(manifest)?;
                let blocks = manifest.block_count();

                let survey = self.survey.take().expect(IN_ORDER);
                let (staging, missing) = Staging::begin(folder, survey, manifest)?;
                self.staging = Some(staging);
                info!(
                    applied = offer.applied,
                    bytes = missing.len() as u64 * offer.block_bytes,
                    of_bytes = blocks * offer.block_bytes,
                    "fetching the database of another member"
                );
                StepDone::Planned(missing)
            }
            Step::Write(blocks) => {
                self.staging.as_mut().expect(IN_ORDER).write(&blocks)?;
                StepDone::Written
            }
            Step::Install { cluster, needed } => {
                self.staging.take().expect(IN_ORDER).finish(is_cancelled)?;
                StepDone::Installed(self.install(cluster, needed, is_cancelled)?)
            }
        })
    }

    /// Makes the staged files the database, if they are intact and have the state that is needed.
    fn install(
        &self,
        cluster: ClusterId,
        needed: Index,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Position, Failure> {
        let DatabaseFiles { folder, host, .. } = &self.data;
        let of_image =
            |failure: Failure| failure.during("the image of the other member is unusable");

        let mut store = host.load(&folder.staged).map_err(of_image)?;
        let found = store.ledger.position();
        if found.cluster != cluster || found.applied.index < needed {
            return Err(of_image(Failure::other(format_args!(
                "it has entry {} of cluster {}",
                found.applied, found.cluster
            ))));
        }
        // Verify the image, so that corruption does not spread between members.
        store.verify(is_cancelled).map_err(of_image)?;
        drop(store);

        self.data.replace_by_staged()?;
        let position = self.data.open_database(Some(cluster))?;
        info!(applied = %position.applied, "database replaced");
        Ok(position)
    }
}

/// Reads a block of an offered image into `out`. Returns false if the block cannot be read, or does
/// not match the manifest.
fn read_block(offered: &Offered, number: u64, out: &mut Vec<u8>) -> bool {
    let Some((place, expected)) = offered.manifest.block(number) else {
        return false;
    };

    out.resize(place.length, 0);
    let read = (offered.image).with(|image| image.read(place.file, place.offset, out));
    let error = match read {
        Some(Ok(())) if hash(out) == expected => return true,
        Some(Ok(())) => "its files have changed".to_owned(),
        Some(Err(error)) => error.to_string(),
        None => return false,
    };

    if !offered.is_spoiled.swap(true, Ordering::Relaxed) {
        warn!(error, "cannot read the image of the database for a member");
    }
    false
}

/// Separates the failures that stop the node from those that it can wait out or repair.
fn unless_fatal<T>(result: Result<T, Failure>) -> Result<Result<T, Failure>, Fatal> {
    match result {
        Err(failure) if failure.fault == Fault::Other => Err(Fatal::Database(failure.why)),
        result => Ok(result),
    }
}

impl<F: Files> BackendWorker<DatabaseBackend, F> for DatabaseWorker<F> {
    fn run(
        &mut self,
        Job(work): Job,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<DatabaseBackend>> {
        match self.work(work, is_cancelled) {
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
    ) -> Result<FinishedSnapshot, TakeError<JobResult>> {
        // Sync first: after log compaction, only the database has the effects of these entries.
        let last = head.snapshot.last;
        let synced = self.sync(last.index).map_err(TakeError::Fatal)?;
        synced.map_err(|failure| TakeError::Io(failure.into()))?;

        let draft = write_draft(snapshots, last, is_cancelled, |out| {
            out.write_all(&encode_snapshot_head(head))?;
            write_reference(last.index, out)
        });
        let finished = draft.and_then(|draft| Ok(draft.finish()?));
        finished.map_err(TakeError::Io)
    }

    /// Does nothing: a snapshot needs no particular image, because any newer image can replace it.
    fn hold(&mut self, _: &BTreeSet<SnapshotFile>) {}

    fn read_blocks(&self, request: &FetchRequest, Object(object): Object) -> Bytes {
        pack(request, |block, out| match &object {
            Readable::Answer(answer) => {
                out.extend(answer.encode());
                true
            }
            Readable::Manifest(offered) => {
                let mut pieces = offered.manifest.encoded.chunks(PIECE_BYTES as usize);
                let piece = pieces.nth(block.major as usize);
                piece.map(|piece| out.extend_from_slice(piece)).is_some()
            }
            Readable::Blocks(offered) => read_block(offered, block.major, out),
        })
    }
}

impl<F: Files> Drop for DatabaseWorker<F> {
    /// Closes the database when the node stops. Another node may open the files as soon as this
    /// node has unlocked the directory.
    fn drop(&mut self) {
        self.data.host.close();
    }
}
