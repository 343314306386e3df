//! `offsets --history`: lists when a group's offsets were first set, rewound, skipped or deleted. The ordinary commits
//! with which consumers advance are left out.
//!
//! The table ends with a time for `--as-of`, just before the last incident; changes less than 5 minutes apart count as
//! one incident, and so do deletions without a commit between them.
//!
//! A consumer that follows `auto.offset.reset` to the log end commits as usual, so the log cannot tell that reset from
//! progress. The command names the largest *step* instead, which is the distance between two commits.

use std::io::{self, Write};

use hashbrown::{HashMap, HashSet};
use redrive::batch::{BatchFrame, Record};
use redrive::internals::ColdSort;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, ClassicGroup, Key, OffsetKey};
use redrive::replay::LoadedOffsets;
use redrive::transaction_log::decode_utf8;
use serde::Serialize;

use super::positions::{Pass, Passed, Positions, Update, read_partitions};
use super::rows::{self, Format, Source};
use super::selection::{NAME_CHARS_MAX, Selection, describe_key};
use crate::failure::{Failure, Status};
use crate::input::load::Loader;
use crate::input::view::LoadView;
use crate::output::console::{Console, Style};
use crate::output::text::{counted, cut, utc};

/// The record type of a classic group, which lists its members.
const CLASSIC_GROUP: i16 = 2;
/// The record types of a consumer group and of a streams group, which only a joining member creates.
const MEMBER_CREATED_GROUPS: [i16; 2] = [3, 17];
/// The record types of one member of a consumer group, and of a streams group.
const MEMBERS: [i16; 2] = [5, 19];
/// Changes that are closer than this count as one event. When consumers reset their own offsets, each commits at a
/// different time, on its own timer or after a poll. So this is the default of `max.poll.interval.ms`.
const EVENT_PAUSE_MS: i64 = 300_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ChangeKind {
    /// The first commit that the log has, or the first after a deletion.
    First,
    Rewound,
    /// Moved forward from outside the group, after its members had left.
    Skipped,
    /// By expiry, or with the offset, its group or its topic. The log does not say which.
    Deleted,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Change {
    timestamp_ms: i64,
    change: ChangeKind,
    group: String,
    topic: String,
    partition: i32,
    /// `None` if there was no offset, or if compaction has removed it.
    previous_offset: Option<i64>,
    offset: Option<i64>,
    log_partition: i32,
    log_offset: i64,
    /// The time of the last selected commit before this change.
    #[serde(skip)]
    last_commit_ms: Option<i64>,
}

/// An advance of one offset that is not listed as a change.
struct Step {
    /// The key, as a message names it.
    key: String,
    from: i64,
    to: i64,
    timestamp_ms: i64,
}

/// The largest step of each group, topic and partition.
type LargestSteps = HashMap<(Vec<u8>, Vec<u8>, i32), Step>;

/// The pass over one partition, which collects its changes.
struct History<'a> {
    selection: &'a Selection<'a>,
    positions: Positions,
    /// By group id.
    groups: HashMap<Vec<u8>, Membership>,
    changes: Vec<Change>,
    last_commit_ms: Option<i64>,
    largest_steps: LargestSteps,
    /// The time of the first record after the last range of offsets that compaction has removed.
    compacted_until_ms: Option<i64>,
}

/// The members of a group, at the point that the scan of the log has reached.
#[derive(Default)]
struct Membership {
    has_classic_members: bool,
    /// The keys of the members' records.
    members: HashSet<Box<[u8]>>,
    /// Whether the group has had a member since it was created. Compaction keeps the record that shows this.
    has_had_members: bool,
}

impl ChangeKind {
    fn name(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Rewound => "rewound",
            Self::Skipped => "skipped",
            Self::Deleted => "deleted",
        }
    }
}

/// Prints the history. Also returns the time that it suggests for `--as-of`, if there is one.
pub(super) fn print(
    loader: &Loader<'_>,
    loaded: &LoadedOffsets,
    selection: &Selection<'_>,
    format: Format,
    console: &mut Console,
) -> Result<(Status, Option<i64>), Failure> {
    let view = LoadView::from(loaded);
    let new_pass = || History {
        selection,
        positions: Positions::default(),
        groups: HashMap::new(),
        changes: Vec::new(),
        last_commit_ms: None,
        largest_steps: HashMap::new(),
        compacted_until_ms: None,
    };

    let mut changes = Vec::new();
    let mut steps = Vec::new();
    let mut problems = Vec::new();
    let mut compacted_until_ms = None;
    for Passed { partition, pass, end, error, .. } in read_partitions(loader, &view, new_pass)? {
        if let Some(error) = error {
            problems.push(format!(
                "the history ends at offset {end} of {CONSUMER_OFFSETS_TOPIC}-{partition}: {error}"
            ));
        }
        if !pass.changes.is_empty() {
            compacted_until_ms = compacted_until_ms.max(pass.compacted_until_ms);
        }
        steps.extend(pass.largest_steps.into_values());
        changes.extend(pass.changes.into_iter().map(|change| Change { log_partition: partition, ..change }));
    }
    for id in selection.groups.iter().filter(|id| changes.iter().all(|change| change.group != **id)) {
        problems.push(format!(
            "found no offset of group {}; check its id and --topic. Compaction may have removed a deleted group",
            cut(id, NAME_CHARS_MAX)
        ));
    }

    let written = match format {
        Format::Text => write_table(&mut *console.out, &changes),
        _ => rows::json(
            &mut *console.out,
            "changes",
            changes.iter(),
            format,
            &Source { load: &view, as_of: None, ranges: None },
        ),
    };
    let status = if problems.is_empty() { Status::Fine } else { Status::FoundWrong };
    let status = console.finish(written, status.worst(view.status()))?;
    problems.iter().for_each(|problem| console.say(Style::Bad, problem));
    if let Some(ms) = compacted_until_ms {
        let text = format!(
            "compaction has removed records up to {} UTC, so earlier changes may be missing",
            utc(ms)
        );
        console.say(Style::Warning, text);
    }
    let suggested_ms = before_last_loss(&changes);
    if let Some(text) = describe_largest_step(&steps, suggested_ms.is_none()) {
        console.say(Style::Warning, text);
    }
    Ok((status, suggested_ms))
}

/// Says that a consumer's own reset is not listed, and where it would most likely be. The output has at most one time
/// for `--as-of`, so this gives one only if `suggests_time`.
fn describe_largest_step(steps: &[Step], suggests_time: bool) -> Option<String> {
    let largest = steps.iter().max_by_key(|step| (step.size(), step.timestamp_ms, &step.key))?;
    let Step { key, from, to, timestamp_ms } = largest;
    let text = format!(
        "a consumer that went on at the log end, by auto.offset.reset, is not listed, because that looks like progress; \
         the largest step is that of {key}, from {from} to {to} at {} UTC",
        utc(*timestamp_ms)
    );
    if !suggests_time {
        return Some(text);
    }

    // The consumers of the other partitions may have committed their resets a little earlier.
    let incident = timestamp_ms.saturating_sub(EVENT_PAUSE_MS)..=*timestamp_ms;
    let first_ms = steps.iter().map(|step| step.timestamp_ms).filter(|ms| incident.contains(ms)).min()?;
    Some(format!("{text}; if that skipped records, use {}", as_of_option(first_ms.saturating_sub(1))))
}

fn as_of_option(time_ms: i64) -> String {
    format!("--as-of {}Z", utc(time_ms).replace(' ', "T"))
}

fn write_table(out: &mut dyn Write, changes: &[Change]) -> io::Result<()> {
    let offset = |offset: Option<i64>| offset.map_or("none".to_owned(), |offset| offset.to_string());
    let cells = |change: &Change| {
        [
            utc(change.timestamp_ms),
            change.change.name().to_owned(),
            cut(&change.group, NAME_CHARS_MAX),
            cut(&change.topic, NAME_CHARS_MAX),
            change.partition.to_string(),
            offset(change.previous_offset),
            offset(change.offset),
        ]
    };
    let names = ["TIME (UTC)", "CHANGE", "GROUP", "TOPIC", "PARTITION", "FROM", "TO"];
    let numeric_columns = 4..7;
    rows::table(out, names, numeric_columns, || changes.iter().map(cells))?;
    writeln!(out, "\n{}", counted(changes.len() as u64, "change"))?;
    let Some(before_ms) = before_last_loss(changes) else { return Ok(()) };
    writeln!(out, "for the offsets before the last reset or deletion, use {}", as_of_option(before_ms))
}

/// The time just before the last reset or deletion began.
fn before_last_loss(changes: &[Change]) -> Option<i64> {
    let mut losses = Vec::from_iter(changes.iter().filter(|change| change.change != ChangeKind::First));
    losses.cold_sort_by_key(|change| change.timestamp_ms);
    let mut incidents = losses.chunk_by(|earlier, later| {
        let is_close = later.timestamp_ms.saturating_sub(earlier.timestamp_ms) < EVENT_PAUSE_MS;
        // Offsets can expire one by one. If nothing was committed in between, a time before the first expiry has them all.
        let has_commit_between = later.last_commit_ms >= Some(earlier.timestamp_ms);
        is_close || (earlier.change == ChangeKind::Deleted && !has_commit_between)
    });
    incidents.next_back().map(|incident| incident[0].timestamp_ms.saturating_sub(1))
}

impl Pass for History<'_> {
    fn add(&mut self, batch: &BatchFrame<'_>, record: &Record<'_>, follows_gap: bool) {
        // Use the batch's timestamp, as `--as-of` does, so that a time from the history works with that option.
        let timestamp_ms = batch.max_timestamp();
        if follows_gap {
            self.compacted_until_ms = Some(timestamp_ms);
        }

        let key = if batch.is_control() { &[][..] } else { record.key.unwrap_or_default() };
        if let Ok(Key::Group { record_type, group }) = Key::parse(key)
            && self.selection.has_group(group)
        {
            self.groups.entry_ref(group).or_default().update_members(record_type, key, record.value);
        }

        let is_tracked = |key: &OffsetKey<'_>| self.selection.has(key);
        self.positions.apply(batch, record, is_tracked, |update| {
            let last_commit_ms = self.last_commit_ms;
            if update.after.offset.is_some() {
                self.last_commit_ms = Some(timestamp_ms);
            }
            let Some(change) = self.groups.entry_ref(update.key.group).or_default().classify(&update) else {
                return note_step(&mut self.largest_steps, &update, timestamp_ms);
            };
            self.changes.push(Change {
                timestamp_ms,
                change,
                group: decode_utf8(update.key.group).into_owned(),
                topic: decode_utf8(update.key.topic).into_owned(),
                partition: update.key.partition,
                previous_offset: update.before.and_then(|before| before.offset),
                offset: update.after.offset,
                // `print` fills in the partition.
                log_partition: 0,
                log_offset: update.after.log_offset.0,
                last_commit_ms,
            });
        });
    }
}

/// Keeps an update if it is the largest step of its key so far.
fn note_step(largest_steps: &mut LargestSteps, update: &Update<'_>, timestamp_ms: i64) {
    let (Some(from), Some(to)) = (update.before.and_then(|before| before.offset), update.after.offset) else {
        return;
    };
    let OffsetKey { group, topic, partition } = update.key;
    let id = (group.to_vec(), topic.to_vec(), partition);
    if to.abs_diff(from) > largest_steps.get(&id).map_or(0, Step::size) {
        largest_steps.insert(id, Step { key: describe_key(&update.key), from, to, timestamp_ms });
    }
}

impl Step {
    fn size(&self) -> u64 {
        self.to.abs_diff(self.from)
    }
}

impl Membership {
    fn update_members(&mut self, record_type: i16, key: &[u8], value: Option<&[u8]>) {
        if record_type == CLASSIC_GROUP {
            let group = value.and_then(|value| ClassicGroup::parse(value).ok());
            self.has_classic_members = group.as_ref().is_some_and(|group| !group.members.is_empty());
            // The first member sets the protocol type, which an empty group keeps.
            self.has_had_members = group.is_some_and(|group| !group.protocol_type.is_empty());
        } else if MEMBER_CREATED_GROUPS.contains(&record_type) {
            self.has_had_members = value.is_some();
        } else if MEMBERS.contains(&record_type) {
            self.has_had_members |= value.is_some();
            match value {
                Some(_) => self.members.insert(key.into()),
                None => self.members.remove(key),
            };
        }
    }

    /// Returns the kind of a change, or `None` for a consumer's ordinary progress.
    fn classify(&self, Update { before, after, .. }: &Update<'_>) -> Option<ChangeKind> {
        let has_members = self.has_classic_members || !self.members.is_empty();
        // A transactional commit takes effect at its marker, which can come after its member has left. So only a commit
        // that took effect at once counts as coming from outside the group.
        let is_from_outside = !has_members && after.applied_at == after.log_offset;
        let Some(to) = after.offset else {
            // A second tombstone changes nothing.
            let was_deleted = before.is_some_and(|before| before.offset.is_none());
            return if was_deleted { None } else { Some(ChangeKind::Deleted) };
        };
        let Some(from) = before.and_then(|before| before.offset) else { return Some(ChangeKind::First) };

        if to < from {
            Some(ChangeKind::Rewound)
        } else if to > from && self.has_had_members && is_from_outside {
            Some(ChangeKind::Skipped)
        } else {
            None
        }
    }
}
