//! Transaction logs for compaction after a load.

use std::path::Path;
use std::sync::Arc;

use redrive::internals::recover_partition;
use redrive::io::Storage;
use redrive::log::{Log, LogConfig};
use redrive::replay::{Identity, IoChoice, Replay, ReplayedPartition};
use redrive::testing::MemoryStorage;
use redrive::types::TopicPartition;
use redrive_tests::harness::log::state;
use redrive_tests::logs::RandomLog;

use crate::harness::UNCLEAN_SHUTDOWN;
use crate::harness::notation::seal;

const DIRECTORY: &str = "/logs/__transaction_state-0";

/// Recovers partition 0 of the transaction log in `/logs`.
pub(crate) fn recover(storage: Arc<dyn Storage>, config: &LogConfig) -> Log {
    let partition = TopicPartition::new("__transaction_state", 0);
    let opened =
        recover_partition(storage, Path::new(DIRECTORY), partition, config.clone(), &state(UNCLEAN_SHUTDOWN));
    opened.expect("a log").0
}

/// Opens the log in its own storage, with an empty active segment.
pub(crate) fn open(log: &RandomLog, config: &LogConfig) -> (MemoryStorage, Log) {
    let storage = MemoryStorage::new();
    for segment in &log.segments {
        storage.write(Path::new(DIRECTORY).join(segment.file_name()), segment.bytes.clone());
    }
    let log = recover(Arc::new(storage.clone()), config);
    seal(&log);
    (storage, log)
}

pub(crate) fn load(storage: &MemoryStorage, io: IoChoice, identity: Identity) -> Arc<ReplayedPartition> {
    let replay = Replay::open(Arc::new(storage.clone()), ["/logs"]).expect("a log directory");
    let loaded = replay.io(io).identity(identity).run().expect("a load");
    Arc::clone(&loaded.partitions[0])
}
