//! One log of a history: its operations, the guarantees that it has given, and its comparison with the model.

use std::sync::Arc;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::durability::Ticket;
use redrive::internals::CoordinatorRecord;
use redrive::log::{AppendError, Appended, Log};
use redrive_tests::harness::log::{NOW, cleanable_from};
use redrive_tests::models::partition::{Batch, Invariant, Pending, Survival, Violation, violated};
use redrive_tests::workload::{Operation, Outcome, Stopped, Workload, check_producers, found, read_all};

use super::planted::Bug;
use super::settings::{Settings, Writer};
use crate::disk::Disk;
use crate::faults::FaultKind;
use crate::trace;

pub(super) type Checked<T = ()> = Result<T, Violation>;

pub(super) struct TrackedLog {
    settings: Settings,
    pub(super) writer: Writer,
    pub(super) workload: Workload,
    /// `None` while the directory is closed.
    log: Option<Arc<Log>>,
    /// The tickets that have not completed.
    tickets: Vec<Ticket>,
    /// Whether the pending operation has failed because the disk was full, and the power has stayed on since.
    pub(super) has_met_full_disk: bool,
}

impl TrackedLog {
    pub(super) fn new(settings: Settings, writer: Writer) -> Self {
        let mut workload = Workload::new(settings.seed << 1 | writer as u64, settings.shape());
        workload.has_background_jobs = true;
        Self { settings, writer, workload, log: None, tickets: Vec::new(), has_met_full_disk: false }
    }

    pub(super) fn log(&self) -> Arc<Log> {
        Arc::clone(self.log.as_ref().expect("an open log"))
    }

    /// Takes the handle of a log that was opened, or with `None` lets the old one go.
    pub(super) fn set_log(&mut self, log: Option<Arc<Log>>) {
        if let Some(log) = &log {
            log.set_write_coalescing(self.settings.coalesces);
        }
        self.log = log;
        self.tickets.clear();
    }

    pub(super) fn draw(&mut self) -> Operation {
        self.workload.draw(&self.log(), &self.settings.weights(self.writer))
    }

    // ---- operations ----

    /// Runs an operation while a fault may strike. Returns its error if it has failed.
    pub(super) fn run(&mut self, operation: &Operation, disk: &Disk) -> Checked<Option<Error>> {
        let log = self.log();
        let model_before = self.workload.model.clone();
        let result = self.workload.try_run(&log, operation);
        trace(|| format!("  {:?}: {result:?}", self.writer));

        match result {
            Ok(Outcome::Appended(appended)) => self.tickets.push(appended.ticket),
            Ok(_) => {}
            Err(Stopped::Failed(error)) => {
                self.has_met_full_disk = disk.struck() == Some(FaultKind::DiskFull);
                return Ok(Some(error));
            }
            // The workload reads the log to check a result. The fault can strike those reads too, and a process that has
            // crashed sees nothing that counts.
            Err(Stopped::Violated(Violation { invariant, what }))
                if disk.struck().is_some_and(|kind| kind.is_crash() || invariant == Invariant::Opens) =>
            {
                self.workload.model = model_before;
                self.workload.model.pending = self.workload.pending(operation);
                return Ok(Some(Error::NotRead { path: log.directory(), reason: what }));
            }
            Err(Stopped::Violated(violation)) => return Err(violation),
        }

        if matches!(operation, Operation::Sync) && self.settings.has_bug(Bug::SyncAppends) {
            let _ = append_tombstone(&log);
        }
        self.note_durable_records();
        Ok(None)
    }

    /// Checks that a poisoned log is readable and refuses appends. Then acts as the threads that do not know of the failure
    /// yet: whatever they try must leave the files recoverable.
    pub(super) fn use_poisoned(&self, failed: Option<&Operation>) -> Checked {
        let log = self.log();
        read_all(&log)?;
        let again = append_tombstone(&log);
        let is_refused = matches!(again, Err(AppendError::Log(Error::Poisoned { .. })));
        if !is_refused || self.settings.has_bug(Bug::PoisonedLogAppends) {
            return violated(Invariant::Poisoned, format!("{again:?} after a failure"));
        }

        let pass = Operation::Compact { range: cleanable_from(&log, 0), keys_max: 1000 };
        for operation in failed.into_iter().chain([&pass, &Operation::RemoveDeleted(i64::MAX)]) {
            let _ = operation.perform(&log, NOW);
        }
        Ok(())
    }

    // ---- guarantees ----

    /// Notes the records that must survive a power loss: those below the durable offset, and in a synced mode those of a
    /// completed ticket.
    pub(super) fn note_durable_records(&mut self) {
        let durable = self.log().durable_offset().0;
        let model = &mut self.workload.model;
        model.durable = model.durable.max(model.data_end_below(durable));

        let is_synced = self.settings.actual_durability().is_synced();
        self.tickets.retain(|ticket| {
            let status = ticket.status();
            // Tickets of truncated records no longer guarantee anything.
            if is_synced && matches!(status, Some(Ok(()))) && ticket.offset().0 <= model.end {
                model.promised = model.promised.max(model.data_end_below(ticket.offset().0));
            }
            status.is_none()
        });

        match self.settings.bug {
            Some(Bug::PromisesEarly) => model.promised = model.end,
            Some(Bug::ReportsDurableEarly) => model.durable = model.end,
            _ => {}
        }
    }

    /// In a synced mode, the records that a reader can see must survive too.
    pub(super) fn note_visible_records(&mut self) -> Checked {
        if !self.settings.durability.is_synced() {
            return Ok(());
        }
        let log = self.log();
        let batches = read_all(&log)?;
        let last = batches.last().and_then(|bytes| BatchFrame::new(bytes).ok());
        let model = &mut self.workload.model;
        model.seen = model.seen.max(last.map_or(0, |frame| frame.last_offset().0 + 1));
        model.seen = model.seen.max(model.data_end_below(log.high_watermark().0));
        Ok(())
    }

    // ---- checks ----

    /// Checks the log against its model, which then continues from the batches that have survived.
    pub(super) fn check(&mut self, survival: Survival) -> Checked {
        let checked = self.check_failed_append_is_absent().and_then(|()| self.compare_with_model(survival));
        checked.map_err(|Violation { invariant, what }| Violation {
            invariant,
            what: format!("{}: {what}", self.writer.partition()),
        })?;
        self.note_durable_records();
        Ok(())
    }

    /// An append that a full disk has refused must not appear later.
    fn check_failed_append_is_absent(&mut self) -> Checked {
        let has_met_full_disk = std::mem::take(&mut self.has_met_full_disk);
        let model = &self.workload.model;
        let Pending::Append(failed) = &model.pending else { return Ok(()) };

        // An abort marker can be in the log although its append failed: the transaction index is written after it.
        let has_marker = failed.iter().any(Batch::is_control);
        let end = self.log().log_end_offset().0;
        if has_met_full_disk && end > model.end && !has_marker {
            return violated(Invariant::FailedIsAbsent, format!("ends at {end}, not {}", model.end));
        }
        Ok(())
    }

    fn compare_with_model(&mut self, survival: Survival) -> Checked {
        let log = self.log();
        let found = found(&log)?;
        let model = &mut self.workload.model;
        if self.settings.has_cleaner {
            // A job, a close or an open may have run a pass. None goes beyond the high watermark.
            model.absorb_compaction(&found, model.high_watermark.max(found.high_watermark));
        }
        if self.settings.has_bug(Bug::ReopensTransactions) {
            model.ended_for_good.extend(log.ongoing_transactions().iter().map(|open| open.first_offset.0));
        }
        model.check(&found, survival)?;
        check_producers(&log, model)
    }
}

/// Appends a record that no model has.
fn append_tombstone(log: &Log) -> Result<Option<Appended>, AppendError> {
    let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
    let record = CoordinatorRecord { timestamp_ms: NOW, key: b"id", value: None };
    log.append_as_coordinator([record], epoch, NOW)
}
