//! Damage to files that no store has open.
//!
//! Checkpoints are damaged in place, because the engine treats a copied checkpoint differently, and the history goes on
//! with them. Other damage may make the store refuse its directory, so it is done after the history, to one file in a
//! copy of an [`Image`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use redrive::Offset;
use redrive::internals::{AfterDamage, StoreFileKind};
use redrive::io::Storage;
use redrive_tests::logs::Rng;

use crate::lookups::frames;
use crate::model::Model;
use crate::observe::{Access, Observer};
use crate::offline::{OPENED, check_opened};
use crate::routes::Harm;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;
use crate::tables::check_tables;
use crate::world::{DIRECTORY, World};
use crate::{routes, trace};

/// The damaged copies that are opened in a history.
const COPIES: usize = 3;
const BLOCK_BYTES: usize = 512;
/// The most zeros after the data of a segment.
const ZEROS_MAX: u64 = 2000;
const BASE_OFFSET_BYTES: usize = 8;
const JOURNAL_HEADER_BYTES: usize = 40;
/// The position of the id in `partition.metadata`.
const TOPIC_ID_AT: usize = "version: 0\ntopic_id: ".len();

/// The store's directory after a close or a crash.
pub(crate) struct Image {
    /// Contents by path below the directory.
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// The partition directories, which may be empty.
    partitions: Vec<PathBuf>,
    /// The states that the directory may have.
    model: Model,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    FlippedBit {
        position: usize,
        bit: u64,
    },
    ZeroedBlock {
        position: usize,
    },
    Truncated {
        len: usize,
    },
    /// A power loss has kept the file's length, but not the bytes from `position` on.
    ZeroedTail {
        position: usize,
        len: usize,
    },
    Missing,
    /// The file of an earlier image.
    Older {
        image: usize,
    },
}

/// A [`Damage`] without its details.
#[derive(Clone, Copy)]
enum DamageKind {
    ZeroedBlock,
    Truncated,
    Missing,
    Older,
    FlippedBit,
}

/// The file that [`check_routes`] damages.
#[derive(Clone, Copy)]
enum Victim {
    AnyFile,
    AnySegment,
    ActiveSegment,
    NoFile,
}

impl Damage {
    fn choose(name: &Path, bytes: &[u8], earlier: &[Image], random: &mut Rng) -> Self {
        // The zeros at the end may be preallocated.
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Self::Missing };
        let position = random.below(last as u64 + 1) as usize;
        let older = earlier.iter().rposition(|image| image.files.get(name).is_some_and(|old| old != bytes));

        let kind = random.pick_weighted(&[
            (DamageKind::ZeroedBlock, 1),
            (DamageKind::Truncated, 1),
            (DamageKind::Missing, 1),
            (DamageKind::Older, 2),
            (DamageKind::FlippedBit, 2),
        ]);
        match (kind, older) {
            (DamageKind::ZeroedBlock, _) => {
                Self::ZeroedBlock { position: position / BLOCK_BYTES * BLOCK_BYTES }
            }
            (DamageKind::Truncated, _) => Self::Truncated { len: position },
            (DamageKind::Missing, _) => Self::Missing,
            (DamageKind::Older, Some(image)) => Self::Older { image },
            (DamageKind::Older, None) | (DamageKind::FlippedBit, _) => {
                Self::FlippedBit { position, bit: random.below(8) }
            }
        }
    }

    /// Returns the damaged file, unless it is missing.
    fn apply(self, name: &Path, mut bytes: Vec<u8>, earlier: &[Image]) -> Option<Vec<u8>> {
        trace(|| format!("  {} is damaged: {self:?}", name.display()));
        match self {
            Self::FlippedBit { position, bit } => bytes[position] ^= 1 << bit,
            Self::ZeroedBlock { position } => {
                bytes[position..].iter_mut().take(BLOCK_BYTES).for_each(|byte| *byte = 0)
            }
            Self::Truncated { len } => bytes.truncate(len),
            Self::ZeroedTail { position, len } => {
                bytes.truncate(position);
                bytes.resize(len, 0);
            }
            Self::Missing => return None,
            Self::Older { image } => bytes.clone_from(&earlier[image].files[name]),
        }
        Some(bytes)
    }

    fn event(self) -> &'static str {
        match self {
            Self::FlippedBit { .. } => "files with a flipped bit",
            Self::ZeroedBlock { .. } => "files with a zeroed block",
            Self::Truncated { .. } => "files that are truncated",
            Self::ZeroedTail { .. } => "routes with a zeroed tail",
            Self::Missing => "files that are missing",
            Self::Older { .. } => "files of an older version",
        }
    }
}

impl Image {
    pub(crate) fn take(world: &World) -> Self {
        let mut files = BTreeMap::new();
        let mut partitions = Vec::new();
        for (path, _) in world.disk.walk(Path::new(DIRECTORY)) {
            let name = path.strip_prefix(DIRECTORY).expect("a path in the directory").to_owned();
            match world.disk.storage.content(&path) {
                Some(bytes) => _ = files.insert(name, bytes),
                None => partitions.push(name),
            }
        }
        Self { files, partitions, model: world.model().clone() }
    }

    /// Writes the image to a new directory, with other bytes for one file or without that file.
    fn write(
        &self,
        storage: &dyn Storage,
        directory: &Path,
        damaged: &Path,
        bytes: Option<&[u8]>,
    ) -> std::io::Result<()> {
        storage.create_dir(directory)?;
        self.partitions.iter().try_for_each(|name| storage.create_dir(&directory.join(name)))?;
        for (name, intact) in &self.files {
            let content = if name == damaged { bytes } else { Some(&intact[..]) };
            if let Some(content) = content {
                storage.create_file(&directory.join(name))?.write_at(0, content)?;
            }
        }
        Ok(())
    }

    fn kinds(&self) -> BTreeSet<StoreFileKind> {
        self.files.keys().map(|name| kind_of(name)).collect()
    }

    /// The kind is chosen first, because some kinds have a file for each segment.
    fn choose_file(&self, random: &mut Rng) -> &Path {
        let kind = *random.pick(&Vec::from_iter(self.kinds()));
        let names = Vec::from_iter(self.files.keys().filter(|name| kind_of(name) == kind));
        names[random.below(names.len() as u64) as usize]
    }

    /// Chooses a file and its damage for [`check_routes`], or none.
    fn choose_damage(&self, earlier: &[Image], random: &mut Rng) -> Option<(&Path, Damage)> {
        let mut segments = Vec::from_iter(self.files.keys().map(PathBuf::as_path));
        segments.retain(|name| name.extension() == Some("log".as_ref()));

        let victim = random.pick_weighted(&[
            (Victim::AnyFile, 1),
            (Victim::AnySegment, 1),
            (Victim::ActiveSegment, 1),
            (Victim::NoFile, 2),
        ]);
        let name = match victim {
            Victim::AnyFile => self.choose_file(random),
            Victim::AnySegment if !segments.is_empty() => *random.pick(&segments),
            Victim::ActiveSegment if !segments.is_empty() => {
                segments.retain(|name| self.next_segment(name).is_none());
                let name = *segments.get(random.below(segments.len().max(1) as u64) as usize)?;
                let end = self.files[name].len();
                let position = if random.once_in(2) { end } else { random.below(end as u64 + 1) as usize };
                let len = end + random.below(ZEROS_MAX) as usize;
                return Some((name, Damage::ZeroedTail { position, len }));
            }
            _ => return None,
        };
        Some((name, Damage::choose(name, &self.files[name], earlier, random)))
    }

    /// Whether the partition of a file has a batch.
    fn has_records_beside(&self, file: &Path) -> bool {
        let is_segment =
            |name: &Path| name.parent() == file.parent() && kind_of(name) == StoreFileKind::Segment;
        self.files.iter().any(|(name, bytes)| is_segment(name) && frames(bytes).next().is_some())
    }

    /// The base offset of the segment that follows `segment` in its partition.
    fn next_segment(&self, segment: &Path) -> Option<Offset> {
        let is_later = |name: &&PathBuf| {
            name.parent() == segment.parent()
                && kind_of(name) == StoreFileKind::Segment
                && base_of(name) > base_of(segment)
        };
        self.files.keys().find(is_later).and_then(|name| base_of(name))
    }

    /// Whether a byte of a segment is in the base offset of a batch that has unused offsets before or after it.
    fn is_offset_beside_gap(&self, segment: &Path, position: usize) -> bool {
        let next_segment = self.next_segment(segment);
        let mut batches = frames(&self.files[segment]);
        let mut previous_end = base_of(segment);
        let mut start = 0;
        while let Some(batch) = batches.next() {
            let end = Offset(batch.last_offset().0 + 1);
            if (start..start + BASE_OFFSET_BYTES).contains(&position) {
                let next = batches.next().map(|next| next.base_offset()).or(next_segment);
                return previous_end != Some(batch.base_offset()) || next > Some(end);
            }
            previous_end = Some(end);
            start += batch.size();
        }
        false
    }

    /// Whether the damage restores an older index whose last entry is past the end of its segment, for example one
    /// from before a compaction. A segment that has lost its end looks the same, so the store may refuse it.
    fn looks_like_lost_end(&self, name: &Path, damage: Damage, earlier: &[Image]) -> bool {
        let Damage::Older { image } = damage else { return false };
        let index = &earlier[image].files[name];
        let Some(segment) = self.files.get(&name.with_extension("log")) else { return false };
        let Some((before_last_field, last_field)) = index.split_last_chunk() else { return false };

        let relative_offset = match kind_of(name) {
            // An entry of the offset index is a relative offset and a position.
            StoreFileKind::OffsetIndex => before_last_field.last_chunk(),
            // An entry of the time index is a timestamp and a relative offset. If it has the segment's largest
            // timestamp, it names a batch that is still there.
            StoreFileKind::TimeIndex => {
                let timestamp = before_last_field.last_chunk().copied().map(i64::from_be_bytes);
                let largest = frames(segment).map(|batch| batch.max_timestamp()).max();
                (timestamp != largest).then_some(last_field)
            }
            _ => None,
        };
        let Some(relative_offset) = relative_offset else { return false };

        let base_offset = base_of(name).expect("an index is named after its base offset");
        let indexed = Offset(base_offset.0 + i64::from(i32::from_be_bytes(*relative_offset)));
        frames(segment).all(|batch| batch.last_offset() < indexed)
    }

    /// Whether the store may be unable to detect the damage. `docs/design/crash-recovery.md` lists these cases.
    fn may_lack_evidence(&self, name: &Path, damage: Damage, earlier: &[Image]) -> bool {
        let has_crashed = !self.kinds().contains(&StoreFileKind::CleanShutdown);
        let is_changing = self.kinds().contains(&StoreFileKind::TopicChanges);
        match (kind_of(name), damage) {
            // An offset can move within a gap that compaction has left.
            (StoreFileKind::Segment, Damage::FlippedBit { position, .. }) => {
                self.is_offset_beside_gap(name, position)
            }
            // The journal has only the size of the sealed segments, which compaction can leave as it was.
            (StoreFileKind::Segment, Damage::Older { image }) => {
                self.next_segment(name).is_some()
                    && earlier[image].files[name].len() == self.files[name].len()
            }
            // The journal learns of added partitions when the call succeeds, or else at the next open.
            (StoreFileKind::PartitionsAdded, _) => {
                let is_own = |topic: &str| name.to_string_lossy().starts_with(topic);
                (has_crashed || is_changing)
                    && self.model.names.iter().any(|(topic, possible)| is_own(topic) && possible.len() > 1)
            }
            // The journal learns of a new topic with its next frame. Before that, and once a deletion has begun, only a
            // malformed id shows damage.
            (
                StoreFileKind::TopicId,
                Damage::FlippedBit { position: TOPIC_ID_AT.., .. } | Damage::Older { .. },
            ) => is_changing || (has_crashed && !self.has_records_beside(name)),
            // The loss of the last frames looks like a torn write.
            (
                StoreFileKind::Journal,
                Damage::FlippedBit { position, .. } | Damage::ZeroedBlock { position },
            ) => has_crashed && position >= JOURNAL_HEADER_BYTES,
            (StoreFileKind::Journal, Damage::Older { .. }) => has_crashed,
            // In a topic that is being deleted, only this file shows that no other program has opened the partition.
            (StoreFileKind::Witness, _) => !name.to_string_lossy().starts_with("__transaction_state"),
            _ => false,
        }
    }
}

fn base_of(segment: &Path) -> Option<Offset> {
    segment.file_stem()?.to_str()?.parse().ok().map(Offset)
}

fn kind_of(path: &Path) -> StoreFileKind {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    StoreFileKind::of(&name).unwrap_or_else(|| panic!("{name} is not a listed file"))
}

/// The name of each kind of file that histories leave often. It is the event that counts the kind's damaged copies.
pub(crate) fn usual_files() -> impl Iterator<Item = &'static str> {
    use StoreFileKind::{
        AbortCounts, CleanShutdown, CleanerOffsets, HighWatermarks, Journal, LeaderEpochs, LogStarts,
        Manifest, OffsetIndex, PartitionsAdded, ProducerIds, ProducerSnapshot, RecoveryPoints, Segment,
        Settings, TimeIndex, TopicId, TransactionIndex, Witness,
    };
    let kinds = [
        AbortCounts,
        CleanShutdown,
        CleanerOffsets,
        HighWatermarks,
        Journal,
        LeaderEpochs,
        LogStarts,
        Manifest,
        OffsetIndex,
        PartitionsAdded,
        ProducerIds,
        ProducerSnapshot,
        RecoveryPoints,
        Segment,
        Settings,
        TimeIndex,
        TopicId,
        TransactionIndex,
        Witness,
    ];
    kinds.into_iter().map(|kind| kind.facts().name)
}

/// Flips a bit in some of the checkpoints, in any of their blocks. They are caches, so no answer may change.
pub(crate) fn damage_checkpoints(world: &World, random: &mut Rng) {
    /// A file, one in how many of them is damaged, and the event that counts it.
    const CHECKPOINTS: [(&str, u64, &str); 5] = [
        ("redrive-id-offsets", 3, "damaged id offsets"),
        ("redrive-table-checkpoint", 2, "damaged table checkpoints"),
        ("redrive-checkpoint", 5, "damaged index checkpoints"),
        ("redrive-offsets-checkpoint", 3, "damaged offsets checkpoints"),
        ("redrive-recovery-checkpoint", 4, "damaged recovery checkpoints"),
    ];

    let storage = &world.disk.storage;
    for (path, _) in world.disk.walk(Path::new(DIRECTORY)) {
        let kind = CHECKPOINTS.iter().find(|(name, ..)| path.ends_with(name));
        let Some(&(_, _, event)) = kind.filter(|(_, rarity, _)| random.once_in(*rarity)) else { continue };
        let Some(bytes) = storage.content(&path).filter(|bytes| !bytes.is_empty()) else { continue };

        let position = random.below(bytes.len() as u64);
        let byte = bytes[position as usize] ^ 1 << random.below(8);
        trace(|| format!("  byte {position} of {} is damaged", path.display()));
        // A snapshot that a client has kept may still map the file, which then refuses the write.
        // The sync keeps a power loss from reviving a checkpoint that a recovery has passed over.
        let written = storage
            .open_writable(&path)
            .and_then(|file| file.write_at(position, &[byte]).and(file.sync_data()));
        world.count_event(event, written.is_ok().into());
        lock(&world.damaged_checkpoints).insert(path);
    }
}

/// Whether the file is a producer snapshot that may have to replace a damaged recovery checkpoint. With both damaged, the
/// log rightly reports that it cannot rebuild its producers.
fn may_replace_checkpoint(world: &World, name: &Path) -> bool {
    let checkpoint = Path::new(DIRECTORY).join(name).with_file_name("redrive-recovery-checkpoint");
    kind_of(name) == StoreFileKind::ProducerSnapshot && lock(&world.damaged_checkpoints).contains(&checkpoint)
}

/// Opens damaged copies of some images.
pub(crate) fn check_copies(world: &World, images: &[Image], random: &mut Rng) -> Checked {
    for _ in 0..COPIES.min(images.len()) {
        let number = random.below(images.len() as u64) as usize;
        let image = &images[number];
        let earlier = &images[..number];
        let name = image.choose_file(random);
        let kind = kind_of(name);
        let damage = Damage::choose(name, &image.files[name], earlier, random);
        if image.may_lack_evidence(name, damage, earlier) || may_replace_checkpoint(world, name) {
            continue;
        }

        let copy = PathBuf::from(format!("/damaged-{:x}", random.draw()));
        let bytes = damage.apply(name, image.files[name].clone(), earlier);
        image.write(&world.disk.storage, &copy, name, bytes.as_deref()).expect("a disk without faults");
        world.count_event(kind.facts().name, 1);
        world.count_event(damage.event(), 1);

        world.scheduler.reseed(random.draw());
        let misleading_index = image.looks_like_lost_end(name, damage, earlier).then(|| copy.join(name));
        check_copy(world, &copy, image, kind, misleading_index.as_deref()).map_err(|violation| {
            let has_closed = image.kinds().contains(&StoreFileKind::CleanShutdown);
            let case = format!("{}, {damage:?}, clean shutdown {has_closed}", name.display());
            violation.invariant.violated(format!("{case}: {}", violation.detail))
        })?;
    }
    Ok(())
}

/// Takes one image, which may be damaged, through [every route](routes).
pub(crate) fn check_routes(world: &World, images: &[Image], random: &mut Rng) -> Checked {
    if images.is_empty() {
        return Ok(());
    }
    // Few crashes strike inside a topic change, so such an image is always taken.
    let interrupted = images.iter().position(|image| image.kinds().contains(&StoreFileKind::TopicChanges));
    world.count_event("routes after a topic change", interrupted.is_some().into());
    let number = interrupted.unwrap_or_else(|| random.below(images.len() as u64) as usize);
    let image = &images[number];
    let earlier = &images[..number];

    let chosen = image.choose_damage(earlier, random);
    let name = chosen.map_or(Path::new(""), |(name, _)| name);
    let bytes = chosen.and_then(|(name, damage)| damage.apply(name, image.files[name].clone(), earlier));
    if let Some((_, damage @ Damage::ZeroedTail { .. })) = chosen {
        world.count_event(damage.event(), 1);
    }

    let recovered = Path::new("/recovered");
    let salvaged = Path::new("/salvaged");
    for copy in [recovered, salvaged] {
        image.write(&world.disk.storage, copy, name, bytes.as_deref()).expect("a disk without faults");
    }

    let harm = match chosen.map(|(name, damage)| (kind_of(name), damage)) {
        Some((StoreFileKind::Segment, _)) if !bytes.unwrap_or_default().starts_with(&image.files[name]) => {
            Harm::Batches
        }
        Some((StoreFileKind::TopicId, damage)) if image.may_lack_evidence(name, damage, earlier) => {
            Harm::UnnoticedId
        }
        _ => Harm::Other,
    };
    world.scheduler.reseed(random.draw());
    routes::check(world, recovered, salvaged, harm).map_err(|violation| {
        let has_closed = image.kinds().contains(&StoreFileKind::CleanShutdown);
        violation.invariant.violated(format!("{chosen:?}, clean shutdown {has_closed}: {}", violation.detail))
    })
}

/// No call may give a wrong answer. One may fail only if no other file can replace the damaged one.
///
/// The open may also refuse a loss that only `misleading_index` shows. It must succeed once that file is deleted.
fn check_copy(
    world: &World,
    copy: &Path,
    image: &Image,
    kind: StoreFileKind,
    misleading_index: Option<&Path>,
) -> Checked {
    let is_replaceable = match kind.facts().after_damage {
        AfterDamage::LosesRecords | AfterDamage::LosesEvidence => false,
        _ => !matches!(
            kind,
            StoreFileKind::Settings | StoreFileKind::ProducerIds | StoreFileKind::TopicChanges
        ),
    };

    let store = match world.options().open(copy) {
        Ok(store) => store,
        Err(error) => {
            if let Some(index) = misleading_index
                && error.to_string().contains(&format!("are missing, according to {}", index.display()))
            {
                world.disk.storage.remove_file(index).expect("a disk without faults");
                return check_copy(world, copy, image, kind, None);
            }
            return Invariant::Availability.require(!is_replaceable, || format!("open failed: {error}"));
        }
    };

    let mut model = image.model.clone();
    if is_replaceable {
        return check_opened(world, &store, &mut model, Access::Writable);
    }

    let may_fail = true;
    let observer =
        Observer { world, store: &store, may_fail, access: Access::Writable, may_be_truncated: true };
    // Only these files have the topics' properties, and the changes that have begun.
    let may_change_topics = matches!(kind, StoreFileKind::Settings | StoreFileKind::TopicChanges);
    match model.check(&observer.observe()?, OPENED) {
        Err(violation) if may_change_topics && violation.invariant == Invariant::Topics => Ok(()),
        checked => checked.and_then(|()| check_tables(world, &store, may_fail)),
    }
}
