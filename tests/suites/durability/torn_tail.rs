//! Recovery after an append that was only partly written. The `replay` suite tests how a load treats a torn tail.

use std::io::ErrorKind;
use std::path::Path;

use redrive::Error;
use redrive::durability::Durability;
use redrive::io::Storage;
use redrive::log::AppendError;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, bounds, lead, lead_at, produced, producers, range, state};

use crate::support::{append, open};

#[test]
fn a_short_write_changes_no_producer_state_and_the_retry_is_not_a_duplicate() {
    for seed in 0..64 {
        let storage = CrashStorage::new(seed);
        storage.create_dir(Path::new("/log")).expect("a directory");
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
        assert!(log.roll(NOW).is_err() && log.close().is_err(), "a failed log takes no snapshot");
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
fn a_full_disk_leaves_the_log_readable_and_the_append_absent() {
    for mode in [Durability::PageCache, Durability::EachAppend, Durability::OnFlush] {
        for seed in 0..32 {
            let storage = CrashStorage::new(seed);
            storage.create_dir(Path::new("/log")).expect("a directory");
            let log = open(&storage, &state(true)).0;
            log.set_durability(mode, None).expect("set");
            append(&log);
            log.sync().expect("synced");
            storage.set_fault(storage.operations(), CrashFault::DiskFull);
            // Some of several batches fit.
            let bytes: Vec<u8> = (1..4).flat_map(|offset| range(offset, offset).encode()).collect();
            let full = log.append_as_follower(&bytes, 1, NOW).expect_err("the disk is full");
            let AppendError::Log(Error::Io { source, .. }) = &full else { panic!("{full}") };
            assert_eq!(source.kind(), ErrorKind::StorageFull);
            assert_eq!(bounds(&log), [(0, 0)]);
            assert!(log.is_poisoned());
            // Earlier appends can still become durable.
            log.sync().expect("synced");
            drop(log);
            storage.clear_fault();
            let (log, recovery) = open(&storage, &state(false));
            assert_eq!((bounds(&log), recovery.lost_records()), (vec![(0, 0)], false));
        }
    }
}
