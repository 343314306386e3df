//! Tests of how the errors of the lower layers are classified.

use std::path::Path;
use std::sync::Arc;

use super::StoreError;
use crate::coordinator::{Leadership, ProducerIdFile, Shard};
use crate::format::batch::{BatchBuilder, NewRecord};
use crate::format::error::{Error, error_code};
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, encode_key};
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::{AppendError, LeaderRequest, Log, LogConfig, LogState};
use crate::replay::Replay;
use crate::sys::io::Storage;
use crate::sys::io::crash::{CrashFault, CrashStorage};
use crate::sys::io::memory::MemoryStorage;

fn open(storage: Arc<dyn Storage>, root: &str) -> Log {
    let partition = TopicPartition::new(TRANSACTION_STATE_TOPIC, 0);
    let directory = Path::new(root).join(partition.to_string());
    let config = LogConfig { segment_index_bytes: 1200, ..LogConfig::default() };
    Log::open(storage, &directory, partition, config, &LogState::default()).unwrap().0
}

fn append(log: &Log, value: Option<&[u8]>) -> Result<(), AppendError> {
    let mut key = Vec::new();
    let mut batch = BatchBuilder::new(Offset(0));
    encode_key(b"billing", &mut key).unwrap();
    batch.push(&NewRecord { key: Some(&key), value, ..NewRecord::default() }).unwrap();
    log.append_as_leader(&mut batch.build().unwrap(), &LeaderRequest::new(0, 0)).map(drop)
}

/// Loads a log with one record, and truncates it to `end` before a shard takes it over.
fn shard_error(value: Option<&[u8]>, end: i64) -> Error {
    let memory = MemoryStorage::new();
    memory.create_directory("/logs");
    let storage: Arc<dyn Storage> = Arc::new(memory);
    let log = Arc::new(open(Arc::clone(&storage), "/logs"));
    append(&log, value).unwrap();
    let loaded = Replay::open(Arc::clone(&storage), ["/logs"])
        .unwrap()
        .skip_refused()
        .run()
        .unwrap()
        .partitions
        .remove(0);
    log.truncate_to(Offset(end), 0).unwrap();
    let ids = Arc::new(ProducerIdFile::open(storage, Path::new("/ids"), ProducerId(0)).unwrap());
    Shard::new(log, loaded, Leadership::new(1), ids, 0).unwrap_err()
}

#[test]
fn a_poisoned_log_reports_a_full_disk_by_its_cause_and_not_by_its_message() {
    let root = format!("/{}", std::io::Error::from_raw_os_error(nix::libc::ENOSPC));
    for (fault, is_full) in [(CrashFault::DiskFull, true), (CrashFault::ShortWrite, false)] {
        let storage = CrashStorage::new(0);
        storage.create_dir(Path::new(&root)).unwrap();
        let log = open(Arc::new(storage.clone()), &root);
        append(&log, None).unwrap();
        storage.set_fault(storage.operations(), fault);
        for kind in ["io", "poisoned"] {
            match StoreError::from_log(&log, append(&log, None).unwrap_err()) {
                StoreError::DiskFull(error) if is_full => assert_eq!(error.kind(), kind),
                StoreError::Storage(error) if !is_full => assert_eq!(error.kind(), kind),
                error => panic!("{fault:?}: {error:?}"),
            }
        }
    }
}

#[test]
fn a_shard_of_a_refused_or_truncated_log_is_no_configuration_error() {
    let refused = shard_error(Some(b"\0\0 not a value"), 1);
    assert_eq!(refused.kind(), "not-loaded");
    assert!(refused.to_string().contains("value of the record at offset 0"), "{refused}");
    assert!(matches!(StoreError::from(refused), StoreError::Storage(_)));
    assert_eq!(shard_error(None, 0).kind(), "changed");
}

#[test]
fn a_closed_store_is_not_the_coordinator_for_coordinator_requests_and_not_the_leader_for_others() {
    for api_key in [22, 24, 25, 26, 65] {
        assert_eq!(StoreError::Closed.error_code_for(api_key, 0), error_code("NOT_COORDINATOR"));
    }
    assert_eq!([0, 1, 27].map(|api_key| StoreError::Closed.error_code_for(api_key, 0)), [6; 3]);
    assert_eq!(["NOT_COORDINATOR", "NO_SUCH_ERROR"].map(error_code), [16, -1]);
}
