//! A read-only view of a log directory: its partitions, its checkpoints, and the segments of each partition.
//!
//! The log directory is also called the *root*. It belongs to a Kafka broker or to a [store](crate::Store). It is
//! *held* while one of them runs and has its lock.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::foreign_directories::find_foreign;
use super::notice::{Notice, NoticeKind};
use super::remembered::{ExaminedFiles, ParsedHighWatermarks};
use super::segments::{NamedFile, segments};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::segment::{Listing, SegmentFileName};
use crate::log::{LogListing, RecoveryPoint, RecoveryState};
use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState, NAME_LEN_MAX};
use crate::log_dir::files::layout::{
    CHECKPOINT_BYTES_MAX, CLEAN_SHUTDOWN, CLEANER_OFFSETS, HIGH_WATERMARKS, LOCK, LOG_STARTS,
    META_PROPERTIES, RECOVERY_POINTS, ROOT_FILES,
};
use crate::log_dir::files::{MetaProperties, OffsetCheckpoint, layout};
use crate::runtime::checkpoint::StoreFileKind;
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{list_names, read_small};
use crate::sys::io::{Entry, EntryKind, FileLock, Storage, recovery_name};

/// Directories that Kafka creates but that are not topic partitions.
const OTHER_DIRECTORIES: [&str; 2] = ["remote-log-index-cache", "__cluster_metadata-0"];
/// Size limit for identity files and leader epochs: half a million epochs.
pub(super) const SMALL_FILE_BYTES_MAX: usize = 16 << 20;
/// Stands for the entries of a root that was not listed, so that each of its files is looked up.
const NO_LISTING: &[Entry] = &[];

/// A checkpoint file of the log directory.
#[derive(Clone, Debug)]
pub(crate) enum StoredOffsets {
    Absent,
    Entries(Arc<BTreeMap<TopicPartition, Offset>>),
    Unreadable,
}

impl StoredOffsets {
    fn of(entries: impl IntoIterator<Item = (TopicPartition, Offset)>) -> Self {
        Self::Entries(Arc::new(entries.into_iter().collect()))
    }

    pub(crate) fn get(&self, partition: &TopicPartition) -> Option<Offset> {
        let Self::Entries(entries) = self else { return None };
        entries.get(partition).copied()
    }

    /// The numbers of a topic's partitions that have an entry.
    pub(crate) fn numbers_of(&self, topic: &str) -> impl Iterator<Item = i32> {
        let names = TopicPartition::new(topic, 0)..=TopicPartition::new(topic, i32::MAX);
        let entries = if let Self::Entries(entries) = self { Some(entries.range(names)) } else { None };
        entries.into_iter().flatten().map(|(name, _)| name.partition)
    }

    pub(crate) fn is_readable(&self) -> bool {
        matches!(self, Self::Entries(_))
    }
}

/// The files whose lengths a listing needs. Each costs a system call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lengths {
    All,
    OfLogs,
}

/// The program that a root belongs to. A store skips subdirectories that are only named like partitions, and a broker
/// does not.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RootOwner {
    /// The root's files show whose it is.
    Detect,
    /// The root is a store's, which may not have written its settings yet.
    Store,
}

/// The result of listing a partition directory once.
pub(crate) struct ListedSegments {
    /// The log's segments, with its entries in the checkpoints.
    pub(crate) log: LogListing,
    /// The entries of the directory that were skipped.
    pub(crate) notices: Vec<Notice>,
    /// A storage that reads exactly the listed files.
    pub(crate) files: Listing,
}

/// A partition directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionDir {
    /// The topic and partition number.
    pub topic_partition: TopicPartition,
    /// The directory.
    pub path: PathBuf,
}

/// A read-only view of a log directory.
#[derive(Clone, Debug)]
pub struct LogDir {
    storage: Arc<dyn Storage>,
    /// The canonical path.
    root: PathBuf,
    partitions: Vec<PartitionDir>,
    notices: Vec<Notice>,
    is_held: bool,
    /// Whether the holder had yet to finish its recovery when this view was taken.
    is_recovering: bool,
    is_single_partition: bool,
    clean_shutdown: bool,
    pub(crate) recovery_points: StoredOffsets,
    pub(crate) log_starts: StoredOffsets,
    pub(crate) high_watermarks: StoredOffsets,
    pub(crate) cleaner_offsets: StoredOffsets,
    meta_properties: Option<MetaProperties>,
    /// Whether a listing of the root has shown that no partition is a symlink.
    has_only_plain_partitions: bool,
    /// In an [examination](Self::for_examination), what has been read of each of the `partitions`.
    pub(super) examined: Option<Arc<[Arc<ExaminedFiles>]>>,
    pub(super) parsed_high_watermarks: Arc<Mutex<ParsedHighWatermarks>>,
}

impl LogDir {
    /// **This takes no lock, recovers no log, and checks for no loss.** To write, use [`Logs::open`](crate::Logs::open).
    ///
    /// Opens a log directory or a single partition directory (`topic-N`). For a partition, checkpoints are read from
    /// its parent. They are optional. Symlinked partitions are followed. For a directory that may be new, use
    /// [`open_or_create`](Self::open_or_create).
    ///
    /// Cost: a listing and up to five small files.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::NotALogDirectory`] if the path has no Kafka files or is the parent of a log directory.
    pub fn open(storage: Arc<dyn Storage>, path: &Path) -> Result<Self, Error> {
        let resolved = storage.resolve(path).map_err(Error::io("open", path))?;
        let entries = list_names(&*storage, &resolved).map_err(Error::io("list", path))?;
        if layout::is_partition(&entries) {
            // Prefer the path as given, because a symlinked partition belongs to the log directory that contains the
            // link. The resolved path is the fallback.
            let as_given = path_in_log_directory(&*storage, path);
            for path in as_given.iter().chain([&resolved]) {
                if let Some(name) = path.file_name().and_then(OsStr::to_str).and_then(DirectoryName::parse) {
                    return Self::open_partition(storage, path, name);
                }
            }
        }

        layout::check_level(&*storage, &resolved, &entries)?;
        let is_log_directory = has_root_entries(&entries);
        let dir = Self::from_root_entries(storage, resolved, entries, RootOwner::Detect)?;
        if !is_log_directory {
            return Err(Error::NotALogDirectory {
                path: path.to_path_buf(),
                reason: "it has no partition directories (topic-N), no checkpoint files and no meta.properties",
            });
        }
        Ok(dir)
    }

    /// Opens a canonical path that the caller knows to be a log directory. It may be empty.
    pub(crate) fn open_root(storage: Arc<dyn Storage>, root: &Path, owner: RootOwner) -> Result<Self, Error> {
        let entries = list_names(&*storage, root).map_err(Error::io("list", root))?;
        Self::from_root_entries(storage, root.to_path_buf(), entries, owner)
    }

    /// Opens the parent of `path` as a log directory with only that partition.
    fn open_partition(storage: Arc<dyn Storage>, path: &Path, name: DirectoryName) -> Result<Self, Error> {
        let root = path.parent().unwrap_or(path).to_path_buf();
        // The parent of a copied partition may not be listable.
        let mut dir = Self::with_root_files(storage, root, NO_LISTING)?;
        dir.is_single_partition = true;
        dir.partitions =
            vec![PartitionDir { topic_partition: name.topic_partition, path: path.to_path_buf() }];
        // An inactive replica is read when it is named explicitly, with a notice.
        if let Some(kind) = NoticeKind::of(name.state) {
            dir.notices.push(Notice { path: path.to_path_buf(), kind });
        }
        Ok(dir)
    }

    /// Reads the checkpoints of a root, and finds the partitions among its `entries`.
    fn from_root_entries(
        storage: Arc<dyn Storage>,
        root: PathBuf,
        entries: Vec<Entry>,
        owner: RootOwner,
    ) -> Result<Self, Error> {
        // This spares a broker's directory the lookups of its origin.
        let has_settings = entries.iter().any(|entry| entry.name == StoreFileKind::Settings.facts().name);

        let mut dir = Self::with_root_files(storage, root, &entries)?;
        dir.add_entries(entries);
        match owner {
            RootOwner::Store => dir.skip_foreign_directories()?,
            // After an error, no subdirectory is skipped. An unreadable one is reported when it is read as a partition.
            RootOwner::Detect if has_settings && dir.is_only_run_by_store().unwrap_or(false) => {
                _ = dir.skip_foreign_directories()
            }
            RootOwner::Detect => {}
        }
        Ok(dir)
    }

    /// Moves the subdirectories that are only named like partitions to the notices. After an error, nothing has
    /// changed.
    fn skip_foreign_directories(&mut self) -> Result<(), Error> {
        // A directory with a recovery point is a partition even if it has lost all its files, so it is no candidate.
        let names = self.partitions.iter().map(|one| &one.topic_partition);
        let candidates = names.filter(|name| self.recovery_points.get(name).is_none()).cloned().collect();
        for name in find_foreign(&*self.storage, &self.root, candidates)? {
            self.partitions.retain(|one| one.topic_partition != name);
            self.notices.push(Notice { path: self.root.join(name.to_string()), kind: NoticeKind::Foreign });
        }
        self.notices.cold_sort_by(|a, b| a.path.cmp(&b.path));
        Ok(())
    }

    /// Collects partitions and notices.
    fn add_entries(&mut self, entries: Vec<Entry>) {
        self.has_only_plain_partitions = entries.iter().all(|entry| entry.kind != EntryKind::Link);
        for entry in entries {
            if OTHER_DIRECTORIES.iter().any(|name| entry.name == *name) {
                continue;
            }

            let path = self.root.join(&entry.name);
            let partition = entry.name.to_str().and_then(DirectoryName::parse);
            match (partition, entry.kind) {
                (Some(name), EntryKind::Directory | EntryKind::Link) => match NoticeKind::of(name.state) {
                    Some(kind) => self.notices.push(Notice { path, kind }),
                    None => {
                        self.partitions.push(PartitionDir { topic_partition: name.topic_partition, path })
                    }
                },
                (None, EntryKind::Directory) => self.notices.push(Notice { path, kind: NoticeKind::Foreign }),
                (None, EntryKind::Link) => {
                    // Symlinked checkpoints were reported when they were read.
                    let is_root_file = ROOT_FILES.iter().any(|name| entry.name == *name);
                    if !is_root_file && !is_within(&*self.storage, &self.root, &path) {
                        self.notices.push(Notice { path, kind: NoticeKind::Link });
                    }
                }
                // Kafka ignores unknown files.
                _ => {}
            }
        }

        self.partitions.cold_sort();
        self.notices.cold_sort_by(|a, b| a.path.cmp(&b.path));
    }

    /// Reads the top-level files by name. `listed` has any entries of `root` that the caller knows, which saves
    /// resolving their paths.
    fn with_root_files(storage: Arc<dyn Storage>, root: PathBuf, listed: &[Entry]) -> Result<Self, Error> {
        let was_held = is_held(&*storage, &root, listed)?;
        let recovery = recovery_name(&root.join(LOCK));
        let is_recovering =
            was_held && storage.is_locked(&recovery).map_err(Error::io("check the lock on", &root))?;
        // A holder that is killed during its recovery releases both locks, perhaps between the two checks.
        let is_held = is_recovering || (was_held && is_held(&*storage, &root, NO_LISTING)?);

        let mut notices = Vec::new();
        let recovery_points = read_checkpoint(&*storage, &root, listed, RECOVERY_POINTS, &mut notices)?;
        let log_starts = read_checkpoint(&*storage, &root, listed, LOG_STARTS, &mut notices)?;
        // A broker that starts removes this file, so the listing may be out of date.
        let clean_shutdown = find_file(&*storage, &root.join(CLEAN_SHUTDOWN))?.is_some();
        let mut dir = Self {
            storage,
            root,
            partitions: Vec::new(),
            notices,
            is_held,
            is_recovering,
            is_single_partition: false,
            clean_shutdown,
            recovery_points,
            log_starts,
            high_watermarks: StoredOffsets::Absent,
            cleaner_offsets: StoredOffsets::Absent,
            meta_properties: None,
            has_only_plain_partitions: false,
            examined: None,
            parsed_high_watermarks: Arc::default(),
        };

        dir.high_watermarks = dir.read_optional_checkpoint(HIGH_WATERMARKS);
        dir.cleaner_offsets = dir.read_optional_checkpoint(CLEANER_OFFSETS);
        dir.meta_properties = dir.read_optional(&dir.root.join(META_PROPERTIES), MetaProperties::parse);
        Ok(dir)
    }

    /// Reads a checkpoint that recovery does not need. An unreadable or malformed file counts as absent.
    fn read_optional_checkpoint(&self, name: &str) -> StoredOffsets {
        match self.read_optional(&self.root.join(name), OffsetCheckpoint::parse) {
            Some(checkpoint) => StoredOffsets::of(checkpoint.entries),
            None => StoredOffsets::Absent,
        }
    }

    /// Reads the checkpoints again. The result lists no partitions. It ignores a lock that was taken in between, which
    /// may be the caller's own.
    pub(crate) fn reread_checkpoints(&self) -> Result<Self, Error> {
        let current = Self::with_root_files(Arc::clone(&self.storage), self.root.clone(), NO_LISTING)?;
        Ok(Self { is_held: self.is_held && current.is_held, ..current })
    }

    /// The directory as a checkpoint and a kill would leave it now, as far as one open log is concerned. It reads no file.
    pub(crate) fn after_kill(
        storage: Arc<dyn Storage>,
        root: PathBuf,
        partition: &TopicPartition,
        (recovery_point, high_watermark): (Offset, Offset),
        log_start: Option<Offset>,
    ) -> Self {
        let entry =
            |offset: Option<Offset>| StoredOffsets::of(offset.map(|offset| (partition.clone(), offset)));
        Self {
            storage,
            root,
            partitions: Vec::new(),
            notices: Vec::new(),
            is_held: false,
            is_recovering: false,
            is_single_partition: true,
            clean_shutdown: false,
            recovery_points: entry(Some(recovery_point)),
            log_starts: entry(log_start),
            high_watermarks: entry(Some(high_watermark)),
            cleaner_offsets: StoredOffsets::Absent,
            meta_properties: None,
            has_only_plain_partitions: false,
            examined: None,
            parsed_high_watermarks: Arc::default(),
        }
    }

    /// This view for the holder of the directory's lock, who changes no file for as long as the view is in use. It
    /// [reads each thing once](super::examination). No broker can be running, so nothing excuses a loss.
    pub(crate) fn for_examination(&self) -> Self {
        let examined = self.partitions.iter().map(|_| Arc::default()).collect();
        Self { is_held: false, examined: Some(examined), ..self.clone() }
    }

    /// Refuses to write to a partition through a symlink, as [`refuse_symlink`] does.
    pub(crate) fn refuse_symlink(&self, partition: &PartitionDir) -> Result<(), Error> {
        if self.has_only_plain_partitions { Ok(()) } else { refuse_symlink(&*self.storage, &partition.path) }
    }

    /// The same log directory and partitions, with its checkpoints read from another storage, such as an overlay with
    /// repairs. An examination reads a partition again only if it `has_changed`.
    pub(crate) fn with_checkpoints_from(
        &self,
        storage: Arc<dyn Storage>,
        has_changed: impl Fn(&PartitionDir) -> bool,
    ) -> Result<Self, Error> {
        let seen = Self::open_root(storage, &self.root, RootOwner::Detect)?;
        let pass_on = |(partition, files): (&PartitionDir, &Arc<ExaminedFiles>)| {
            if has_changed(partition) { Arc::default() } else { Arc::clone(files) }
        };
        let examined =
            self.examined.as_ref().map(|all| self.partitions.iter().zip(all.iter()).map(pass_on).collect());
        Ok(Self {
            is_held: self.is_held,
            is_recovering: self.is_recovering,
            partitions: self.partitions.clone(),
            examined,
            ..seen
        })
    }

    /// Reads a small file whose content is optional. Returns `None` if it is missing, unreadable or malformed.
    /// Reporting such damage is left to `verify`.
    pub(crate) fn read_optional<T, E>(&self, path: &Path, parse: fn(&[u8]) -> Result<T, E>) -> Option<T> {
        parse(&read_small(&*self.storage, path, SMALL_FILE_BYTES_MAX).ok()?).ok()
    }

    /// The broker and cluster identity, or `None` if `meta.properties` is missing, unreadable or redrive's own.
    pub fn meta_properties(&self) -> Option<&MetaProperties> {
        self.meta_properties.as_ref()
    }

    /// The offset below which a partition is both flushed and replicated, if the checkpoint files limit it.
    pub(crate) fn durable_offset(&self, log: &LogListing) -> Option<Offset> {
        let point = log.recovery.recovery_point;
        // After a clean shutdown, the whole log is flushed.
        let flushed = (!self.clean_shutdown && point != RecoveryPoint::Absent).then(|| point.as_broker());
        let replicated = self.high_watermarks.get(&log.topic_partition);
        flushed.into_iter().chain(replicated).min()
    }

    /// Whether one partition directory was opened, rather than the whole log directory.
    pub fn is_single_partition(&self) -> bool {
        self.is_single_partition
    }

    /// Partitions that have a positive recovery point but no directory, each with that offset.
    pub fn absent_partitions(&self) -> Vec<(TopicPartition, Offset)> {
        let mut absent = self.absent_recovery_points();
        absent.retain(|(_, offset)| offset.0 > 0);
        absent
    }

    /// Like [`absent_partitions`](Self::absent_partitions), but also with those that were never flushed.
    pub(crate) fn absent_recovery_points(&self) -> Vec<(TopicPartition, Offset)> {
        let StoredOffsets::Entries(points) = &self.recovery_points else { return Vec::new() };
        let is_listed = |name| self.partitions.binary_search_by(|one| one.topic_partition.cmp(name)).is_ok();
        let unlisted = points.iter().filter(|(name, _)| !is_listed(name));
        let mut absent = BTreeMap::from_iter(unlisted.map(|(name, offset)| (name.clone(), *offset)));

        // An inactive directory, such as a `-delete` one, explains its entry too.
        for name in
            self.notices.iter().filter_map(|one| DirectoryName::parse(one.path.file_name()?.to_str()?))
        {
            absent.remove(&name.topic_partition);
        }
        absent.into_iter().collect()
    }

    /// Names the `-stray` directory of a missing partition, if it has one, and says what to do.
    pub(crate) fn explain_stray(&self, partition: &TopicPartition) -> Option<String> {
        let is_renamed = |notice: &&Notice| {
            let file_name = notice.path.file_name().and_then(OsStr::to_str).unwrap_or_default();
            let Some(DirectoryName { topic_partition: found, state }) = DirectoryName::parse(file_name)
            else {
                return false;
            };
            // A broker shortens a topic's name to make space for the suffix.
            let is_shortened = file_name.len() == NAME_LEN_MAX && partition.topic.starts_with(&found.topic);
            let is_topic = found.topic == partition.topic || is_shortened;
            state == DirectoryState::Stray && is_topic && found.partition == partition.partition
        };
        let stray = self.notices.iter().find(is_renamed)?;
        Some(format!(
            "a broker has set it aside as {}, which still has its records; rename that and any other -stray directory back",
            stray.path.display()
        ))
    }

    /// Whether the log directory has an entry with this name. A failed lookup is an error, not an absent entry.
    pub(crate) fn has_file(&self, name: &str) -> Result<bool, Error> {
        Ok(find_file(&*self.storage, &self.root.join(name))?.is_some())
    }

    pub(crate) fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    /// The canonical path of the log directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The partitions, sorted by topic and number, without `-stray`, `-future` and `-delete` directories.
    pub fn partitions(&self) -> &[PartitionDir] {
        &self.partitions
    }

    /// Files and directories that were skipped or are suspect.
    pub fn notices(&self) -> &[Notice] {
        &self.notices
    }

    /// Whether a running broker holds `.lock`. Files may then change while they are read.
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    /// Whether an owner runs on the directory, and so has written every acknowledged record to its segment.
    ///
    /// # Errors
    /// [`Error::NeedsRecovery`] if the holder of the lock may be restoring records from a journal or a Raft log. A
    /// comparison with those would race with it.
    pub(crate) fn has_running_owner(&self) -> Result<bool, Error> {
        if !self.is_held || !self.is_recovering {
            return Ok(self.is_held);
        }
        if self.clean_shutdown || !self.has_settings()? {
            return Ok(false);
        }
        Err(self.being_recovered())
    }

    /// Fails if an open has begun since this view was taken of a crashed store. That open may have replaced the journal
    /// which proves that the view lacks records. A caller that has taken the lock itself must not ask.
    #[doc(hidden)]
    pub fn check_not_opened_since(&self) -> Result<(), Error> {
        let may_lack_records = !self.is_held && !self.clean_shutdown && self.has_settings()?;
        // A close creates its marker before it releases the lock, so this order misses neither.
        if may_lack_records && (self.is_held_now()? || self.has_file(CLEAN_SHUTDOWN)?) {
            return Err(self.being_recovered());
        }
        Ok(())
    }

    fn has_settings(&self) -> Result<bool, Error> {
        self.has_file(StoreFileKind::Settings.facts().name)
    }

    fn being_recovered(&self) -> Error {
        let reason = "it is being opened or repaired, and may have records to restore; try again when that has finished";
        Error::NeedsRecovery { path: self.root.clone(), reason: reason.to_owned() }
    }

    /// [`is_held`](Self::is_held) as of now.
    pub(crate) fn is_held_now(&self) -> Result<bool, Error> {
        is_held(&*self.storage, &self.root, NO_LISTING)
    }

    /// Whether the directory has a clean-shutdown marker.
    pub fn is_clean_shutdown(&self) -> bool {
        self.clean_shutdown
    }

    /// Lists the current segments of one of the [`partitions`](Self::partitions), with notices for skipped files.
    ///
    /// # Errors
    /// [`Error::Io`], also for an unreadable `.swap` file; [`Error::NotRead`] if a segment is neither a regular file
    /// nor a symlink to one in the log directory; [`Error::NotALogDirectory`] if the partition is itself a log
    /// directory.
    pub fn listing(&self, partition: &PartitionDir) -> Result<(LogListing, Vec<Notice>), Error> {
        self.pin(partition).map(|pinned| (pinned.snapshot, pinned.notices))
    }

    /// Lists a partition once. Fails with [`Error::Changed`] if its segments change concurrently.
    pub(crate) fn list_segments(
        &self,
        partition: &PartitionDir,
        lengths: Lengths,
    ) -> Result<ListedSegments, Error> {
        let entries = match lengths {
            Lengths::All => {
                self.storage.list(&partition.path).map_err(Error::io("list", &partition.path))?.into()
            }
            Lengths::OfLogs => self.list_log_lengths(partition)?,
        };
        if layout::is_log_directory(&entries) && !layout::has_log_files(&entries) {
            return Err(layout::too_high(&self.root));
        }

        let mut files = Vec::new();
        let mut notices = Vec::new();
        for entry in entries.iter() {
            let path = partition.path.join(&entry.name);
            let name = entry.name.to_str().and_then(SegmentFileName::parse);
            let kind = match (name, entry.kind) {
                (Some(name), EntryKind::File { len }) => {
                    files.push(NamedFile::new(name, path, len));
                    continue;
                }
                (Some(name), EntryKind::Link) if is_within(&*self.storage, &self.root, &path) => {
                    let len = self.storage.open(&path).and_then(|file| file.size());
                    let len = len.map_err(Error::io("stat", &path))?;
                    files.push(NamedFile::new(name, path, len));
                    continue;
                }
                (_, EntryKind::Link) => NoticeKind::Link,
                (Some(_), _) => NoticeKind::NotAFile,
                (None, _) if layout::is_partition_file(&entry.name) => continue,
                (None, _) => NoticeKind::Foreign,
            };
            // Skipping a file with records would silently lose them.
            if name.is_some_and(SegmentFileName::is_part_of_log) {
                return Err(Error::NotRead { path, reason: kind.to_string() });
            }
            notices.push(Notice { path, kind });
        }
        notices.cold_sort_by(|a, b| a.path.cmp(&b.path));

        let topic_partition = partition.topic_partition.clone();
        let recovery_point = self.recovery_point(&topic_partition);

        let may_change = self.examined.is_none();
        let listed_files = Listing::new(Arc::clone(&self.storage), &partition.path, &entries, may_change)
            .map_err(Error::io("list", &partition.path))?;
        let log = LogListing {
            segments: segments(&listed_files, &files)?,
            directory: partition.path.clone(),
            log_start_checkpoint: self.log_starts.get(&topic_partition).filter(|start| start.0 >= 0),
            recovery: RecoveryState { clean_shutdown: self.clean_shutdown, recovery_point },
            topic_partition,
        };
        Ok(ListedSegments { log, notices, files: listed_files })
    }

    fn recovery_point(&self, partition: &TopicPartition) -> RecoveryPoint {
        match &self.recovery_points {
            StoredOffsets::Absent => RecoveryPoint::Absent,
            StoredOffsets::Unreadable => RecoveryPoint::Unreadable,
            // A missing or negative recovery point makes a broker recover the whole log.
            StoredOffsets::Entries(points) => {
                RecoveryPoint::At(points.get(partition).copied().unwrap_or(Offset(0)).max(Offset(0)))
            }
        }
    }
}

/// Whether a directory has a file or a subdirectory that Kafka creates in a log directory.
fn has_root_entries(entries: &[Entry]) -> bool {
    let is_kafka_directory = |entry: &Entry| {
        if OTHER_DIRECTORIES.iter().any(|name| entry.name == *name) {
            return entry.kind == EntryKind::Directory;
        }
        let has_partition_name = entry.name.to_str().and_then(DirectoryName::parse).is_some();
        has_partition_name && matches!(entry.kind, EntryKind::Directory | EntryKind::Link)
    };
    layout::has_root_files(entries) || entries.iter().any(is_kafka_directory)
}

/// Resolves the parent of `partition`, but not its last component, which may be a symlink. Returns `None` unless the
/// parent has a log directory's files.
fn path_in_log_directory(storage: &dyn Storage, partition: &Path) -> Option<PathBuf> {
    let parent = partition.parent()?;
    let name = partition.file_name()?;
    let parent = if parent == Path::new("") { Path::new(".") } else { parent };
    let root = storage.resolve(parent).ok()?;
    let has_root_files = ROOT_FILES.iter().any(|file| storage.resolve(&root.join(file)).is_ok());
    has_root_files.then(|| root.join(name))
}

/// Reads a checkpoint that recovery needs, and adds any problems with it to `notices`.
fn read_checkpoint(
    storage: &dyn Storage,
    root: &Path,
    listed: &[Entry],
    name: &str,
    notices: &mut Vec<Notice>,
) -> Result<StoredOffsets, Error> {
    let path = root.join(name);
    let Some(target) = find_root_file(storage, root, listed, name)? else { return Ok(StoredOffsets::Absent) };
    if !target.starts_with(root) {
        notices.push(Notice { path, kind: NoticeKind::Link });
        return Ok(StoredOffsets::Unreadable);
    }

    let bytes = match read_small(storage, &path, CHECKPOINT_BYTES_MAX) {
        // A recovery in another process has removed the file since it was found.
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(StoredOffsets::Absent),
        read => read.map_err(Error::io("read", &path))?,
    };
    match OffsetCheckpoint::parse(&bytes) {
        Ok(checkpoint) => {
            for partition in checkpoint.repeated {
                notices.push(Notice { path: path.clone(), kind: NoticeKind::RepeatedPartition(partition) });
            }
            Ok(StoredOffsets::of(checkpoint.entries))
        }
        Err(fault) => {
            notices.push(Notice { path, kind: NoticeKind::Checkpoint(fault.to_string()) });
            Ok(StoredOffsets::Unreadable)
        }
    }
}

/// Takes the lock that a running broker holds.
pub(crate) fn lock_root(storage: &dyn Storage, root: &Path) -> Result<FileLock, Error> {
    let path = root.join(LOCK);
    storage.lock_file(&path).map_err(|e| match e.kind() {
        ErrorKind::WouldBlock => Error::HeldByBroker { path: root.to_path_buf() },
        _ => Error::io("lock", path)(e),
    })
}

/// Refuses to write through a symlink. The lock does not cover its target, which in a copied log directory may be a
/// running broker's data.
pub(crate) fn refuse_symlink(storage: &dyn Storage, partition: &Path) -> Result<(), Error> {
    if storage.resolve(partition).map_err(Error::io("open", partition))? == partition {
        return Ok(());
    }
    let reason = "cannot write through a symlink; replace it with the directory or a bind mount".to_owned();
    Err(Error::NotRead { path: partition.to_path_buf(), reason })
}

/// Whether a path resolves to something inside `root`.
fn is_within(storage: &dyn Storage, root: &Path, path: &Path) -> bool {
    storage.resolve(path).is_ok_and(|target| target.starts_with(root))
}

/// The resolved path of a file that exists.
fn find_file(storage: &dyn Storage, path: &Path) -> Result<Option<PathBuf>, Error> {
    match storage.resolve(path) {
        Ok(target) => Ok(Some(target)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        // Treating an inaccessible file as absent would make a load tolerate too much.
        Err(e) => Err(Error::io("look for", path)(e)),
    }
}

/// Like [`find_file`], for a file of `root`. Resolving a path takes a system call for each of its components, which is
/// not needed if `listed` shows a regular file and no symlink. Such a file may have been removed since the listing.
fn find_root_file(
    storage: &dyn Storage,
    root: &Path,
    listed: &[Entry],
    name: &str,
) -> Result<Option<PathBuf>, Error> {
    let path = root.join(name);
    let is_regular =
        listed.iter().any(|entry| entry.name == name && matches!(entry.kind, EntryKind::File { .. }));
    if is_regular { Ok(Some(path)) } else { find_file(storage, &path) }
}

fn is_held(storage: &dyn Storage, root: &Path, listed: &[Entry]) -> Result<bool, Error> {
    let lock = root.join(LOCK);
    // This lookup only serves to report an inaccessible path. The lock is checked even if the file is absent, because
    // a store still holds a directory whose lock file was removed.
    find_root_file(storage, root, listed, LOCK)?;
    storage.is_locked(&lock).map_err(Error::io("check the lock on", lock.as_path()))
}
