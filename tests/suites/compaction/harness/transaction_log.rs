//! Transaction logs for compaction after a load.

use std::path::PathBuf;
use std::sync::Arc;

use redrive::internals::recover_partition;
use redrive::log::{Log, LogConfig};
use redrive::replay::{Identity, IoChoice, Replay, ReplayedPartition};
use redrive::testing::MemoryStorage;
use redrive::types::TopicPartition;
use redrive_tests::harness::log::{NOW, state};
use redrive_tests::logs::RandomLog;

use crate::harness::UNCLEAN_SHUTDOWN;

/// Opens the log in its own storage, with an empty active segment.
pub(crate) fn open(log: &RandomLog, config: &LogConfig) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new();
    let directory = PathBuf::from("/logs/__transaction_state-0");
    for segment in &log.segments {
        storage.write(directory.join(segment.file_name()), segment.bytes.clone());
    }
    let partition = TopicPartition::new("__transaction_state", 0);
    let opened = recover_partition(
        Arc::new(storage.clone()),
        &directory,
        partition,
        config.clone(),
        &state(UNCLEAN_SHUTDOWN),
    );
    let log = opened.expect("a log").0;
    log.roll(NOW).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    (storage, log)
}

pub(crate) fn load(storage: &MemoryStorage, io: IoChoice, identity: Identity) -> Arc<ReplayedPartition> {
    let replay = Replay::open(Arc::new(storage.clone()), ["/logs"]).expect("a log directory");
    let loaded = replay.io(io).identity(identity).run().expect("a load");
    Arc::clone(&loaded.partitions[0])
}
