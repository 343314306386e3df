//! Checks the rule for lost segments on the directory that each process leaves, without the help of a journal.
//!
//! The directory must show no loss. It must show one once any sealed segment is removed or shortened, which is done on
//! an overlay.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Offset;
use redrive::internals::Overlay;
use redrive::io::Storage;
use redrive::log::LogListing;
use redrive::log_dir::{LogDir, MissingRecords, PartitionDir};
use redrive_tests::logs::Rng;

use crate::history::Syncs;
use crate::lookups::frames;
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::world::{DIRECTORY, World};

/// The most segments of one log that are damaged after one process.
const SEGMENTS_MAX: usize = 3;
/// The position of that offset in a manifest: after the prefix, two tags and two offsets.
const DELETING_BELOW_AT: usize = 20 + 8 + 16;
const MANIFEST: &str = "redrive-manifest";
const MANIFEST_WITNESS: &str = "09223372036854775805.index.deleted";

#[derive(Clone, Copy, Debug)]
struct Loss {
    /// The bytes that are left of the `.log` file, unless it is removed.
    kept_bytes: Option<u64>,
    /// Whether all other files of the segment are removed.
    takes_other_files: bool,
}

pub(crate) fn check(world: &World, random: &mut Rng) -> Checked {
    let Ok(dir) = LogDir::open(Arc::new(world.disk.storage.clone()), Path::new(DIRECTORY)) else {
        return Ok(());
    };
    // The open may remove any partition of an interrupted topic change, and so expects nothing of it.
    if world.disk.storage.content(dir.root().join("redrive-topic-change")).is_some() {
        return Ok(());
    }

    let mut has_tried_open = false;
    for partition in dir.partitions() {
        let (log, _) = dir.listing(partition).expect("a disk without faults");
        let sealed_count = log.segments.len().saturating_sub(1);
        if sealed_count == 0 || !has_manifest(world, partition)? {
            continue;
        }
        let healthy = dir.missing_records(partition);
        Invariant::Availability
            .require(matches!(healthy, Ok(None)), || format!("a healthy log shows {healthy:?}"))?;

        let first = random.below(sealed_count as u64) as usize;
        for number in (first..sealed_count).chain(0..first).take(SEGMENTS_MAX) {
            let Some(damaged) = check_segment(world, &dir, partition, &log, number, random)? else {
                continue;
            };
            if !std::mem::replace(&mut has_tried_open, true) {
                check_refused(world, damaged, partition, log.segments[number + 1].base_offset)?;
            }
        }
    }
    Ok(())
}

/// Only a full disk may leave a log with sealed segments, but without a manifest.
fn has_manifest(world: &World, partition: &PartitionDir) -> Checked<bool> {
    let is_written = |name: &&str| {
        world.disk.storage.content(partition.path.join(name)).is_some_and(|bytes| !bytes.is_empty())
    };
    let has_manifest = [MANIFEST, MANIFEST_WITNESS].iter().all(is_written);
    let was_full = world.disk.was_full();
    Invariant::Losses
        .require(has_manifest || was_full, || format!("{} has no manifest", partition.topic_partition))?;
    Ok(has_manifest)
}

/// Damages sealed segment `number`. Returns the damaged directory if an open must refuse it.
fn check_segment(
    world: &World,
    dir: &LogDir,
    partition: &PartitionDir,
    log: &LogListing,
    number: usize,
    random: &mut Rng,
) -> Checked<Option<Arc<dyn Storage>>> {
    let segment = &log.segments[number];
    let bytes = world.disk.storage.content(&segment.path).expect("a segment");
    let loss = Loss::choose(&bytes, random);
    let damaged: Arc<dyn Storage> = Arc::new(Overlay::new(Arc::new(world.disk.storage.clone())));
    loss.apply(&*damaged, &segment.path, &files_of(world, partition));
    if world.has_bug(Bug::ManifestIsIgnored) {
        damaged.remove_file(&partition.path.join(MANIFEST)).expect("a manifest");
    }

    // A shortened `.swap` file may be unreadable, which refuses the log too.
    let Ok(found) =
        LogDir::open(Arc::clone(&damaged), dir.root()).and_then(|dir| dir.missing_records(partition))
    else {
        return Ok(None);
    };
    let case = || format!("{} with {loss:?} shows {found:?}", segment.path.display());
    match &found {
        Some(MissingRecords { may_be_unflushed: false, .. }) => {
            world.count_event(
                if loss.kept_bytes.is_some() { "shortened segments" } else { "removed segments" },
                1,
            );
            Ok(Some(damaged))
        }
        // Only a store without syncs and without a journal seals a segment that a power loss can shorten.
        Some(_) => {
            let is_unsynced = world.is_replicated() && world.settings.syncs == Syncs::PageCache;
            Invariant::Losses.require(is_unsynced && loss.kept_bytes.is_some(), case).map(|()| None)
        }
        None => {
            world.count_event("losses within an interrupted change", 1);
            Invariant::Losses
                .require(is_being_removed(world, partition, log, number, loss), case)
                .map(|()| None)
        }
    }
}

/// Whether the loss is what an interrupted change of the log was about to do.
fn is_being_removed(
    world: &World,
    partition: &PartitionDir,
    log: &LogListing,
    number: usize,
    loss: Loss,
) -> bool {
    let files = files_of(world, partition);
    let is_temporary = |path: &PathBuf| path.extension().is_some_and(|end| end == "swap" || end == "cleaned");
    // A power loss can take a swap's files, and leave its announcement.
    let manifest = world.disk.storage.content(partition.path.join(MANIFEST)).expect("a manifest");
    let is_announced =
        size_after_swap(&manifest, log.segments[number].base_offset.0) == Some(loss.kept_bytes);
    let by_swap = files.iter().any(is_temporary) || is_announced;

    // A deletion is announced first, and a segment below the checkpointed log start offset has no record to lose.
    let deleting_below = i64::from_be_bytes(*manifest[DELETING_BELOW_AT..].first_chunk().expect("an offset"));
    let end = log.segments[number + 1].base_offset;
    let by_deletion = (number == 0 && end.0 <= deleting_below) || Some(end) <= log.log_start_checkpoint;

    // A reset creates its empty segment first, and then deletes the old ones from the end. With `preallocate`, the file of
    // that segment is full of zeros.
    let is_empty = |path: &Path| {
        world.disk.storage.content(path).is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0))
    };
    let is_before_empty = matches!(&log.segments[number + 1..], [last] if is_empty(&last.path));
    let by_reset = world.is_replicated() && is_before_empty && !log.recovery.clean_shutdown;
    by_swap || by_reset || (by_deletion && loss.kept_bytes.is_none())
}

/// If a manifest's swap replaces the segment at `base_offset`, returns the size of the new one there, if there is one.
fn size_after_swap(manifest: &[u8], base_offset: i64) -> Option<Option<u64>> {
    /// The prefix, two tags and three offsets.
    const SEALED_AT: usize = 20 + 8 + 24;
    const SEGMENT_BYTES: usize = 16;
    let count = |bytes: &[u8]| Some(u32::from_be_bytes(*bytes.first_chunk()?) as usize);
    let offset = |bytes: &[u8]| Some(i64::from_be_bytes(*bytes.first_chunk()?));

    let sealed = manifest.get(SEALED_AT..)?;
    // No truncation, and a swap.
    let swap = sealed.get(4 + count(sealed)? * SEGMENT_BYTES..)?.strip_prefix(&[0, 1])?;
    let replaced = offset(swap)?..offset(swap.get(8..)?)?;
    let mut new = swap.get(8 + 8 + 4..)?.chunks(SEGMENT_BYTES);
    let same_base = new.find(|segment| offset(segment) == Some(base_offset));
    let size = same_base.and_then(|segment| offset(segment.get(8..)?)).map(i64::cast_unsigned);
    replaced.contains(&base_offset).then_some(size)
}

/// A store of the history's kind refuses the directory, whose damaged segment ends at `end`.
fn check_refused(world: &World, damaged: Arc<dyn Storage>, partition: &PartitionDir, end: Offset) -> Checked {
    let open = |storage: Arc<dyn Storage>| {
        let options = if world.is_replicated() { world.options().replicated() } else { world.options() };
        options.storage(storage).open(DIRECTORY)
    };
    let is_refused = open(damaged).is_err();
    world.count_event("refused replicas", world.is_replicated().into());

    // A deletion of records that has failed may be only in the journal. A segment below it has no record to lose.
    let is_deleted = || {
        let name = &partition.topic_partition;
        open(Arc::new(Overlay::new(Arc::new(world.disk.storage.clone())))).is_ok_and(|intact| {
            let partition = intact.broker().partition(&name.topic, name.partition);
            partition.is_ok_and(|partition| partition.offsets().log_start_offset >= end)
        })
    };
    Invariant::Losses.require(is_refused || is_deleted(), || "a store opens without a segment".to_owned())
}

fn files_of(world: &World, partition: &PartitionDir) -> Vec<PathBuf> {
    world.disk.walk(&partition.path).into_iter().map(|(path, _)| path).collect()
}

impl Loss {
    fn choose(segment: &[u8], random: &mut Rng) -> Self {
        let kept_bytes = if segment.is_empty() || random.once_in(2) {
            None
        } else if random.once_in(2) {
            Some(random.below(segment.len() as u64))
        } else {
            // A segment that ends with a whole batch has no torn tail that would show the loss.
            let sizes = Vec::from_iter(frames(segment).map(|batch| batch.size() as u64));
            Some(sizes[..random.below(sizes.len() as u64) as usize].iter().sum())
        };
        Self { kept_bytes, takes_other_files: random.once_in(2) }
    }

    /// `files` are all files of the segment's partition.
    fn apply(self, storage: &dyn Storage, segment: &Path, files: &[PathBuf]) {
        let base_of = |path: &Path| Some(path.file_name()?.to_str()?.split_once('.')?.0.to_owned());
        let is_other = |path: &&PathBuf| *path != segment && base_of(path) == base_of(segment);
        for path in files.iter().filter(is_other).filter(|_| self.takes_other_files) {
            storage.remove_file(path).expect("an overlay");
        }
        match self.kept_bytes {
            Some(len) => storage.open_writable(segment).and_then(|file| file.set_len(len)),
            None => storage.remove_file(segment),
        }
        .expect("an overlay");
    }
}
