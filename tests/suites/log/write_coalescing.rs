//! Appends that share a write.

use std::sync::Arc;

use redrive::durability::{Durability, GroupCommit, Ticket};
use redrive::log::{Log, LogConfig};
use redrive::testing::{CrashFault, CrashStorage, Operation};
use redrive_tests::harness::log::{
    Fixture, NOW, bounds, every_batch, log_name, memory, on_disk, range, request, segments_of, singles,
};

fn open(dir: &Fixture, config: &LogConfig, durability: Durability) -> Log {
    let log = dir.open(config);
    log.set_durability(durability).expect("a mode");
    log.set_write_coalescing(true);
    log
}

fn append(log: &Log, records: i64) -> Ticket {
    let appended = log.append_as_leader(&mut range(0, records - 1).encode(), &request(0, NOW));
    appended.expect("an append").expect("a batch").ticket
}

#[test]
fn only_modes_with_pending_tickets_share_a_write_and_all_write_the_same_files() {
    // Each mode comes with its number of writes for 41 appends. With a buffer, those are the 20 small batches, the
    // large one, and the other 20.
    let modes = [(Durability::PageCache, 41), (Durability::EachAppend, 41), (Durability::OnFlush, 3)];
    let files = modes.map(|(durability, expected)| {
        let (dir, storage) = memory();
        let log = open(&dir, &every_batch(), durability);
        // The large batch bypasses the buffer.
        for number in 0..41 {
            drop(append(&log, if number == 20 { 1500 } else { 1 }));
        }
        log.close().expect("a clean shutdown");

        let mut writes = storage.operations();
        writes.retain(|write| matches!(write, Operation::Write { path, .. } if path.ends_with(log_name(0))));
        assert_eq!(writes.len(), expected, "{durability:?}");
        dir.files()
    });
    assert!(files[0] == files[1]);
    assert!(files[0] == files[2]);
}

#[test]
fn a_full_disk_fails_the_pending_tickets_even_if_a_reader_triggered_the_write() {
    let storage = CrashStorage::new(1);
    let dir = Fixture::on(Arc::new(storage.clone()), "/t-0");
    let log = open(&dir, &every_batch(), Durability::OnFlush);
    let kept = append(&log, 1);
    log.sync().expect("a sync");

    // The read has to write the buffered batches first, and that write fails.
    let mut lost = vec![append(&log, 1), append(&log, 1)];
    storage.set_fault(0, CrashFault::DiskFull);
    assert_eq!(bounds(&log), singles(0..1));
    storage.clear_fault();

    lost.push(append(&log, 1));
    assert!(log.sync().expect_err("a gap").to_string().contains("No space left"));
    assert!(log.is_poisoned());
    assert!(kept.wait().is_ok());
    assert!(lost.iter().all(|ticket| matches!(ticket.status(), Some(Err(_)))));

    drop(log);
    assert_eq!(bounds(&dir.open_unclean(&every_batch()).0), singles(0..1));
}

#[test]
fn completed_appends_are_readable_while_other_threads_append() {
    let dir = on_disk();
    let (logs, log) = dir.open_in_logs(&segments_of(300), Durability::Group(GroupCommit::default()));
    log.set_write_coalescing(true);

    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..10 {
                    let [.., last] = [1; 20].map(|records| append(&log, records));
                    last.wait().expect("durable");
                    assert!(bounds(&log).starts_with(&singles(0..last.offset().0)));
                }
            });
        }
    });

    assert!(log.view().segments().iter().all(|segment| !segment.is_index_wrong()));
    drop((log, logs));
    assert_eq!(bounds(&dir.open_unclean(&every_batch()).0), singles(0..800));
}
