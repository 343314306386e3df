//! Finds the partition that holds a transactional id.
//!
//! An id's partition is its hash modulo the partition count. A log directory does not record that count and may hold
//! only some partitions, so the count is inferred and every inference is checked against the data.

use std::collections::BTreeSet;
use std::num::NonZero;

use redrive::internals::ColdCollect;
use redrive::log_dir::LogDir;
use redrive::replay::Loaded;
use redrive::transaction_log::partition_for;

use crate::failure::Failure;
use crate::input::load::{Load, LoadArgs, Loader};
use crate::output::console::Console;

/// Kafka's default for `transaction.state.log.num.partitions`.
const DEFAULT_COUNT: u32 = 50;
/// The number of partition counts to try.
const COUNTS_MAX: usize = 1000;
/// How many ids of each partition must hash to it, for a partition count to be accepted.
const SAMPLE: usize = 8;

/// Returns the partition counts that are possible given the highest partition number, most likely first.
fn counts(highest: i32) -> impl Iterator<Item = NonZero<u32>> {
    let min = highest.unsigned_abs() + 1;
    std::iter::once(min.max(DEFAULT_COUNT)).chain(min..).filter_map(NonZero::new).take(COUNTS_MAX)
}

pub(super) fn contains(loaded: &Loaded, id: &str) -> bool {
    loaded.maps().any(|map| matches!(map.get(id), Ok(Some(_))))
}

/// Loads the partitions that `ids` most likely hash to, or all partitions if an id is not there.
pub(super) fn load(
    loader: &Loader<'_>,
    args: &LoadArgs,
    ids: &[String],
    console: &Console,
) -> Result<Load, Failure> {
    let dirs = loader.replay.directories()?;
    let names = dirs.iter().flat_map(LogDir::partitions).map(|partition| &partition.topic_partition);
    let present: BTreeSet<_> =
        names.filter(|name| name.topic == args.topic).map(|name| name.partition).cold_collect();
    let likely: BTreeSet<_> = counts(present.last().copied().unwrap_or(0))
        .take(2)
        .flat_map(|count| ids.iter().map(move |id| partition_for(id.as_bytes(), count)))
        .filter(|partition| present.contains(partition))
        .cold_collect();

    // Try the likely partitions first, unless the user has chosen partitions, or none or all are likely.
    if args.partition.is_empty() && (1..present.len()).contains(&likely.len()) {
        let mut narrow = loader.clone();
        narrow.replay = narrow.replay.partitions(likely);
        let load = narrow.run(false, console)?;
        if ids.iter().all(|id| contains(&load.loaded, id)) {
            return Ok(load);
        }
    }
    loader.run(false, console)
}

/// Returns the ids that an argument stands for. It tries the argument itself, then the id that a table would print this
/// way, and then a comma-separated list. The first reading whose ids all exist wins.
pub(super) fn interpret(loaded: &Loaded, id: String) -> Vec<String> {
    let readings =
        [vec![id.clone()], Vec::from_iter(unescape(&id)), id.split(',').map(str::to_owned).collect()];
    let exist = |ids: &Vec<String>| !ids.is_empty() && ids.iter().all(|id| contains(loaded, id));
    readings.into_iter().find(exist).unwrap_or_else(|| vec![id])
}

/// Reverses [`escape`](crate::output::text::escape), and the `""` that is printed for an empty id.
fn unescape(shown: &str) -> Option<String> {
    let mut id = String::new();
    let mut rest = if shown == "\"\"" { "" } else { shown };
    while let Some((plain, escape)) = rest.split_once('\\') {
        let (hex, after) = match escape.strip_prefix('\\') {
            // An escaped backslash, whose code is 5c.
            Some(after) => ("5c", after),
            None => escape.strip_prefix("u{")?.split_once('}')?,
        };
        id.push_str(plain);
        id.push(char::from_u32(u32::from_str_radix(hex, 16).ok()?)?);
        rest = after;
    }
    Some(id + rest)
}

/// Infers the partition count from where the loaded ids are.
pub(super) fn partition_count(loaded: &Loaded) -> Option<NonZero<u32>> {
    let sample = loaded.partitions.iter().flat_map(|outcome| {
        let entries = outcome.map().into_iter().flat_map(|map| map.iter().take(SAMPLE).flatten());
        entries.map(|entry| (entry, outcome.topic_partition.partition))
    });
    let sample: Vec<_> = sample.collect();
    counts(loaded.partitions.last()?.topic_partition.partition).find(|count| {
        sample.iter().all(|(entry, partition)| partition_for(entry.stored_id(), *count) == *partition)
    })
}

/// Returns advice if the partition of `id` was not among the inputs.
pub(super) fn absent_partition(loaded: &Loaded, id: &str, count: NonZero<u32>) -> Option<String> {
    let topic = &loaded.topic;
    let number = partition_for(id.as_bytes(), count);
    loaded.partitions.iter().all(|outcome| outcome.topic_partition.partition != number).then(|| {
        format!(
            "with {count} partitions it belongs to {topic}-{number}, which was not loaded; include that partition, \
             using --log-dir if it is on another broker or disk"
        )
    })
}
