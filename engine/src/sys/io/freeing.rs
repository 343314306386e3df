//! Frees the disk space of deleted files in steps, for compaction, retention and deleted topics.
//!
//! The last close of a deleted file frees all its blocks. On a file system that is mounted with `discard`, that can
//! block the disk for a second per GiB, and every commit with it. So [`Freeing`] keeps such a file open, and shortens it
//! from its end, at the pace of a [`Pacer`].
//!
//! The storage must [prove](DeletedFile::shorten) that nothing else uses the file. Without that proof, and after any
//! error, the file is just closed. No name refers to it, so a crash frees the rest.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use super::file_cache::FileCache;
use super::pacer::Pacer;
use super::storage::{DeletedFile, Storage, StorageFile, remove_if_there};
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// A file of up to this size is just closed.
const SMALL_FILE_BYTES: Threshold<u64> = Threshold::new(1 << 20, &[0, 200]);
/// The bytes that one step frees while commits arrive.
const STEP_BYTES: Threshold<u64> = Threshold::new(256 << 10, &[100, 700]);
/// Without commits, each step is twice as large as the last, because a step has a fixed cost. This limit on the
/// doublings bounds the wait of the first commit.
const DOUBLINGS_MAX: u32 = 4;
/// The most files that wait, because each takes a descriptor.
const FILES_MAX: Threshold<usize> = Threshold::new(64, &[1]);
/// Freeing is behind once it has had work for this long without a break. It then frees as many bytes as are added
/// without pauses, so that the backlog cannot grow.
const BEHIND_AFTER: Threshold<Duration> = Threshold::new(Duration::from_millis(100), &[Duration::ZERO]);
/// The longest that one call of [`Freeing::work`] goes on taking steps.
const WORK_TIME: Duration = Duration::from_millis(10);
/// The shortest and the longest time between two looks at a file that is in use. No event tells when that use ends.
const LOOK_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// After this time, a file that is in use is left to its last user, unless commits are arriving.
const IN_USE_MAX: Duration = Duration::from_secs(10);

/// The deleted files that wait to be freed. Dropping it frees them at once.
#[derive(Debug, Default)]
pub(crate) struct Freeing(Mutex<Backlog>);

#[derive(Debug, Default)]
struct Backlog {
    files: VecDeque<WaitingFile>,
    pacer: Pacer,
    /// The time since which there has always been a file to shorten.
    working_since: Option<Instant>,
    /// The bytes that are to be freed without pauses.
    overdue_bytes: u64,
    /// How often the size of a step has doubled.
    doublings: u32,
    is_closed: bool,
}

#[derive(Debug)]
struct WaitingFile {
    file: Box<dyn DeletedFile>,
    len: u64,
    added: Instant,
}

/// The result of an attempt to take a step.
enum Progress {
    Stepped,
    /// The next step is due after this time.
    Paused(Duration),
    /// All files that are left are in use.
    Blocked,
}

impl Freeing {
    /// Whether a file of this length is freed in steps.
    pub(crate) fn is_large(len: u64) -> bool {
        len > SMALL_FILE_BYTES.get()
    }

    /// Takes over a file that was unlinked. A power loss may undo the unlink but not the steps, so the name that the
    /// file durably has, or that of its directory, must already mark it as deleted.
    pub(crate) fn add(&self, file: &dyn StorageFile) {
        let Some(len) = file.size().ok().filter(|len| Self::is_large(*len)) else { return };
        let Some(file) = file.reopen_deleted() else { return };
        let mut backlog = self.0.lock();
        if backlog.is_closed {
            return;
        }
        if backlog.files.is_empty() {
            *backlog = Backlog::default();
        }

        // The caller may hold locks, so make space without pauses.
        let files_max = FILES_MAX.get().min(FileCache::default_limit().get().div_ceil(8));
        while backlog.files.len() >= files_max {
            if !backlog.shorten_one(STEP_BYTES.get() << DOUBLINGS_MAX) {
                backlog.files.pop_front();
            }
        }

        if backlog.working_since.is_some_and(|since| since.elapsed() >= BEHIND_AFTER.get()) {
            backlog.overdue_bytes += len;
        }
        backlog.files.push_back(WaitingFile { file, len, added: Instant::now() });
    }

    /// Unlinks a file of `len` bytes if it exists, and [adds](Self::add) it.
    pub(crate) fn remove(&self, storage: &dyn Storage, path: &Path, len: u64) -> io::Result<()> {
        let file = if Self::is_large(len) { storage.open(path).ok() } else { None };
        remove_if_there(storage, path)?;
        if let Some(file) = file {
            self.add(&*file);
        }
        Ok(())
    }

    /// Takes the steps that are due, and returns when to call it again.
    pub(crate) fn work(&self) -> Option<Instant> {
        let started = Instant::now();
        while started.elapsed() < WORK_TIME {
            let mut backlog = self.0.lock();
            match backlog.step() {
                Progress::Stepped => {}
                Progress::Paused(pause) => return Some(Instant::now() + pause),
                Progress::Blocked => return backlog.next_look(),
            }
        }
        Some(Instant::now())
    }

    /// Frees all files that are not in use, on this thread.
    pub(crate) fn finish(&self) {
        loop {
            let progress = self.0.lock().step();
            match progress {
                Progress::Stepped => {}
                Progress::Paused(pause) => thread::sleep(pause),
                Progress::Blocked => return,
            }
        }
    }

    /// Closes all files at once, and also those that are added later.
    pub(crate) fn close(&self) {
        *self.0.lock() = Backlog { is_closed: true, ..Backlog::default() };
    }
}

impl Backlog {
    fn step(&mut self) -> Progress {
        let is_paced = self.overdue_bytes == 0 && !self.files.is_empty();
        if is_paced && let Some(pause) = self.pacer.pause() {
            return Progress::Paused(pause);
        }
        if self.pacer.is_busy() {
            self.doublings = 0;
        }
        // The steps also grow with the overdue bytes, so that they keep up whatever their fixed cost is.
        let bytes = (STEP_BYTES.get() << self.doublings).max(self.overdue_bytes / 16);
        if self.shorten_one(bytes) {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            self.working_since.get_or_insert_with(Instant::now);
            return Progress::Stepped;
        }
        self.working_since = None;
        self.overdue_bytes = 0;
        self.doublings = 0;
        Progress::Blocked
    }

    /// Frees about `bytes` of the oldest file that is not in use, and returns whether there was one.
    fn shorten_one(&mut self, bytes: u64) -> bool {
        for (index, waiting) in self.files.iter_mut().enumerate() {
            // A multiple of the step is the most likely length to split no page of the cache.
            let wanted = waiting.len.saturating_sub(bytes).next_multiple_of(STEP_BYTES.get());
            let len = match self.pacer.step(|| waiting.file.shorten(wanted)) {
                Ok(Some(len)) => len.min(wanted),
                Ok(None) => continue,
                Err(error) => {
                    tracing::debug!(%error, "freeing a deleted file at once");
                    0
                }
            };
            self.overdue_bytes = self.overdue_bytes.saturating_sub(waiting.len - len);
            waiting.len = len;
            if len == 0 {
                self.files.remove(index);
            }
            return true;
        }
        false
    }

    /// When to look at the files that are in use again. The interval doubles, because it is the age of the newest.
    fn next_look(&mut self) -> Option<Instant> {
        if !self.pacer.is_busy() {
            self.files.retain(|waiting| waiting.added.elapsed() < IN_USE_MAX);
        }
        let [shortest, longest] = LOOK_INTERVALS;
        Some(Instant::now() + self.files.back()?.added.elapsed().clamp(shortest, longest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::io::crash::CrashStorage;

    const MIB: u64 = 1 << 20;

    /// Adds a file of this length, and returns a handle that keeps it in use.
    fn add(freeing: &Freeing, len: u64) -> Box<dyn StorageFile> {
        let disk = CrashStorage::new(0);
        let path = Path::new("/file");
        disk.create_file(path).unwrap().set_len(len).unwrap();
        let user = disk.open(path).unwrap();
        freeing.remove(&disk, path, len).unwrap();
        user
    }

    fn lengths(freeing: &Freeing) -> Vec<u64> {
        freeing.0.lock().files.iter().map(|waiting| waiting.len / MIB).collect()
    }

    #[test]
    fn a_file_in_use_waits_without_holding_up_the_next_and_an_empty_backlog_has_no_deadline() {
        let freeing = Freeing::default();
        let user = add(&freeing, 3 * MIB);
        drop(add(&freeing, 2 * MIB));
        freeing.finish();
        assert_eq!((lengths(&freeing), user.size().unwrap()), (vec![3], 3 * MIB));
        assert!(freeing.work().is_some());

        drop(user);
        freeing.finish();
        assert_eq!(freeing.work(), None);
    }

    #[test]
    fn once_freeing_is_behind_it_frees_as_much_as_is_added_without_pauses() {
        let freeing = Freeing::default();
        drop(add(&freeing, 8 * MIB));
        freeing.0.lock().working_since = Instant::now().checked_sub(BEHIND_AFTER.get());
        drop(add(&freeing, 5 * MIB));

        let mut backlog = freeing.0.lock();
        while backlog.overdue_bytes > 0 {
            assert!(matches!(backlog.step(), Progress::Stepped));
        }
        drop(backlog);
        assert!(matches!(lengths(&freeing)[..], [0..=3, 5] | [5]));
    }

    #[test]
    fn the_waiting_files_are_bounded_and_none_waits_after_a_close() {
        let freeing = Freeing::default();
        let _users = Vec::from_iter((0..=FILES_MAX.get()).map(|_| add(&freeing, MIB + 1)));
        assert!((1..=FILES_MAX.get()).contains(&lengths(&freeing).len()));

        freeing.close();
        drop(add(&freeing, 2 * MIB));
        assert!(lengths(&freeing).is_empty());
    }
}
