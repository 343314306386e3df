//! Creates many partitions at once, as for a store's new topic.

use std::io::ErrorKind;
use std::sync::Arc;

use super::log_manager::LogManager;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::{Log, LogConfig, LogPlan, LogState, Opener};
use crate::log_dir::files::Uuid;
use crate::runtime::pool::{map_on_threads, threads_for_syncs};

impl LogManager {
    /// Like [`create`](Self::create), for partitions that are not open. They share one sync of the log directory, and
    /// their other syncs overlap. After an error, any of them may exist.
    pub(crate) fn create_all(
        &self,
        partitions: &[TopicPartition],
        topic_id: Option<Uuid>,
        config: &LogConfig,
        now_ms: i64,
    ) -> Result<(), Error> {
        if partitions.is_empty() {
            return Ok(());
        }
        let _reopening = self.reopening.lock();
        partitions.iter().try_for_each(|partition| self.forget_predecessor(partition))?;
        self.checkpoints.forget_cleaner_offsets(partitions)?;

        // A directory's name must be durable before its first segment is created.
        for partition in partitions {
            assert!(self.log(partition).is_none(), "{partition} is open already");
            let path = self.path_of_new(partition)?;
            match self.storage.create_dir(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created.map_err(Error::io("create", path))?,
            }
        }
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))?;

        let plan = LogPlan { is_name_synced: true, ..LogPlan::new(Opener::Standalone, self.recording) };
        let state = LogState { clean_shutdown: true, now_ms, ..LogState::default() };
        let create = |partition: &TopicPartition| {
            let storage = Arc::clone(&self.storage);
            let path = self.path_of_new(partition)?;
            let (log, _) = Log::open_as(plan, storage, &path, partition.clone(), config.clone(), &state)?;
            self.add_new(log, topic_id).map(drop)
        };
        map_on_threads(partitions, threads_for_syncs(self.threads), create).into_iter().collect()
    }
}
