//! [`Workload`], through which the same code writes the files of both coordinators' logs, and its implementation for
//! `__transaction_state`.

use std::ops::ControlFlow;

use redrive::producer_state::ProducerEntry;

use super::error::GenerateError;
use super::meter::Meter;
use super::plan::{Assignment, LogLayout, Plan};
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
        self.log_layout()
    }

    fn assignment(
        &self,
        check_cancelled: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Assignment, GenerateError> {
        self.assign(check_cancelled)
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
