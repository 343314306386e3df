//! The `--markers` option, which finds out which markers of the prepared transactions have been written.
//!
//! A transaction in PrepareCommit or PrepareAbort is decided, but completes only when each of its partitions has a
//! marker. Under transaction version 2, the epoch identifies the marker. Under older versions, a marker counts if it is
//! not older than the start of the transaction, which relies on the two brokers' clocks.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use redrive::internals::ColdCollect;
use redrive::internals::inspect::{Inspector, MarkerState};
use redrive::replay::TransactionEntry;
use redrive::transaction_log::TransactionState;

use crate::failure::{Failure, Status};
use crate::input::journal;
use crate::input::load::{Load, warn_about_running_broker};
use crate::output::console::{Console, Style};
use crate::output::markers::{Marker, PartitionMarkers, count_by_partition};
use crate::output::text::counted;
use crate::progress::Bar;

/// The `--markers` option.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct MarkersArgs {
    /// Show the markers that prepared transactions wait for
    ///
    /// Covers ids in PrepareCommit or PrepareAbort. Opens only their partitions in LOG_DIR, and reads each
    /// from its latest producer snapshot, or from the recovery point after a crash.
    #[arg(long)]
    pub(crate) markers: bool,
}

/// A record of the transaction log, as its partition and offset.
type Record = (i32, i64);

/// The markers that transactions in PrepareCommit and PrepareAbort wait for.
#[derive(Debug, Default)]
pub(crate) struct Markers {
    /// The markers of each id, by the id's newest record.
    by_record: HashMap<Record, Vec<Marker>>,
    /// Whether a marker that looks missing may be [unapplied](journal).
    may_be_unapplied: bool,
}

impl Markers {
    /// Looks up the markers of the prepared transactions that `is_wanted` accepts.
    ///
    /// # Errors
    /// [`Failure::Engine`] if the transaction log or a directory has become unreadable, or on Ctrl-C. For
    /// unreadable data partitions, see [`Self::report_unreadable`].
    pub(crate) fn find(
        load: &Load,
        is_wanted: impl Fn(&TransactionEntry) -> bool,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        // `records` and `pending` have one element for each selected transaction, in the same order.
        let mut records = Vec::new();
        let mut pending = Vec::new();
        for outcome in &load.loaded.partitions {
            let number = outcome.topic_partition.partition;
            for entry in outcome.map().into_iter().flat_map(|map| map.pending_completion()) {
                let entry = entry?;
                // The metadata always parses, because the load has validated every value.
                if let (true, Ok(metadata)) = (is_wanted(&entry), entry.metadata()) {
                    records.push((number, entry.offset().0));
                    pending.push(metadata);
                }
            }
        }
        if pending.is_empty() {
            return Ok(Self::default());
        }

        let dirs = load.replay.directories()?;
        let inspector = Inspector::new(dirs.clone()).cancel(load.cancel.clone());
        if inspector.is_live() {
            warn_about_running_broker(console);
        }
        let bar = Bar::new("markers", console.shows_progress);
        let found = inspector
            .threads(load.replay.threads_max())
            .progress(move |done, total| bar.partitions(done, total))
            .markers(&pending)?;
        let names = || found.iter().flat_map(BTreeMap::keys);
        let may_be_unapplied = dirs.iter().any(|dir| journal::status_of(dir, names()) != Status::Fine);

        let markers = found.into_iter().zip(pending).map(|(by_partition, metadata)| {
            let is_commit = metadata.state == TransactionState::PrepareCommit;
            by_partition
                .into_iter()
                .map(|(partition, found)| Marker { partition, found, is_commit })
                .collect()
        });
        Ok(Self { by_record: records.into_iter().zip(markers).collect(), may_be_unapplied })
    }

    /// The markers of the id whose latest record is at this partition and offset; `None` if the id is not
    /// prepared or was not selected.
    pub(crate) fn of(&self, partition: i32, offset: i64) -> Option<&[Marker]> {
        self.by_record.get(&(partition, offset)).map(|markers| &markers[..])
    }

    /// Marker counts for each partition of a prepared transaction, sorted by partition.
    pub(crate) fn by_partition(&self) -> Vec<PartitionMarkers<'_>> {
        count_by_partition(self.all())
    }

    /// All markers, of all transactions.
    fn all(&self) -> impl Iterator<Item = &Marker> {
        self.by_record.values().flatten()
    }

    /// Prints an error for each unreadable partition, and returns the exit status.
    pub(crate) fn report_unreadable(&self, console: &mut Console) -> Status {
        let unreadable = self.all().filter_map(|marker| match &marker.found {
            MarkerState::Unreadable { reason, is_data_error, .. } => {
                Some((&marker.partition, reason, *is_data_error))
            }
            _ => None,
        });
        let unreadable: BTreeSet<_> = unreadable.cold_collect();
        for (partition, reason, _) in &unreadable {
            console.say(Style::Bad, format!("cannot check the markers in {partition}: {reason}"));
        }
        let statuses = unreadable.iter().map(|(.., is_data_error)| Status::of_cause(*is_data_error));
        // The unapplied records were reported when the directories were resolved.
        let unapplied_status = if self.may_be_unapplied { Status::Unreadable } else { Status::Fine };
        statuses.fold(Status::Fine, Status::worst).or(unapplied_status)
    }

    /// Reports the partitions that wait for a marker but are not in the input, and returns the exit status of an answer
    /// about all markers.
    pub(crate) fn report_absent(&self, console: &mut Console) -> Status {
        let absent = self.all().filter(|marker| marker.found == MarkerState::Absent);
        let absent: BTreeSet<_> = absent.map(|marker| &marker.partition).cold_collect();
        let Some(first) = absent.first() else { return Status::Fine };
        let sentence = format!(
            "cannot check the markers in {} that the input lacks, such as {first}; add the directories of the other brokers",
            counted(absent.len() as u64, "partition")
        );
        console.say(Style::Bad, sentence);
        Status::Unreadable
    }
}
