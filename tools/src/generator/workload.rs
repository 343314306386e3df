//! [`Workload`], through which the same code writes the files of both coordinators' logs, and its implementation for
//! `__transaction_state`.

use std::ops::ControlFlow;

use redrive::producer_state::ProducerEntry;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;

use super::error::GenerateError;
use super::meter::Meter;
use super::plan::{Assignment, LogLayout, Plan, assign_names};
use super::schedule::write_partition;
use super::segments::LogWriter;
use super::summary::PartitionSummary;

/// The source of a generated log's records.
pub(super) trait Workload: Sync {
    fn layout(&self) -> LogLayout;

    /// Finds the partition of every transactional id or group, polling `check_cancelled`.
    fn assignment(
        &self,
        check_cancelled: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Assignment, GenerateError>;

    /// Writes one partition. Returns its counts, and the state of its producers at the end of the log.
    fn write(
        &self,
        partition: u32,
        assignment: &Assignment,
        log: &mut LogWriter,
        leader_epoch: i32,
        meter: &Meter,
    ) -> Result<(PartitionSummary, Vec<ProducerEntry>), GenerateError>;
}

impl Workload for Plan {
    fn layout(&self) -> LogLayout {
        let Self { seed, partitions, segment_bytes, threads, bytes, .. } = *self;
        LogLayout { topic: TRANSACTION_STATE_TOPIC, seed, partitions, segment_bytes, threads, bytes }
    }

    /// Takes about 40 ns per id, and much longer for a hot partition, which skips most names.
    fn assignment(
        &self,
        check_cancelled: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Assignment, GenerateError> {
        let name = |number, id: &mut _| self.names.write(number, id);
        assign_names(&self.layout(), self.scenario, self.ids, name, check_cancelled)
    }

    fn write(
        &self,
        partition: u32,
        assignment: &Assignment,
        log: &mut LogWriter,
        leader_epoch: i32,
        meter: &Meter,
    ) -> Result<(PartitionSummary, Vec<ProducerEntry>), GenerateError> {
        Ok((write_partition(self, partition, assignment, log, leader_epoch, meter)?, Vec::new()))
    }
}
