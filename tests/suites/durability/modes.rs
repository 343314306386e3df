//! What each durability mode promises, who is told of it and when, and what a storage that loses things leaves.

use std::future::Future;
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use redrive::Error;
use redrive::io::{CrashFault, CrashStorage, Fault, MemoryStorage, Operation, Sabotage, Storage};
use redrive::log::{AppendError, Appended, Log, LogConfig, LogRecovery, LogState, ReadUpTo};
use redrive::log_dir::{LogRoot, OpenOptions};
use redrive::sync::{Durability, GroupCommit, NotDurable, Syncer, WhyNotDurable};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{
    NOW, bounds, lead, lead_at, memory, produced, producers, range, request, state,
};

const MODES: [Durability; 3] = [Durability::EachAppend, Durability::Group(BY_COUNT), Durability::OnFlush];
const BY_COUNT: GroupCommit =
    GroupCommit { appends: 3, bytes: u64::MAX, interval: Duration::from_secs(3600) };

fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 600,
        segment_index_bytes: 4096,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

fn append(log: &Log) -> Appended {
    let result = log.append_as_leader(&mut range(0, 0).encode(), &request(0, NOW));
    result.expect("an append").expect("a batch")
}

fn done(appended: &Appended) -> Option<bool> {
    appended.ticket.status().map(|status| status.is_ok())
}

/// The number of syncs of a file.
fn syncs(storage: &MemoryStorage, suffix: &str) -> usize {
    let is_sync = |operation: &Operation| match operation {
        Operation::SyncData(path) => path.to_string_lossy().ends_with(suffix),
        _ => false,
    };
    storage.operations().iter().filter(|operation| is_sync(operation)).count()
}

// ---- modes ----

#[test]
fn in_the_page_cache_mode_an_append_is_done_at_once_and_nothing_is_synced() {
    let (place, storage) = memory();
    let log = place.open(&config());
    for end in 1..9 {
        let appended = append(&log);
        assert_eq!((done(&appended), appended.ticket.offset()), (Some(true), Offset(end)));
        appended.ticket.wait().expect("done");
    }
    assert_eq!((syncs(&storage, ".log"), log.durable_offset()), (0, Offset(0)));
    assert_eq!(bounds(&log).len(), 8);
    log.flush(Offset(5)).expect("flushed");
    assert_eq!((log.recovery_point(), log.durable_offset()), (Offset(5), Offset(5)));
}

#[test]
fn each_append_is_synced_before_it_returns() {
    let (place, storage) = memory();
    let log = place.open(&config());
    append(&log);
    log.set_durability(Durability::EachAppend, None).expect("set");
    assert_eq!((syncs(&storage, ".log"), log.durable_offset()), (1, Offset(1)), "what was there, too");
    for end in 2..5 {
        let appended = append(&log);
        assert_eq!((done(&appended), log.durable_offset()), (Some(true), Offset(end)));
    }
    // Indexes are left to a start after a crash.
    assert_eq!((syncs(&storage, ".log"), syncs(&storage, "index")), (4, 0));
    assert_eq!(log.recovery_point(), Offset(0));
}

#[test]
fn a_group_is_synced_once_it_is_large_enough() {
    let (place, storage) = memory();
    let log = place.open(&config());
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(BY_COUNT), Some(syncer)).expect("set");
    let before = syncs(&storage, ".log");
    let first = [append(&log), append(&log)];
    assert_eq!(first.each_ref().map(done), [None, None], "two are not enough, and the time has not come");
    let third = append(&log);
    third.ticket.wait().expect("durable");
    assert_eq!(first.each_ref().map(done), [Some(true); 2]);
    assert_eq!((syncs(&storage, ".log") - before, log.durable_offset()), (1, Offset(3)));

    let bytes = range(0, 0).encode().len() as u64;
    let by_bytes = GroupCommit { appends: 100, bytes: 2 * bytes, ..BY_COUNT };
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(by_bytes), Some(syncer)).expect("set");
    let first = append(&log);
    assert_eq!(done(&first), None);
    append(&log).ticket.wait().expect("durable");
    assert_eq!(done(&first), Some(true));

    let by_time = GroupCommit { appends: 100, interval: Duration::from_millis(1), ..BY_COUNT };
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(by_time), Some(syncer)).expect("set");
    append(&log).ticket.wait().expect("durable, after a while");
}

#[test]
fn a_group_without_a_syncer_is_refused() {
    let (place, _) = memory();
    let log = place.open(&config());
    let refused = log.set_durability(Durability::Group(GroupCommit::default()), None);
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(log.durability(), Durability::PageCache);
}

#[test]
fn the_owner_flushes() {
    let (place, storage) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let appended: Vec<Appended> = (0..3).map(|_| append(&log)).collect();
    assert_eq!(syncs(&storage, ".log"), 0);
    assert_eq!(appended.iter().map(done).collect::<Vec<_>>(), [None; 3]);
    assert!(appended[0].ticket.wait_timeout(Duration::from_millis(1)).is_none());
    log.flush(Offset(2)).expect("flushed");
    assert_eq!(appended.iter().map(done).collect::<Vec<_>>(), [Some(true), Some(true), None]);
    assert_eq!((log.recovery_point(), log.durable_offset()), (Offset(2), Offset(2)));
    log.sync().expect("synced");
    assert_eq!((done(&appended[2]), log.recovery_point()), (Some(true), Offset(2)));
    appended[2].ticket.wait_timeout(Duration::from_secs(3600)).expect("done").expect("durable");
}

#[test]
fn readers_and_the_high_watermark_see_what_is_synced() {
    for mode in MODES {
        let (place, _) = memory();
        let log = place.open(&config());
        let syncer = Syncer::without_threads();
        log.set_durability(mode, Some(Arc::clone(&syncer))).expect("set");
        (0..2).for_each(|_| drop(append(&log)));
        let seen = if mode == Durability::EachAppend { 2 } else { 0 };
        assert_eq!(bounds(&log).len(), seen, "{mode:?}");
        assert_eq!(log.log_end_offset(), Offset(2));
        assert_eq!(log.update_high_watermark(Offset(2)).expect("an offset"), Offset(seen as i64));
        log.increment_high_watermark(Offset(2)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(seen as i64));
        let held = log.snapshot();
        log.sync().expect("synced");
        assert_eq!(bounds(&log).len(), 2);
        log.increment_high_watermark(Offset(2)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(2));
        let read = held.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        assert_eq!(read.bytes.is_empty(), seen == 0, "what was held stays what it was");
    }
}

#[test]
fn a_duplicate_is_as_durable_as_what_it_repeats() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let send = || {
        let result = log.append_as_leader(&mut produced(0, 1, 7, 0, 0).encode(), &request(0, NOW));
        result.expect("an append").expect("a batch")
    };
    let (first, again) = (send(), send());
    assert!(again.is_duplicate && !first.is_duplicate);
    assert_eq!((done(&again), again.ticket.offset()), (None, first.ticket.offset()));
    log.sync().expect("synced");
    assert_eq!(done(&again), Some(true));
}

// ---- tickets ----

struct Count(AtomicUsize);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_ticket_is_a_future() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let (first, second) = (append(&log).ticket, append(&log).ticket);
    let count = Arc::new(Count(AtomicUsize::new(0)));
    let waker = Waker::from(Arc::clone(&count));
    let context = &mut Context::from_waker(&waker);
    let mut first = pin!(first);
    for _ in 0..100 {
        assert!(first.as_mut().poll(context).is_pending());
    }
    {
        // One that is dropped is not woken.
        let mut second = pin!(second);
        assert!(second.as_mut().poll(context).is_pending());
    }
    log.sync().expect("synced");
    assert_eq!(count.0.load(Ordering::SeqCst), 1, "once, however often it was polled");
    assert!(matches!(first.as_mut().poll(context), Poll::Ready(Ok(()))));
}

#[test]
fn callbacks_run_once_in_order_and_even_if_one_panics() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let (tell, told) = mpsc::channel();
    for number in 0..4 {
        let tell = tell.clone();
        append(&log).ticket.on_done(move |result| {
            tell.send((number, result.is_ok())).expect("somebody listens");
            assert_ne!(number, 1, "this one panics");
        });
    }
    log.flush(Offset(3)).expect("flushed");
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [(0, true), (1, true), (2, true)]);
    log.flush(Offset(4)).expect("flushed");
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [(3, true)]);
    let at_once = append(&log).ticket;
    log.sync().expect("synced");
    let tell_at_once = tell.clone();
    at_once.on_done(move |result| tell_at_once.send((9, result.is_ok())).expect("somebody listens"));
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [(9, true)]);
}

#[test]
fn many_threads_share_syncs() {
    let (place, storage) = memory();
    let log = place.open(&LogConfig { segment_bytes: 1 << 20, ..config() });
    let syncer = Syncer::start(NonZero::new(2).expect("two")).expect("threads");
    log.set_durability(Durability::Group(GroupCommit::default()), Some(syncer)).expect("set");
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..5 {
                    let tickets: Vec<_> = (0..50).map(|_| append(&log).ticket).collect();
                    for ticket in tickets {
                        ticket.wait().expect("durable");
                        assert!(log.durable_offset() >= ticket.offset());
                    }
                }
            });
        }
    });
    assert_eq!((log.durable_offset(), bounds(&log).len()), (Offset(1000), 1000));
    assert!(syncs(&storage, ".log") < 1000, "{} syncs", syncs(&storage, ".log"));
}

#[test]
fn a_truncation_ends_the_tickets_above_it() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let appended: Vec<Appended> = (0..4).map(|_| append(&log)).collect();
    log.truncate_to(Offset(2), NOW).expect("truncated");
    assert_eq!(
        appended.iter().map(done).collect::<Vec<_>>(),
        [Some(true), Some(true), Some(false), Some(false)]
    );
    let Some(Err(NotDurable { offset: Offset(4), reason, .. })) = appended[3].ticket.status() else {
        panic!("{:?}", appended[3].ticket.status());
    };
    assert!(matches!(reason, WhyNotDurable::Truncated(Offset(2))), "{reason}");
    assert_eq!(log.durable_offset(), Offset(2));
    // Others have these offsets now.
    let again = append(&log);
    assert_eq!(done(&again), None);
    assert_eq!(done(&appended[2]), Some(false));
    log.sync().expect("synced");
    assert_eq!((done(&again), done(&appended[2])), (Some(true), Some(false)));
    let last = append(&log);
    log.truncate_fully_and_start_at(Offset(50), None, NOW).expect("truncated");
    assert_eq!((done(&last), log.durable_offset()), (Some(false), Offset(50)));
}

#[test]
fn tickets_of_a_log_that_goes_away_end() {
    let (place, storage) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let last = append(&log);
    drop(log);
    let Some(Err(NotDurable { reason: WhyNotDurable::Closed, .. })) = last.ticket.status() else {
        panic!("{:?}", last.ticket.status());
    };
    let (log, _) = place.open_unclean(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let last = append(&log);
    log.close().expect("closed");
    assert_eq!((done(&last), log.durable_offset()), (Some(true), Offset(2)));
    // What waits for a syncer is still done.
    let log = place.open(&config());
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(GroupCommit::default()), Some(syncer)).expect("set");
    let before = syncs(&storage, ".log");
    let last = append(&log);
    drop(log);
    last.ticket.wait().expect("durable");
    assert!(syncs(&storage, ".log") > before);
}

#[test]
fn rolled_segments_are_flushed_in_the_background() {
    for durability in [Durability::PageCache, Durability::Group(GroupCommit::default())] {
        let (place, _) = memory();
        let log = place.open(&config());
        let syncer = Syncer::without_threads();
        log.set_durability(durability, Some(Arc::clone(&syncer))).expect("set");
        (0..8).for_each(|_| drop(append(&log)));
        assert_eq!(log.recovery_point(), Offset(0));
        syncer.sync_waiting();
        let bases = log.segment_base_offsets();
        assert!(bases.len() > 1);
        assert_eq!(Some(&log.recovery_point()), bases.last(), "{durability:?}");
    }
}

// ---- failures ----

#[test]
fn a_sync_that_fails_ends_all_tickets_and_the_next_start_writes_everything_again() {
    for mode in MODES {
        let (place, storage) = memory();
        let log = place.open(&config());
        let syncer = Syncer::without_threads();
        log.set_durability(mode, Some(Arc::clone(&syncer))).expect("set");
        append(&log);
        log.sync().expect("synced");
        storage.refuse_from(storage.operations().len() + 1, ErrorKind::Other);
        let result = log.append_as_leader(&mut range(0, 0).encode(), &request(0, NOW));
        match (mode, result) {
            (Durability::EachAppend, result) => {
                assert!(matches!(result, Err(AppendError::Log(Error::Io { .. }))), "{result:?}");
            }
            (_, result) => {
                let appended = result.expect("written").expect("a batch");
                assert_eq!(done(&appended), None);
                let failed = log.sync();
                assert!(matches!(failed, Err(Error::Io { .. })), "{failed:?}");
                let Some(Err(NotDurable { reason: WhyNotDurable::SyncFailed(reason), .. })) =
                    appended.ticket.status()
                else {
                    panic!("{:?}", appended.ticket.status());
                };
                assert!(reason.contains(".log"), "{reason}");
                // Not even the note could be written.
                assert!(reason.contains("restart the machine"), "{reason}");
            }
        }
        assert!(log.is_poisoned());
        assert_eq!(bounds(&log), [(0, 0)], "what was not synced is not seen");
        let refused = lead_at(&log, &range(0, 0), 0, NOW).expect_err("poisoned");
        let AppendError::Log(Error::Poisoned { reason, .. }) = refused else { panic!("{refused}") };
        assert!(reason.contains("cannot sync"), "{reason}");
        assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
    }
}

/// The durable content after a power loss.
fn after_power_losses(storage: &CrashStorage, look: impl Fn(Log, LogRecovery)) {
    for seed in 0..64 {
        storage.power_loss(seed);
        let (log, recovery) = open(storage, &state(false));
        look(log, recovery);
        storage.kill();
    }
}

fn crashing() -> CrashStorage {
    crashing_by(1)
}

fn crashing_by(seed: u64) -> CrashStorage {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new("/log")).expect("a folder");
    storage.sync_directory(Path::new("/")).expect("synced");
    storage.kill();
    storage
}

fn try_open(storage: &CrashStorage, state: &LogState) -> Result<(Log, LogRecovery), Error> {
    let partition = TopicPartition::new("t", 0);
    Log::open(Arc::new(storage.clone()), Path::new("/log/t-0"), partition, config(), state)
}

fn open(storage: &CrashStorage, state: &LogState) -> (Log, LogRecovery) {
    try_open(storage, state).expect("a log that opens")
}

#[test]
fn what_a_failed_sync_left_in_the_page_cache_is_written_again() {
    let storage = crashing();
    let log = open(&storage, &state(true)).0;
    log.set_durability(Durability::OnFlush, None).expect("set");
    append(&log);
    log.sync().expect("synced");
    append(&log);
    storage.set_fault(storage.operations(), CrashFault::Io);
    log.sync().expect_err("a sync that fails");
    drop(log);
    assert!(storage.content("/log/t-0/redrive-sync-failed").is_some());
    // In the same boot: the cache shows both records, the device has one.
    let (log, recovery) = open(&storage, &state(true));
    assert!(recovery.sync_had_failed, "although it was said to be closed");
    assert_eq!((log.durable_offset(), log.log_end_offset()), (Offset(2), Offset(2)));
    assert!(storage.content("/log/t-0/redrive-sync-failed").is_none());
    drop(log);
    after_power_losses(&storage, |log, _| assert_eq!(bounds(&log), [(0, 0), (1, 1)]));

    // The same without the note: the double is not too kind.
    let lost = AtomicUsize::new(0);
    for seed in 0..8 {
        let storage = crashing_by(seed);
        storage.sabotage(Sabotage::Forget("redrive-sync-failed"));
        let log = open(&storage, &state(true)).0;
        log.set_durability(Durability::OnFlush, None).expect("set");
        append(&log);
        storage.set_fault(storage.operations(), CrashFault::Io);
        log.sync().expect_err("a sync that fails");
        drop(log);
        storage.kill();
        let (log, recovery) = open(&storage, &state(false));
        log.set_durability(Durability::OnFlush, None).expect("set");
        assert_eq!((recovery.sync_had_failed, log.durable_offset()), (false, Offset(1)));
        drop(log);
        after_power_losses(&storage, |log, _| {
            lost.fetch_add(usize::from(log.log_end_offset() == Offset(0)), Ordering::Relaxed);
        });
    }
    assert!(lost.load(Ordering::Relaxed) > 0);
}

#[test]
fn a_full_device_leaves_the_log_readable_and_the_append_absent() {
    for mode in [Durability::PageCache, Durability::EachAppend, Durability::OnFlush] {
        for seed in 0..32 {
            let storage = CrashStorage::new(seed);
            storage.create_dir(Path::new("/log")).expect("a folder");
            let log = open(&storage, &state(true)).0;
            log.set_durability(mode, None).expect("set");
            append(&log);
            log.sync().expect("synced");
            storage.set_fault(storage.operations(), CrashFault::DiskFull);
            // Some of several batches fit.
            let bytes: Vec<u8> = (1..4).flat_map(|offset| range(offset, offset).encode()).collect();
            let full = log.append_as_follower(&bytes, 1, NOW).expect_err("no room");
            let AppendError::Log(Error::Io { source, .. }) = &full else { panic!("{full}") };
            assert_eq!(source.kind(), ErrorKind::StorageFull);
            assert_eq!(bounds(&log), [(0, 0)]);
            assert!(log.is_poisoned());
            // What was appended before can still become durable.
            log.sync().expect("synced");
            drop(log);
            storage.clear_fault();
            let (log, recovery) = open(&storage, &state(false));
            assert_eq!((bounds(&log), recovery.lost_records()), (vec![(0, 0)], false));
        }
    }
}

/// What a caller can tell apart.
#[test]
fn errors_say_what_the_system_said() {
    for kind in [ErrorKind::ReadOnlyFilesystem, ErrorKind::StorageFull, ErrorKind::NotFound] {
        let (place, storage) = memory();
        let log = place.open(&config());
        lead(&log, &range(0, 0));
        storage.refuse_from(storage.operations().len(), kind);
        let failed = lead_at(&log, &range(0, 0), 0, NOW).expect_err("refused");
        let AppendError::Log(Error::Io { source, path, .. }) = &failed else { panic!("{failed}") };
        assert_eq!((source.kind(), path.extension().is_some()), (kind, true));
        assert_eq!(bounds(&log), [(0, 0)]);
    }
    // A directory that vanishes under an open log.
    let place = redrive_tests::harness::log::on_disk();
    let log = place.open(&config());
    log.set_durability(Durability::EachAppend, None).expect("set");
    lead(&log, &range(0, 0));
    std::fs::remove_dir_all(&place.directory).expect("removed");
    let gone = (0..10).find_map(|_| lead_at(&log, &range(0, 0), 0, NOW).err()).expect("a roll fails");
    let AppendError::Log(Error::Io { source, .. }) = &gone else { panic!("{gone}") };
    assert_eq!(source.kind(), ErrorKind::NotFound);
    assert!(log.is_poisoned() && !bounds(&log).is_empty(), "what is mapped can be read");
}

/// In a process of its own, as the limit holds for all of one.
#[test]
fn out_of_descriptors() {
    let place = redrive_tests::harness::log::on_disk();
    let program = std::env::current_exe().expect("this program");
    let script = "ulimit -n 24 && exec \"$0\" --exact modes::child_without_descriptors --nocapture";
    let mut child = std::process::Command::new("sh");
    child.arg("-c").arg(script).arg(program).env("REDRIVE_CHILD_DIR", &place.directory);
    let output = child.output().expect("a child");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("refused with EMFILE"), "{text}");
    // Nothing that was acknowledged is lost.
    let acknowledged = text.lines().filter(|line| *line == "appended").count();
    let (log, _) = place.open_unclean(&config());
    assert!(acknowledged > 0 && bounds(&log).len() == acknowledged, "{acknowledged}");
}

#[test]
fn child_without_descriptors() {
    let Some(directory) = std::env::var_os("REDRIVE_CHILD_DIR") else { return };
    let storage = Arc::new(redrive::io::FileSystem);
    let partition = TopicPartition::new("t", 0);
    let (log, _) =
        Log::open(storage, Path::new(&directory), partition, config(), &state(true)).expect("a log");
    // Each segment keeps its files open.
    for _ in 0..200 {
        match lead_at(&log, &range(0, 0), 0, NOW) {
            Ok(_) => println!("appended"),
            Err(AppendError::Log(Error::Io { source, .. })) => {
                assert_eq!(source.raw_os_error(), Some(nix::libc::EMFILE), "{source}");
                assert!(!log.is_poisoned(), "nothing was written");
                println!("refused with EMFILE");
                return;
            }
            Err(other) => panic!("{other}"),
        }
    }
    panic!("there were descriptors enough");
}

// ---- cases, over the storage that crashes ----

#[test]
fn fc_79_over_a_crash() {
    for seed in 0..64 {
        let storage = CrashStorage::new(seed);
        storage.create_dir(Path::new("/log")).expect("a folder");
        storage.sync_directory(Path::new("/")).expect("synced");
        let log = open(&storage, &state(true)).0;
        for sequence in 0..5 {
            lead(&log, &produced(0, 1, 1, 0, sequence));
        }
        log.flush(Offset(5)).expect("flushed");
        let before = producers(&log);
        storage.set_fault(storage.operations(), CrashFault::ShortWrite);
        assert!(lead_at(&log, &produced(0, 1, 1, 0, 5), 0, NOW).is_err());
        assert_eq!(producers(&log), before);
        assert!(log.roll(NOW).is_err() && log.close().is_err(), "no snapshot is taken of it");
        drop(log);
        if seed % 2 == 0 {
            storage.power_loss(seed);
        } else {
            storage.kill();
        }
        let (log, _) = open(&storage, &state(false));
        assert_eq!(producers(&log), before, "{seed}");
        let info = lead(&log, &produced(0, 1, 1, 0, 5));
        assert_eq!((info.first_offset, info.is_duplicate), (Offset(5), false));
    }
}

#[test]
fn fc_89_names_reach_the_device() {
    // A segment by rolling, its first sync, a crash: it is there.
    let storage = crashing();
    let log = open(&storage, &state(true)).0;
    log.set_durability(Durability::OnFlush, None).expect("set");
    append(&log);
    log.roll(NOW).expect("rolled");
    append(&log);
    log.sync().expect("synced");
    drop(log);
    after_power_losses(&storage, |log, _| {
        assert_eq!(bounds(&log), [(0, 0), (1, 1)]);
        assert_eq!(log.segment_base_offsets(), [Offset(0), Offset(1)]);
    });
    // Without the sync of the directory it need not be.
    let storage = crashing();
    let log = open(&storage, &state(true)).0;
    storage.sabotage(Sabotage::NoDirectorySync);
    log.set_durability(Durability::OnFlush, None).expect("set");
    append(&log);
    log.sync().expect("synced");
    drop(log);
    let lost = AtomicUsize::new(0);
    after_power_losses(&storage, |log, _| {
        lost.fetch_add(usize::from(log.log_end_offset() == Offset(0)), Ordering::Relaxed);
    });
    assert!(lost.load(Ordering::Relaxed) > 0);
}

fn open_root(storage: &CrashStorage) -> Result<LogRoot, Error> {
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &|_| config(),
        may_reset: false,
        now_ms: NOW,
        progress: None,
    };
    Ok(LogRoot::open(Arc::new(storage.clone()), Path::new("/log"), &options)?.0)
}

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

/// (a), (d): after a crash at any point of startup, the next startup is unclean and assumes no unsynced data is
/// durable.
#[test]
fn fc_76_over_a_crash_at_every_change_of_a_start() {
    for (is_clean, is_power_loss) in [(true, true), (true, false), (false, true), (false, false)] {
        for at in 0.. {
            let storage = crashing();
            let root = open_root(&storage).expect("a root");
            let log = root.create(&partition(), None, config(), NOW).expect("a log");
            (0..7).for_each(|_| drop(append(&log)));
            log.sync().expect("synced");
            if is_clean {
                root.close(1).expect("closed");
            } else {
                drop(root);
            }
            drop(log);
            storage.kill();
            storage.set_fault(at, CrashFault::Stop);
            let opened = open_root(&storage);
            let is_through = opened.is_ok();
            drop(opened);
            if is_power_loss {
                storage.power_loss(at as u64);
            } else {
                storage.kill();
            }
            let root = open_root(&storage).expect("a root");
            let log = root.log(&partition()).expect("a log");
            assert_eq!(bounds(&log).len(), 7, "clean {is_clean}, change {at}");
            assert!(log.recovery_point() <= Offset(7));
            if is_through {
                break;
            }
        }
    }
}

/// (b): a start that fails before a directory was recovered leaves no sign of a clean shutdown. (c): a recovery point
/// above the end counts as the end.
#[test]
fn fc_76_over_a_start_that_fails() {
    let storage = crashing();
    let root = open_root(&storage).expect("a root");
    let log = root.create(&partition(), None, config(), NOW).expect("a log");
    (0..3).for_each(|_| drop(append(&log)));
    drop((log, root));
    storage.kill();
    storage.set_fault(8, CrashFault::IoFromHere);
    drop(open_root(&storage));
    storage.clear_fault();
    assert!(storage.content("/log/.kafka_cleanshutdown").is_none());
    storage.kill();
    let root = open_root(&storage).expect("a root");
    assert_eq!(bounds(&root.log(&partition()).expect("a log")).len(), 3);
    drop(root);
    storage.kill();
    let (log, _) = open(&storage, &LogState { recovery_point: Offset(100), ..state(false) });
    assert_eq!((log.recovery_point(), log.log_end_offset()), (Offset(3), Offset(3)));
}

/// A snapshot that a power loss left in any state is replaced by an older one or none, and the state is the same.
#[test]
fn fc_78_over_a_crash() {
    for seed in 0..64 {
        let storage = crashing();
        let log = open(&storage, &state(true)).0;
        for sequence in 0..5 {
            lead(&log, &produced(0, 1, 1, 0, sequence));
        }
        log.roll(NOW).expect("rolled");
        lead(&log, &produced(0, 1, 1, 0, 5));
        log.sync().expect("synced");
        let before = producers(&log);
        drop(log);
        storage.sabotage(Sabotage::Rot(".snapshot"));
        storage.power_loss(seed);
        let (log, recovery) = open(&storage, &state(false));
        assert_eq!(producers(&log), before, "{seed}: {:?}", recovery.producers);
        // A recovery point never moves past a snapshot that is not durable.
        log.flush(Offset(6)).expect("flushed");
        assert_eq!(log.recovery_point(), Offset(6));
    }
}

#[test]
fn a_fault_of_a_file_that_is_no_log() {
    let (place, storage) = memory();
    let log = place.open(&config());
    lead(&log, &range(0, 0));
    storage.inject(place.path("00000000000000000000.index"), Fault::Sync);
    log.flush(Offset(1)).expect_err("the index cannot be synced");
    assert!(log.is_poisoned());
    assert_eq!((log.recovery_point(), bounds(&log)), (Offset(0), vec![(0, 0)]));
}

/// What a callback does: raise the high watermark, for a record may be seen once it is durable.
#[test]
fn a_callback_may_use_the_log() {
    let (place, _) = memory();
    let log = Arc::new(place.open(&config()));
    log.set_durability(Durability::OnFlush, None).expect("set");
    let raise = |appended: Appended| {
        let own = Arc::clone(&log);
        let end = appended.ticket.offset();
        appended.ticket.on_done(move |_| drop(own.update_high_watermark(end)));
    };
    raise(append(&log));
    log.sync().expect("synced");
    assert_eq!(log.high_watermark(), Offset(1));
    raise(append(&log));
    raise(append(&log));
    log.truncate_to(Offset(2), NOW).expect("cut");
    assert_eq!(log.high_watermark(), Offset(2));
    raise(append(&log));
    log.set_durability(Durability::PageCache, None).expect("set");
    log.set_durability(Durability::OnFlush, None).expect("set");
    raise(append(&log));
    log.close().expect("closed");
    assert_eq!(log.high_watermark(), Offset(4));
}

#[test]
fn another_syncer_or_other_bounds_leave_nobody_waiting() {
    let (place, _) = memory();
    let log = place.open(&config());
    let idle = Syncer::without_threads();
    log.set_durability(Durability::Group(GroupCommit::default()), Some(idle)).expect("set");
    drop(append(&log));
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(BY_COUNT), Some(Arc::clone(&syncer))).expect("set");
    let first = append(&log).ticket;
    let soon = GroupCommit { interval: Duration::from_millis(1), ..BY_COUNT };
    log.set_durability(Durability::Group(soon), Some(syncer)).expect("set");
    append(&log).ticket.wait().expect("durable");
    first.wait().expect("durable");
}
