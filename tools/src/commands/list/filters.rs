//! The filters of `redrive list`.
//!
//! They are applied to the entries of a partition's map, which has the latest record of each transactional id. An
//! entry's `view` is the decoded value of that record.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use parking_lot::Mutex;
use redrive::coordinator::IdPattern;
use redrive::log_dir::LogDir;
use redrive::replay::EntryRef;
use redrive::transaction_log::{TransactionState, TransactionView};
use regex_lite::Regex;

use crate::failure::Failure;
use crate::input::load::Load;
use crate::input::values::{
    parse_count, parse_duration, parse_millis, parse_state, parse_topic_partition, partition_numbers,
};
use crate::output::console::{Console, Style};
use crate::output::text::{age, cut};

/// The maximum number of hints about rotated producer ids.
const HINTS_MAX: usize = 10;
/// The longest transactional id in a hint, in characters.
const HINT_ID_CHARS_MAX: usize = 200;

/// The filters. An id is listed if it passes all of them.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Filters")]
pub(crate) struct Filters {
    /// Only these states, such as Ongoing,PrepareCommit
    #[arg(long, value_name = "STATE", value_parser = parse_state, value_delimiter = ',')]
    pub(crate) state: Vec<TransactionState>,

    /// Only ids that currently have one of these producer ids
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_delimiter = ',')]
    pub(crate) producer_id: Vec<i64>,

    /// Only transactions on these partitions, such as orders-0,3
    #[arg(long, value_name = "T-N", value_parser = parse_topic_partition)]
    pub(crate) topic_partition: Vec<(String, i32)>,

    /// Only ids whose AGE exceeds this, such as 90s or 1d12h
    ///
    /// With this filter, --now defaults to the current time, even for a stopped broker.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) older_than: Option<Duration>,

    /// List at most N ids
    #[arg(long, value_name = "N", value_parser = parse_count::<usize>)]
    pub(crate) limit: Option<usize>,

    /// Only ids that fully match this regular expression
    ///
    /// The syntax is RE2/J, as in Kafka. Also accepted as --transactional-id-pattern.
    #[arg(long, alias = "transactional-id-pattern", value_name = "REGEX", value_parser = Pattern::parse)]
    #[arg(display_order = 800)]
    id_pattern: Option<Pattern>,

    /// --older-than in milliseconds, as in kafka-transactions.sh
    #[arg(long, value_name = "MS", value_parser = parse_millis, conflicts_with = "older_than")]
    #[arg(display_order = 801, hide_short_help = true)]
    duration_filter: Option<i64>,
}

impl Filters {
    /// The value of `--older-than` or `--duration-filter`.
    pub(super) fn min_age(&self) -> Option<Duration> {
        self.older_than.or(self.duration_filter.map(|ms| Duration::from_millis(ms.unsigned_abs())))
    }
}

#[derive(Clone, Debug)]
enum Pattern {
    Re2(IdPattern),
    /// For the syntax that only regex-lite has, such as `(?x)`.
    Lite(Regex),
}

impl Pattern {
    /// Tries RE2/J's syntax and then regex-lite's. If both fail, the error is the one for RE2/J.
    fn parse(text: &str) -> Result<Self, String> {
        match text.parse::<IdPattern>() {
            Ok(pattern) => Ok(Self::Re2(pattern)),
            Err(re2_error) => parse_pattern(text).map(Self::Lite).map_err(|_| re2_error.to_string()),
        }
    }

    fn is_match(&self, id: &str) -> bool {
        match self {
            Self::Re2(pattern) => pattern.is_match(id),
            Self::Lite(pattern) => pattern.is_match(id),
        }
    }
}

/// Compiles a regex-lite pattern, wrapped in a group so that it must match the whole id.
fn parse_pattern(text: &str) -> Result<Regex, String> {
    // Validate the pattern alone first, because the group could balance stray parentheses, as in `a)|(b`.
    Regex::new(text).map_err(|error| error.to_string())?;

    // If the pattern ends in a `(?x)` comment, that comment swallows the group's closing parenthesis. The second
    // attempt ends the comment with a line feed.
    let wrapped = |end: &str| Regex::new(&format!(r"\A(?:{text}{end})\z"));
    wrapped("").or_else(|_| wrapped("\n")).map_err(|error| error.to_string())
}

/// Returns the time since the transaction started, or since the last update if none was started.
pub(super) fn age_of(view: &TransactionView<'_>, now_ms: i64) -> Option<Duration> {
    let start_ms = view.fields().start_timestamp_ms;
    let update_ms = view.fields().last_update_timestamp_ms;
    age(if start_ms >= 0 { start_ms } else { update_ms }, now_ms)
}

/// The filters, ready to be applied from several threads.
pub(super) struct Selection<'a> {
    /// The map knows each id's state, so it applies this filter itself, before it reads any record.
    pub(super) states: &'a [TransactionState],
    pub(super) older_than: Option<Duration>,
    pattern: Option<&'a Pattern>,
    producer_ids: &'a [i64],
    partitions: Vec<(String, i32)>,
    now_ms: i64,
    /// Messages about ids whose previous or next producer id was requested.
    pub(super) hints: Mutex<BTreeSet<String>>,
}

impl<'a> Selection<'a> {
    pub(super) fn new(
        filters: &'a Filters,
        load: &Load,
        now_ms: i64,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        Ok(Self {
            states: if filters.state.is_empty() { &TransactionState::ALL } else { &filters.state },
            older_than: filters.min_age(),
            pattern: filters.id_pattern.as_ref(),
            producer_ids: &filters.producer_id,
            partitions: expand_ranges(&filters.topic_partition, load, console)?,
            now_ms,
            hints: Mutex::default(),
        })
    }

    /// Applies every filter except the states. Decodes the value only if a filter needs it.
    pub(super) fn keeps(&self, entry: EntryRef<'_>) -> bool {
        let needs_value =
            self.older_than.is_some() || !self.producer_ids.is_empty() || !self.partitions.is_empty();
        self.pattern.is_none_or(|pattern| pattern.is_match(&entry.id()))
            && (!needs_value || entry.view().is_ok_and(|view| self.keeps_value(entry, &view)))
    }

    /// Applies the filters on the age, the partitions and the producer id.
    #[inline]
    fn keeps_value(&self, entry: EntryRef<'_>, view: &TransactionView<'_>) -> bool {
        if let Some(min_age) = self.older_than {
            let is_old_enough = age_of(view, self.now_ms).is_some_and(|age| age > min_age);
            if !is_old_enough {
                return false;
            }
        }
        let matches_partition =
            self.partitions.is_empty() || self.partitions.iter().any(|wanted| has_partition(view, wanted));
        if !matches_partition {
            return false;
        }
        // This filter comes last, so that it records hints only about ids that pass the others.
        self.producer_ids.is_empty() || self.has_producer(entry, view)
    }

    /// Whether the id's current producer id is wanted. If only its previous or next one is, this records a hint.
    fn has_producer(&self, entry: EntryRef<'_>, view: &TransactionView<'_>) -> bool {
        let fields = view.fields();
        let current = fields.producer_id.0;
        if self.producer_ids.contains(&current) {
            return true;
        }
        // An id gets a new producer id when its epoch is exhausted.
        for (role, other) in
            [("previous", fields.previous_producer_id.0), ("next", fields.next_producer_id.0)]
        {
            if other >= 0 && self.producer_ids.contains(&other) {
                let mut hints = self.hints.lock();
                let id = cut(&entry.id(), HINT_ID_CHARS_MAX);
                hints.insert(format!(
                    "{other} is the {role} producer id of {id}; list it with --producer-id {current}"
                ));
                if hints.len() > HINTS_MAX {
                    hints.pop_last();
                }
            }
        }
        false
    }
}

fn has_partition(view: &TransactionView<'_>, (topic, partition): &(String, i32)) -> bool {
    let mut topics = view.partitions().into_iter().flatten();
    topics.any(|held| held.topic_name() == *topic && held.partition_ids().any(|id| id == *partition))
}

/// Expands a range of partitions as the table prints it: `orders-0-2` for partitions 0 to 2 of `orders`.
///
/// The argument parser has read that text as partition 2 of a topic `orders-0`, which is a valid meaning too. So the
/// text is taken for a range only if the topic `orders` exists and `orders-0` does not.
fn expand_ranges(
    wanted: &[(String, i32)],
    load: &Load,
    console: &mut Console,
) -> Result<Vec<(String, i32)>, Failure> {
    let mut expanded = Vec::new();
    for same_topic in wanted.chunk_by(|(topic, _), (next_topic, _)| topic == next_topic) {
        // For `orders-0-2`, `topic` is `orders-0`, `stem` is `orders`, `first` is 0 and `last` is 2. The table prints a
        // range only for three or more partitions.
        let (topic, last) = &same_topic[0];
        if let Some((stem, first)) = topic.rsplit_once('-')
            && let Some(range) = partition_numbers(&format!("{first}-{last}")).filter(|range| range.len() > 2)
            && !topic_exists(load, topic)?
            && topic_exists(load, stem)?
        {
            console
                .say(Style::Dim, format!("reading {topic}-{last} as partitions {first} to {last} of {stem}"));
            // Any numbers after the range, like the 7 of `orders-0-2,7`, belong to `stem` too.
            let later = same_topic[1..].iter().map(|(_, number)| *number);
            expanded.extend(range.into_iter().chain(later).map(|number| (stem.to_owned(), number)));
        } else {
            expanded.extend_from_slice(same_topic);
        }
    }
    Ok(expanded)
}

/// Whether a log directory or an unfinished transaction has the topic.
fn topic_exists(load: &Load, topic: &str) -> Result<bool, Failure> {
    use TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
    let dirs = load.replay.directories()?;
    let mut exists =
        dirs.iter().flat_map(LogDir::partitions).any(|partition| partition.topic_partition.topic == topic);
    for map in load.loaded.maps() {
        map.for_each(&[Ongoing, PrepareCommit, PrepareAbort], |entry| {
            let topics = entry.view().ok().and_then(|view| view.partitions());
            exists |= topics.into_iter().flatten().any(|held| held.topic_name() == topic);
            if exists { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }
    Ok(exists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_read() {
        assert_eq!(parse_state("preparecommit"), Ok(TransactionState::PrepareCommit));
        assert!(parse_state("Open").unwrap_err().contains("Ongoing"));
        assert_eq!(parse_topic_partition("my-topic-12"), Ok(("my-topic".to_owned(), 12)));
        for bad in ["orders", "orders-", "orders-x", "orders--1x", "orders-99999999999"] {
            assert!(parse_topic_partition(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_pattern_is_for_the_whole_id() {
        let matches = |pattern: &str, id: &str| Pattern::parse(pattern).unwrap().is_match(id);
        assert!(matches(r"\p{L}+\Q.*\E", "été.*"));
        assert!(matches("a|ab", "ab"));
        assert!(!matches("a|b", "ab"));
        assert!(!matches("billing", "billing-118"));
        assert!(matches("billing-.*", "billing-118"));
        assert!(!matches("a", "a\n"));
        assert!(matches("(?x)acct-0000. # c", "acct-00007"));
        assert!(!matches("(?x)acct-0000. # c", "acct-00007\n"));
        assert!(!matches("(?x)acct # c", "my-acct"));
        assert!(matches("(?x: a # c\n) # c", "a # c"), "no comment after the group");
        assert!(Pattern::parse("a)|(b").is_err());
        assert!(Pattern::parse("(").is_err());
    }
}
