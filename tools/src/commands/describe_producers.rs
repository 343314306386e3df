//! `redrive describe-producers`: a partition's producer state, like `kafka-transactions.sh describe-producers`.

use std::io::{self, Write};

use redrive::internals::ColdSort;
use redrive::producer_state::{ProducerStateEntry, ProducerStateManager};
use serde::Serialize;

use crate::failure::{Failure, Status};
use crate::input::coverage::Coverage;
use crate::input::load::Format;
use crate::input::partition::{OpenPartition, PartitionArgs};
use crate::output::console::Console;
use crate::output::json::{write_field, write_line};
use crate::output::text::{aligned, count, counted, or_none, utc};
use crate::process::signals::end_on_interrupt;

/// Options of `redrive describe-producers`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DescribeProducersArgs {
    /// Show only producers with an open transaction
    #[arg(long)]
    pub(crate) open: bool,

    /// Output format
    ///
    /// json and ndjson use Kafka's field names, with -1 for absent values.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    pub(crate) partition: PartitionArgs,
}

/// A producer, with the fields of Kafka's DescribeProducersResponse.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ProducerJson {
    producer_id: i64,
    producer_epoch: i16,
    last_sequence: i32,
    last_timestamp: i64,
    coordinator_epoch: i32,
    current_txn_start_offset: i64,
}

impl From<ProducerStateEntry<'_>> for ProducerJson {
    fn from(entry: ProducerStateEntry<'_>) -> Self {
        Self {
            producer_id: entry.producer_id().0,
            producer_epoch: entry.producer_epoch(),
            last_sequence: entry.last_batch().map_or(-1, |batch| batch.metadata.last_sequence),
            last_timestamp: entry.last_timestamp(),
            coordinator_epoch: entry.coordinator_epoch(),
            current_txn_start_offset: entry.current_txn_first_offset().map_or(-1, |first| first.0),
        }
    }
}

/// Runs the command.
///
/// # Errors
/// As [`PartitionArgs::open`]; [`Failure::Output`].
pub(crate) fn run(args: &DescribeProducersArgs, console: &mut Console) -> Result<Status, Failure> {
    end_on_interrupt()?;
    // The coverage lists the offsets that the input cannot show, and why.
    let (partition, mut coverage) = args.partition.open(console)?;
    // Deleted segments do not matter here, because a producer snapshot has the state that their records left.
    coverage.ignore_before(partition.copy.log.log_start_offset());
    coverage.report(console);

    let state = partition.copy.log.producer_state()?;
    let producers = producers(&state, args.open);
    let out = &mut *console.out;
    let written = match args.format {
        Format::Text => write_table(out, &producers, state.len()),
        Format::Json => write_document(out, &partition, &coverage, &producers),
        Format::Ndjson => producers.iter().try_for_each(|producer| write_line(out, producer)),
    };
    console.finish(written, coverage.status())
}

/// Returns the producers, sorted by id.
fn producers(state: &ProducerStateManager, only_open: bool) -> Vec<ProducerJson> {
    let wanted = state.entries().filter(|entry| !only_open || entry.current_txn_first_offset().is_some());
    let mut producers: Vec<_> = wanted.map(ProducerJson::from).collect();
    producers.cold_sort_by_key(|producer| producer.producer_id);
    producers
}

fn write_document(
    out: &mut dyn Write,
    partition: &OpenPartition,
    coverage: &Coverage,
    producers: &[ProducerJson],
) -> io::Result<()> {
    partition.write_head(out)?;
    write_field(out, "coverage", coverage)?;
    write_field(out, "activeProducers", &producers)?;
    out.write_all(b"}\n")
}

const COLUMNS: [&str; 6] =
    ["PRODUCER ID", "EPOCH", "COORDINATOR EPOCH", "LAST SEQUENCE", "LAST TIMESTAMP", "OPEN SINCE OFFSET"];
/// The index of the only column that is not a number, and so is left-aligned.
const TIMESTAMP: usize = 4;

/// Writes the selected `producers`, and then how many they are of the partition's `total`.
fn write_table(out: &mut dyn Write, producers: &[ProducerJson], total: usize) -> io::Result<()> {
    if !producers.is_empty() {
        let left_aligned = [COLUMNS[TIMESTAMP]];
        writeln!(out, "{}\n", aligned(&COLUMNS, &left_aligned, producers.iter().map(cells)))?;
    }
    writeln!(out, "{} of {}", count(producers.len() as u64), counted(total as u64, "producer"))
}

fn cells(producer: &ProducerJson) -> [String; COLUMNS.len()] {
    let last_timestamp = producer.last_timestamp;
    [
        producer.producer_id.to_string(),
        producer.producer_epoch.to_string(),
        or_none(producer.coordinator_epoch.into()),
        or_none(producer.last_sequence.into()),
        if last_timestamp < 0 { "none".to_owned() } else { utc(last_timestamp) },
        or_none(producer.current_txn_start_offset),
    ]
}
