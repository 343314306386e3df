//! Plans a log of a requested size.
//!
//! The bytes per transaction depend on many settings. So they are measured, by generating a small sample without
//! writing it.

use std::num::NonZero;
use std::ops::ControlFlow;

use super::error::GenerateError;
use super::meter::Meter;
use super::plan::Plan;
use super::segments::LogWriter;
use super::spec::{Scenario, Spec, Volume};
use super::workload::Workload;

/// Size of the sample that estimates bytes per transaction.
const SAMPLE_IDS: u32 = 1000;
const SAMPLE_TRANSACTIONS: u32 = 32;

/// Checks a specification and plans its log.
pub(super) fn plan(spec: &Spec) -> Result<Plan, GenerateError> {
    spec.check()?;
    Plan::new(spec, bytes_per_transaction(spec)?)
}

/// Bytes in the log for each transaction of an id, from a sample.
fn bytes_per_transaction(spec: &Spec) -> Result<f64, GenerateError> {
    let transactions = match (spec.volume, spec.scenario) {
        (Volume::Bytes(_), Scenario::Streams) => SAMPLE_TRANSACTIONS,
        _ => spec.transactions.get().min(SAMPLE_TRANSACTIONS),
    };

    // The sample is one partition with one segment. Its size is not known yet, so the plan has no estimate.
    let spec =
        Spec { partitions: NonZero::<u32>::MIN, segment_bytes: i32::MAX.unsigned_abs(), ..spec.clone() };
    let estimated_bytes = 0;
    let plan = Plan::with(&spec, u64::from(SAMPLE_IDS), transactions, estimated_bytes);
    let assignment = plan.assignment(|| ControlFlow::Continue(()))?;

    let partition = 0;
    let leader_epoch = 0;
    let mut discarding_log = LogWriter::new(None, spec.segment_bytes)?;
    let (summary, _) =
        plan.write(partition, &assignment, &mut discarding_log, leader_epoch, &Meter::default())?;
    Ok(summary.bytes as f64 / f64::from(SAMPLE_IDS) / f64::from(transactions))
}
