//! The parser against frames that no store would write, and the times of flushes and checkpoints.
//! `tests/suites/store/journal.rs` tests whole directories.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::format::{FileHeader, FrameBuilder, FrameEntry, LogEnd, LogEntry, Origin, Salt};
use super::{Contents, Journal, JournalFiles, JournaledLog, SegmentSink, SyncedLog};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::sys::io::Storage;
use crate::sys::io::memory::MemoryStorage;
use crate::sys::lock_order::{LogWriter, OrderedMutex};

fn log() -> FrameEntry<'static> {
    let end = LogEnd { segment: Offset(0), position: 10, offset: Offset(1) };
    let partition = TopicPartition::new("orders", 0);
    FrameEntry::Log(
        7,
        LogEntry {
            partition,
            topic_id: [1; 16],
            first: Offset(0),
            sealed_bytes: 0,
            end,
            is_open_ended: false,
        },
    )
}

/// Returns the file, and the position of its last frame.
fn file(number: u64, frames: &[&[FrameEntry<'_>]]) -> (Vec<u8>, usize) {
    let salt = Salt { value: number | 1 << 63, is_checksummed: true };
    let mut bytes = FileHeader { origin: Origin::Rotation, number, salt }.encode();
    let mut last = 0;
    for entries in frames {
        let mut frame = FrameBuilder::default();
        entries.iter().for_each(|entry| frame.push(entry));
        last = bytes.len();
        bytes.extend(frame.seal(salt, 1024, ProducerId(5)));
    }
    bytes.resize(1024, 0);
    (bytes, last)
}

fn tail(older: Option<&[u8]>, newest: &[u8]) -> Result<Vec<u8>, String> {
    let contents = Contents::parse(older, newest)?;
    contents.damage.map_or_else(|| Ok(contents.logs[&7].tail.clone()), Err)
}

#[test]
fn a_flipped_bit_is_refused_or_harmless_except_in_the_last_frame() {
    let (bytes, last) = file(
        1,
        &[&[log()], &[FrameEntry::Write(7, Offset(2), b"ab")], &[FrameEntry::Write(7, Offset(3), b"c")]],
    );
    let step = if cfg!(miri) { 101 } else { 1 };
    for bit in (0..bytes.len() * 8).step_by(step) {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        if let Ok(tail) = tail(None, &damaged) {
            assert!(tail == b"abc" || tail == b"ab" && bit / 8 >= last, "bit {bit}: {tail:?}");
        }
    }
    assert!((0..bytes.len()).step_by(step).all(|len| tail(None, &bytes[..len]).is_err()));
}

#[test]
fn an_abandoned_frame_counts_up_to_its_failed_entry() {
    let writes = [
        FrameEntry::Write(7, Offset(2), b"a"),
        FrameEntry::Deleted(8),
        FrameEntry::Write(7, Offset(3), b"b"),
    ];
    assert_eq!(tail(None, &file(1, &[&[log()], &writes, &[FrameEntry::Abandoned(2)]]).0), Ok(b"a".to_vec()));
    assert_eq!(tail(None, &file(1, &[&[log()], &writes]).0), Ok(b"ab".to_vec()));
}

#[test]
fn the_older_file_counts_only_if_it_leads_to_the_newer_one() {
    let FrameEntry::Log(_, mut later) = log() else { unreachable!() };
    later.end.position = 11;
    later.end.offset = Offset(2);
    let newest = file(2, &[&[FrameEntry::Log(7, later)], &[FrameEntry::Write(7, Offset(3), b"b")]]).0;
    let older = |number, bytes| {
        file(number, &[&[log()], &[FrameEntry::Write(7, Offset(2), bytes)], &[FrameEntry::Continued]]).0
    };
    assert_eq!(tail(Some(&older(1, b"a")), &newest), Ok(b"ab".to_vec()));
    assert_eq!(tail(Some(&older(0, b"a")), &newest), Ok(b"b".to_vec()));
    assert_eq!(tail(Some(&older(1, b"aa")), &newest), Ok(b"b".to_vec()));
    assert_eq!(tail(None, &older(1, b"a")), Err("the file that follows it is missing".to_owned()));
}

#[test]
fn a_write_that_is_torn_at_any_byte_does_not_revive_the_old_frame_under_it() {
    let (old, last) = file(1, &[&[log()], &[FrameEntry::Write(7, Offset(2), b"old")]]);
    let (new, _) = file(3, &[&[log()], &[FrameEntry::Write(7, Offset(2), b"new")]]);
    for written in last..last + 64 {
        let torn = [&new[..written], &old[written..]].concat();
        let tail = tail(None, &torn).expect("a torn last frame is tolerated");
        assert!(tail.is_empty() || tail == b"new", "{} bytes: {tail:?}", written - last);
    }
}

/// A log of one segment, which counts the work that the journal gives it.
#[derive(Debug, Default)]
struct CountingLog {
    written_bytes: AtomicUsize,
    syncs: AtomicUsize,
}

impl SegmentSink for CountingLog {
    fn write(&self, batches: &[u8]) -> Result<(), Error> {
        self.written_bytes.fetch_add(batches.len(), Ordering::Relaxed);
        Ok(())
    }
}

impl SyncedLog for CountingLog {
    fn start_writeback(&self) {}

    fn sync_segments(&self) -> Result<(), Error> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Queues an append under a writer lock, as a log does.
fn push(journaled: &JournaledLog, log: &Arc<CountingLog>, batches: &[u8], end: Offset) {
    let writer = OrderedMutex::<LogWriter, _>::new(());
    let _writing = writer.lock();
    journaled.push(Arc::<CountingLog>::clone(log), batches, end);
}

/// Starts a journal with files of 4 MiB, and queues 100 bytes for its only log.
fn with_queued_append(counts: &Arc<CountingLog>) -> Result<JournaledLog, Error> {
    let memory = MemoryStorage::new();
    memory.create_directory("/store");
    let storage: Arc<dyn Storage> = Arc::new(memory);
    let files = JournalFiles::list(&storage, Path::new("/store"))?;
    let journal = Arc::new(Journal::new(files, true, 4 << 20, ProducerId(0)));
    let FrameEntry::Log(_, entry) = log() else { unreachable!() };
    let journaled = journal.attach(entry, Arc::<CountingLog>::downgrade(counts));
    let was_clean = false;
    journal.start(was_clean)?;
    push(&journaled, counts, &[7; 100], Offset(2));
    Ok(journaled)
}

#[test]
#[cfg_attr(miri, ignore = "megabytes")]
fn an_append_flushes_the_queue_only_if_that_exceeds_a_mebibyte() -> Result<(), Error> {
    let counts = Arc::new(CountingLog::default());
    let journaled = with_queued_append(&counts)?;
    journaled.journal.admit()?;
    assert_eq!(counts.written_bytes.load(Ordering::Relaxed), 0);

    let large = vec![7; 1 << 20];
    push(&journaled, &counts, &large, Offset(3));
    journaled.journal.admit()?;
    assert_eq!(counts.written_bytes.load(Ordering::Relaxed), 1_048_676);
    Ok(())
}

#[test]
fn a_checkpoint_of_a_file_that_is_not_full_syncs_the_logs_only_if_it_is_forced() -> Result<(), Error> {
    let counts = Arc::new(CountingLog::default());
    let journal = with_queued_append(&counts)?.journal;
    journal.flush()?;
    journal.checkpoint(false)?;
    assert_eq!(counts.syncs.load(Ordering::Relaxed), 0);
    journal.checkpoint(true)?;
    assert_eq!(counts.syncs.load(Ordering::Relaxed), 1);
    Ok(())
}
