//! [`Workload`], through which the same code writes the files of both coordinators' logs.

use std::ops::ControlFlow;

use redrive::producer_state::ProducerEntry;

use super::error::GenerateError;
use super::meter::Meter;
use super::plan::{Assignment, LogLayout};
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

    /// Writes one partition. Returns its counts, and the state of its producers at the end of the log. The caller must then
    /// finish `log`.
    fn write(
        &self,
        partition: u32,
        assignment: &Assignment,
        log: &mut LogWriter,
        leader_epoch: i32,
        meter: &Meter,
    ) -> Result<(PartitionSummary, Vec<ProducerEntry>), GenerateError>;
}
