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
/// The number of partition counts that are used to guess an id's partition before anything is loaded.
const LIKELY_COUNTS: usize = 2;
/// How many ids of each partition must hash to it, for a partition count to be accepted.
const SAMPLE: usize = 8;

/// Returns the partition counts that are possible given the highest partition number, most likely first.
fn candidate_counts(highest: i32) -> impl Iterator<Item = NonZero<u32>> {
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
    let highest = present.last().copied().unwrap_or(0);
    let likely: BTreeSet<_> = candidate_counts(highest)
        .take(LIKELY_COUNTS)
        .flat_map(|count| ids.iter().map(move |id| partition_for(id.as_bytes(), count)))
        .filter(|partition| present.contains(partition))
        .cold_collect();

    // Try the likely partitions first if that saves work, unless the user has chosen the partitions.
    let saves_work = !likely.is_empty() && likely.len() < present.len();
    if args.partition.is_empty() && saves_work {
        let mut narrow = loader.clone();
        narrow.replay = narrow.replay.partitions(likely);
        let load = narrow.run(console)?;
        if ids.iter().all(|id| contains(&load.loaded, id)) {
            return Ok(load);
        }
    }
    loader.run(console)
}

/// Returns the ids that a command-line argument stands for. The argument can be read in three ways: as an id, as an id
/// that was copied from a table with its escapes, and as a comma-separated list. The first reading whose ids all exist
/// wins. If there is none, the argument is taken literally.
pub(super) fn interpret(loaded: &Loaded, argument: String) -> Vec<String> {
    let literal = vec![argument.clone()];
    let unescaped = Vec::from_iter(unescape(&argument));
    let list: Vec<String> = argument.split(',').map(str::to_owned).collect();
    let all_exist = |ids: &Vec<String>| !ids.is_empty() && ids.iter().all(|id| contains(loaded, id));
    [literal, unescaped, list].into_iter().find(all_exist).unwrap_or_else(|| vec![argument])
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
    let highest = loaded.partitions.last()?.topic_partition.partition;
    candidate_counts(highest).find(|count| {
        sample.iter().all(|(entry, partition)| partition_for(entry.stored_id(), *count) == *partition)
    })
}

/// Returns advice if the partition of `id` was not among the inputs.
pub(super) fn absent_partition(loaded: &Loaded, id: &str, count: NonZero<u32>) -> Option<String> {
    let topic = &loaded.topic;
    let number = partition_for(id.as_bytes(), count);
    let is_absent = loaded.partitions.iter().all(|outcome| outcome.topic_partition.partition != number);
    is_absent.then(|| {
        format!(
            "with {count} partitions it belongs to {topic}-{number}, which was not loaded; include that partition, \
             using --log-dir if it is on another broker or disk"
        )
    })
}
