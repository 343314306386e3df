//! Names, grows and reuses the journal's files.
//!
//! The journal alternates between two files, and renames each to the next number when it reuses it. The numbers guard
//! against a backup that is copied over the directory. The backup's files have lower numbers, so they do not overwrite
//! the newest file, and the extra files reveal the copy.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{FileHeader, FrameBuilder, FrameEntry, HEADER_BYTES, LogTable, Origin, Salt};
use crate::format::error::Error;
use crate::format::types::ProducerId;
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{list_names, read_full_at, remove_if_there};
use crate::sys::io::{EntryKind, FileId, Storage, WritableFile};
use crate::sys::threshold::Threshold;

const PREFIX: &str = "redrive-journal-";
/// The name of a new file, until it is first used and gets a number.
const SPARE: &str = "redrive-journal-spare";
/// The witness file, which shows that no other program has opened a partition. It is empty, and named like the leftover
/// of a deleted segment, so Kafka and every redrive release delete it when they open that log.
///
/// A store keeps one in a partition of `__transaction_state`. While it exists, no other program has written to the
/// logs, so the journal is up to date. A topic that is being deleted has one in each partition.
pub(crate) const WITNESS: &str = "09223372036854775807.index.deleted";

/// A file number above every partition number, so that a journal file's name cannot be that of a partition directory.
const ABOVE_PARTITIONS: u64 = 1 << 31;

/// The length of a new file.
const BYTES_MIN: Threshold<u64> = Threshold::new(64 << 10, &[4096]);
/// The space that is always left for the frame that ends a file.
const LAST_FRAME_BYTES: u64 = 64;
/// A file grows by half its length at a time, but by at most half of this, besides what the next frame needs.
const GROWTH_MAX: u64 = 1 << 20;
/// The zeros with which a file is grown, one write at a time. Larger writes would make larger folios in the page cache,
/// and a sync visits every block of a dirty folio.
const ZEROS: [u8; 16 << 10] = [0; 16 << 10];
/// An erasure writes whole pages.
const ERASED_BLOCK_BYTES: usize = 4096;

/// Durably creates the [`WITNESS`] in a partition directory.
pub(crate) fn create_witness(storage: &dyn Storage, partition: &Path) -> Result<(), Error> {
    let path = partition.join(WITNESS);
    match storage.create_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(Error::io("create", path)(error))
        }
        _ => storage.sync_directory(partition).map_err(Error::sync(partition)),
    }
}

/// The identity of a journal file, or zeros if the storage knows neither its inode number nor its birth time.
pub(super) fn identity(id: Option<FileId>) -> [u64; 2] {
    id.and_then(|id| id.content_id_or_inode()).unwrap_or_default()
}

/// Whether a path is named like a numbered journal file.
pub(crate) fn is_journal_file(path: &Path) -> bool {
    path.file_name().and_then(|name| parse_number(name.to_str()?)).is_some()
}

/// The number in a journal file's name. It counts only as [`JournalFiles::path`] writes it, without a sign or leading
/// zeros.
fn parse_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(PREFIX)?;
    let number: i64 = digits.parse().ok()?;
    u64::try_from(number).ok().filter(|number| number.to_string() == digits)
}

/// The journal files in a directory.
#[derive(Debug)]
pub(crate) struct JournalFiles {
    storage: Arc<dyn Storage>,
    directory: PathBuf,
    /// Ascending.
    pub(super) numbers: Vec<u64>,
    /// The lowest number for a new file.
    number_min: u64,
}

impl JournalFiles {
    pub(crate) fn list(storage: &Arc<dyn Storage>, directory: &Path) -> Result<Self, Error> {
        let entries = list_names(&**storage, directory).map_err(Error::io("list", directory))?;
        let mut numbers = Vec::new();
        let mut number_min = 0;
        for entry in &entries {
            match entry.name.to_str().and_then(parse_number) {
                // A partition of a topic named `redrive-journal`, which an earlier release allowed.
                Some(_) if entry.kind == EntryKind::Directory => number_min = ABOVE_PARTITIONS,
                Some(number) => numbers.push(number),
                None => {}
            }
        }
        numbers.cold_sort();
        let storage = Arc::clone(storage);
        Ok(Self { storage, directory: directory.to_owned(), numbers, number_min })
    }

    /// The number for the first file of this run.
    pub(super) fn next_number(&self) -> u64 {
        self.numbers.last().map_or(0, |last| last + 1).max(self.number_min)
    }

    pub(super) fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{PREFIX}{number}"))
    }

    pub(crate) fn exist(&self) -> bool {
        !self.numbers.is_empty()
    }

    /// Whether the newest file's header says that the store was closed. It reads nothing else.
    pub(crate) fn is_closed(&self) -> Result<bool, Error> {
        let Some(&number) = self.numbers.last() else { return Ok(false) };
        let path = self.path(number);
        let mut bytes = [0; HEADER_BYTES];
        let read = self.storage.open(&path).and_then(|file| read_full_at(&*file, 0, &mut bytes));
        let len = read.map_err(Error::io("read", path))?;
        Ok(FileHeader::parse(&bytes[..len]).is_ok_and(|header| header.origin == Origin::Close))
    }

    /// Describes the evidence that one copy of a store was written over another, if there is any. A store only renames
    /// its two files, so a third must be from another copy.
    pub(super) fn foreign_files(&self) -> Option<String> {
        (self.numbers.len() > 2).then(|| {
            let names: Vec<String> = self.numbers.iter().map(|number| format!("{PREFIX}{number}")).collect();
            format!(
                "the directory has more than two journal files ({}), so one copy of the store was written over another; if you \
                 still have the source, copy it again into an empty directory, or use rsync --delete",
                names.join(", ")
            )
        })
    }

    /// Removes the files, the newest last, and syncs the directory after each. The first sync also covers any file that
    /// an earlier, failed call has removed.
    pub(crate) fn remove(&self) -> Result<(), Error> {
        let paths = self.numbers.iter().map(|number| self.path(*number));
        for path in std::iter::once(self.directory.join(SPARE)).chain(paths) {
            remove_if_there(self.storage(), &path).map_err(Error::io("remove", &path))?;
            self.sync_names()?;
        }
        Ok(())
    }

    fn sync_names(&self) -> Result<(), Error> {
        self.storage.sync_directory(&self.directory).map_err(Error::sync(&self.directory))
    }

    /// Opens a file for use. The first call takes the newest file and the second the one before it. If none is left, it
    /// opens or creates the spare. Any files older than the newest two are removed.
    pub(super) fn take(&mut self, was_clean: bool) -> Result<JournalFile, Error> {
        let surplus = self.numbers.len().saturating_sub(2);
        for number in self.numbers.drain(..surplus).collect::<Vec<_>>() {
            let path = self.path(number);
            self.storage.remove_file(&path).map_err(Error::io("remove", path))?;
        }

        let path = match self.numbers.pop() {
            Some(number) => self.path(number),
            None => self.directory.join(SPARE),
        };
        let file = match self.storage.open_writable(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => self.storage.create_file(&path),
            opened => opened,
        };
        let file = file.map_err(Error::io("open", &path))?;

        let len = file.written();
        let may_differ_on_disk = len > 0 && !was_clean;
        let mut file =
            JournalFile { file, path, len, position: 0, salt: Salt::default(), may_differ_on_disk };
        file.rewrite_last_byte()?;
        file.grow(BYTES_MIN.get())?;
        Ok(file)
    }

    /// Makes `file` the newest, with `table`, the list of all logs, at its start. The file gets its new name only once
    /// that list is durable.
    pub(super) fn start(
        &self,
        file: &mut JournalFile,
        (origin, number): (Origin, u64),
        table: LogTable,
        next_producer_id: ProducerId,
    ) -> Result<(), Error> {
        // A closed journal is written as version 1, whose checksums ignore the salt, so that release 0.2.0 can read it.
        // That is safe because no frame is added once the file has its name, so none can be torn.
        let is_checksummed = origin != Origin::Close;
        // The top bit keeps the salt from being zero, which is what the unused space of a file has.
        let salt = Salt { value: RandomState::new().hash_one(number) | (1 << 63), is_checksummed };
        let header = FileHeader { origin, number, salt };
        file.salt = header.salt;
        file.position = HEADER_BYTES as u64;
        file.write(0, &header.encode())?;

        let mut frame = table.logs;
        // The file's identity and the facts, which are the journal's copies of small files, follow the list of logs. In
        // a closed journal they go in a second frame, the appendix, whose different salt makes older releases skip it.
        if origin == Origin::Close {
            file.append(&mut frame, next_producer_id)?;
            frame.clear();
            file.salt = salt.of_appendix();
        }
        frame.push(&FrameEntry::Identity(identity(file.file.id())));
        table.facts.iter().for_each(|fact| frame.push(fact));
        file.append(&mut frame, next_producer_id)?;
        file.sync()?;

        let path = self.path(number);
        self.storage.rename(&file.path, &path).map_err(Error::io("rename", &file.path))?;
        file.path = path;
        self.sync_names()
    }
}

/// An open file. Frames overwrite blocks that are already on disk, so syncing one writes no metadata.
#[derive(Debug)]
pub(super) struct JournalFile {
    file: Arc<dyn WritableFile>,
    path: PathBuf,
    len: u64,
    /// Where the next frame goes.
    pub(super) position: u64,
    salt: Salt,
    /// Whether an earlier run may have failed to sync an erasure. Only the page cache then has the zeros.
    may_differ_on_disk: bool,
}

impl JournalFile {
    /// Writes a frame, without a sync.
    pub(super) fn append(
        &mut self,
        frame: &mut FrameBuilder,
        next_producer_id: ProducerId,
    ) -> Result<(), Error> {
        let end = self.position + frame.bytes().len() as u64;
        // Each frame records the file's length, so that recovery can detect a truncated file. Grow the file while there
        // is still some space left. A frame in the old space then records the new length before the new space is used,
        // so even a truncation to the old length is detected.
        let headroom = BYTES_MIN.get() / 2;
        if end + headroom > self.len {
            let growth = self.len.min(GROWTH_MAX) / 2;
            let len = (end + headroom + growth).next_multiple_of(BYTES_MIN.get());
            match self.grow(len) {
                // On a full disk, use up the headroom instead. That lets a topic still be deleted.
                Err(error) if error.is_disk_full() && end + LAST_FRAME_BYTES <= self.len => {}
                grown => grown?,
            }
        }
        self.append_last(frame, next_producer_id)
    }

    /// Like [`append`](Self::append), for a small frame that ends the file. It needs no disk space.
    pub(super) fn append_last(
        &mut self,
        frame: &mut FrameBuilder,
        next_producer_id: ProducerId,
    ) -> Result<(), Error> {
        let bytes = frame.seal(self.salt, self.len, next_producer_id);
        self.write(self.position, bytes)?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<(), Error> {
        self.file.sync_data().map_err(|error| Error::sync(&self.path)(error))
    }

    /// Erases the header of a superseded file, so that it cannot pass for the newest file if that one is lost.
    pub(super) fn invalidate(&self) -> Result<(), Error> {
        self.write(0, &ZEROS[..HEADER_BYTES]).and_then(|()| self.sync())
    }

    /// Fills a superseded file with zeros, without a sync. Its frames may have records that compaction or
    /// retention has removed since, and reusing the file would leave those after the new frames.
    pub(super) fn erase(&mut self) -> Result<(), Error> {
        debug_assert!(self.len <= BYTES_MIN.get(), "the file was shrunk first");
        if std::mem::take(&mut self.may_differ_on_disk) {
            return self.write_zeros(0..self.len);
        }

        // A short lifetime uses little of the file, and the next sync is faster if the rest stays clean.
        let mut bytes = vec![0; self.len as usize];
        read_full_at(&*self.file, 0, &mut bytes).map_err(Error::io("read", &self.path))?;
        let used_blocks = bytes.chunks(ERASED_BLOCK_BYTES).rposition(|block| *block != ZEROS[..block.len()]);
        let used_bytes = (used_blocks.unwrap_or(0) + 1) * ERASED_BLOCK_BYTES;
        self.write_zeros(0..self.len.min(used_bytes as u64))
    }

    /// Frees the space of a file whose frames are obsolete.
    pub(super) fn shrink(&mut self, len: u64) -> Result<(), Error> {
        let len = len.max(BYTES_MIN.get());
        if self.len > len {
            self.file.set_len(len).map_err(Error::io("truncate", &self.path))?;
            self.len = len;
        }
        Ok(())
    }

    /// Dirties the file's last byte, so that the next sync makes the length durable. Frames record that length. If an
    /// earlier sync failed while the file grew, only the page cache has it.
    fn rewrite_last_byte(&self) -> Result<(), Error> {
        let Some(position) = self.len.checked_sub(1) else { return Ok(()) };
        let mut byte = [0];
        read_full_at(&*self.file, position, &mut byte).map_err(Error::io("read", &self.path))?;
        self.write(position, &byte)
    }

    fn grow(&mut self, len: u64) -> Result<(), Error> {
        if len > self.len {
            self.write_zeros(self.len..len)?;
            self.sync()?;
            self.len = len;
        }
        Ok(())
    }

    fn write_zeros(&self, range: Range<u64>) -> Result<(), Error> {
        for position in range.clone().step_by(ZEROS.len()) {
            self.write(position, &ZEROS[..ZEROS.len().min((range.end - position) as usize)])?;
        }
        Ok(())
    }

    fn write(&self, position: u64, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_at(position, bytes).map_err(|error| Error::io("write to", &self.path)(error))
    }
}
