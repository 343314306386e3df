use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZero;

use redrive::Error;
use redrive::log_dir::{Completion, LogDir, PartitionDir};
use redrive::replay::{Cancel, TransactionEntry};
use redrive::transaction_log::{TransactionMetadata, TransactionState};
use redrive::types::{Offset, TopicPartition};

use crate::failure::Failure;
use crate::input::load::{Load, end_on_lost_pages};
use crate::input::partition::cuts;
use crate::output::console::{Console, Style};
use crate::parallel::look_at_each;

/// The option of commands that look for markers when they are asked to.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct MarkersArgs {
    /// Say which markers ids in PrepareCommit or PrepareAbort wait for, as far as their partitions are in LOG_DIR. Opens the
    /// logs of these partitions and no others: of each the newest producer snapshot and what lies behind it, after a crash
    /// what lies behind the recovery point
    #[arg(long)]
    pub markers: bool,
}

/// Partition of the transaction log, and offset there.
type Record = (i32, i64);

/// The markers that transactions in PrepareCommit and PrepareAbort wait for.
#[derive(Debug, Default)]
pub struct Markers {
    /// By the newest record of the id.
    of: HashMap<Record, Vec<Marker>>,
}

/// The marker that belongs into one partition.
#[derive(Clone, Debug)]
pub struct Marker {
    pub(super) partition: TopicPartition,
    pub(super) found: Found,
    /// What the coordinator has decided.
    pub(super) is_commit: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Found {
    Looked(Completion),
    /// The partition is in none of the directories.
    Absent,
    /// The partition does not tell, for this reason.
    Unreadable(String),
}

struct Pending {
    record: Record,
    metadata: TransactionMetadata,
}

impl Markers {
    /// Looks for the markers of those transactions in PrepareCommit or PrepareAbort that are wanted.
    ///
    /// # Errors
    /// [`Failure::Engine`] where the transaction log or a directory cannot be read any more; [`Failure::Interrupted`]. That a
    /// data partition cannot be read is no failure: see [`tell_unreadable`](Self::tell_unreadable).
    pub fn look(
        load: &Load,
        is_wanted: impl Fn(&TransactionEntry) -> bool,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        let mut pending = Vec::new();
        for outcome in &load.loaded.partitions {
            let number = outcome.topic_partition.partition;
            for entry in outcome.map().into_iter().flat_map(|map| map.pending_completion()) {
                let entry = entry?;
                // Every value was looked at before its id entered the map.
                if let (true, Ok(metadata)) = (is_wanted(&entry), entry.metadata()) {
                    pending.push(Pending { record: (number, entry.offset().0), metadata });
                }
            }
        }
        if pending.is_empty() {
            return Ok(Self::default());
        }
        let dirs = load.replay.directories()?;
        if dirs.iter().any(LogDir::is_held) {
            end_on_lost_pages(console)?;
        }
        let threads = NonZero::new(load.loaded.threads).unwrap_or(NonZero::<usize>::MIN);
        let of = find(&dirs, &pending, threads, &load.cancel, console.shows_progress)?;
        load.check_interrupt()?;
        Ok(Self { of })
    }

    /// The markers that belong to the transaction of an id, given by its newest record, by partition; `None` if it is not being
    /// completed, or was not asked for.
    pub fn of(&self, partition: i32, offset: i64) -> Option<&[Marker]> {
        self.of.get(&(partition, offset)).map(|markers| &markers[..])
    }

    /// All markers, of all transactions.
    pub(super) fn all(&self) -> impl Iterator<Item = &Marker> {
        self.of.values().flatten()
    }

    /// Says which partitions do not tell what markers they have; whether there are any.
    pub fn tell_unreadable(&self, console: &mut Console) -> bool {
        let unreadable = self.all().filter_map(|marker| match &marker.found {
            Found::Unreadable(reason) => Some((&marker.partition, reason)),
            _ => None,
        });
        let unreadable: BTreeSet<_> = unreadable.collect();
        for (partition, reason) in &unreadable {
            console.say(Style::Bad, format!("{partition} does not tell which markers it has: {reason}"));
        }
        !unreadable.is_empty()
    }
}

/// What one copy of a partition says of the transactions that name it.
struct Seen {
    end: Offset,
    completions: Vec<Completion>,
    /// What lies behind its end, where the log is damaged.
    damage: Option<String>,
}

/// Opens the partitions that the transactions name. Where one lies in several directories the copy that reaches furthest counts.
fn find(
    dirs: &[LogDir],
    pending: &[Pending],
    threads: NonZero<usize>,
    cancel: &Cancel,
    shows_progress: bool,
) -> Result<HashMap<Record, Vec<Marker>>, Error> {
    // By partition the numbers of the transactions.
    let mut named: BTreeMap<TopicPartition, BTreeSet<usize>> = BTreeMap::new();
    for (number, Pending { metadata, .. }) in pending.iter().enumerate() {
        for topic in metadata.partitions.iter().flatten() {
            for partition in &topic.partition_ids {
                let partition = TopicPartition::new(topic.topic_name(), *partition);
                named.entry(partition).or_default().insert(number);
            }
        }
    }
    let copies = dirs.iter().flat_map(|dir| dir.partitions().iter().map(move |copy| (dir, copy)));
    let copies = copies.filter_map(|(dir, copy)| Some((dir, copy, named.get(&copy.topic_partition)?)));
    let copies: Vec<_> = copies.collect();
    let looked = look_at_each(&copies, threads, shows_progress, |(dir, copy, transactions)| {
        if cancel.is_cancelled() {
            return Err(Error::Cancelled);
        }
        look_at(dir, copy, transactions.iter().map(|number| &pending[*number].metadata))
    })?;
    let mut best: BTreeMap<&TopicPartition, Result<Seen, Error>> = BTreeMap::new();
    for ((_, copy, _), seen) in copies.iter().zip(looked) {
        let end = |seen: &Result<Seen, Error>| seen.as_ref().ok().map(|seen| seen.end);
        let before = best.get(&copy.topic_partition);
        if before.is_none_or(|before| end(before) < end(&seen)) {
            best.insert(&copy.topic_partition, seen);
        }
    }
    let mut of: HashMap<_, Vec<Marker>> =
        pending.iter().map(|pending| (pending.record, Vec::new())).collect();
    for (partition, transactions) in &named {
        for (place, number) in transactions.iter().enumerate() {
            let found = match best.get(partition) {
                None => Found::Absent,
                Some(Err(error)) => Found::Unreadable(error.to_string()),
                Some(Ok(seen)) => match (seen.completions[place], &seen.damage) {
                    // It may lie behind.
                    (completion @ Completion::Written(_), _) | (completion, None) => {
                        Found::Looked(completion)
                    }
                    (_, Some(damage)) => Found::Unreadable(damage.clone()),
                },
            };
            let Pending { record, metadata } = &pending[*number];
            let is_commit = metadata.state == TransactionState::PrepareCommit;
            of.entry(*record).or_default().push(Marker { partition: partition.clone(), found, is_commit });
        }
    }
    Ok(of)
}

fn look_at<'a>(
    dir: &LogDir,
    partition: &PartitionDir,
    transactions: impl Iterator<Item = &'a TransactionMetadata>,
) -> Result<Seen, Error> {
    let copy = dir.open_log(partition)?;
    let known = copy.completions();
    Ok(Seen {
        end: copy.log.log_end_offset(),
        completions: transactions.map(|transaction| known.of(transaction)).collect::<Result<_, _>>()?,
        damage: cuts(&copy).into_iter().find(|cut| !cut.is_torn).map(|cut| cut.sentence),
    })
}
