//! The checks of `offsets --format csv`, whose output goes to `kafka-consumer-groups.sh --reset-offsets`.
//!
//! A partition without a row starts at `auto.offset.reset`, and may skip records. So each row that is left out, or is
//! likely to be missing, is a problem that makes the command fail.

use std::collections::BTreeSet;

use redrive::replay::CommittedOffset;

use super::as_of::DeletedOffset;
use super::rows::Selected;
use super::selection::NAME_CHARS_MAX;
use crate::output::console::{Console, Style};
use crate::output::text::{counted, cut, first_few, is_formula, is_hostile, utc};

/// The number of missing rows that a message names.
const NAMED_MAX: usize = 10;

pub(super) const MAY_BE_INCOMPLETE: &str =
    "rows may be missing or wrong, and a partition without a row starts at auto.offset.reset; check the file";

/// Removes the rows for which Kafka's tool would reject the whole file, and those that a spreadsheet would run. Names
/// cannot be escaped, because that tool needs them exactly.
///
/// Returns the problems. If the user has named the groups, each one without an offset is a problem too.
pub(super) fn remove_unusable(
    groups: &mut Vec<Selected>,
    has_group_column: bool,
    is_named: bool,
    console: &mut Console,
) -> Vec<String> {
    let mut problems = Vec::new();
    let starts_formula =
        |one: &mut Selected| has_group_column && is_formula(&one.group.id) && !one.group.offsets.is_empty();
    for Selected { group, .. } in groups.extract_if(.., starts_formula) {
        let id = cut(&group.id, NAME_CHARS_MAX);
        problems.push(format!(
            "left out group {id}, whose id a spreadsheet would run as a formula; use ndjson, or export it alone with --group"
        ));
    }

    let mut negative = 0;
    let mut topics = BTreeSet::new();
    for Selected { group, .. } in groups.iter_mut() {
        negative += group.offsets.extract_if(.., |offset| offset.commit.offset < 0).count();
        let has_bad_topic =
            |offset: &mut CommittedOffset| offset.topic.contains(is_hostile) || is_formula(&offset.topic);
        topics.extend(group.offsets.extract_if(.., has_bad_topic).map(|offset| offset.topic));
    }
    if negative > 0 {
        let offsets = counted(negative as u64, "offset");
        console.say(Style::Warning, format!("left out {offsets} with a negative value, which means none"));
    }
    problems.extend(topics.iter().map(|topic| {
        let topic = cut(topic, NAME_CHARS_MAX);
        format!(
            "left out topic {topic}, whose name has a control character or would run as a formula; use ndjson"
        )
    }));

    let empty = groups.iter().filter(|one| is_named && one.group.offsets.is_empty());
    problems.extend(empty.map(|one| {
        let id = cut(&one.group.id, NAME_CHARS_MAX);
        format!("group {id} has no offset to export; its application may keep its positions elsewhere")
    }));
    problems
}

/// Describes the offsets that a group had already lost at the time of `--as-of`, although it still had others. The
/// offsets of a consumer that uses `assign()` expire one by one, so a quiet partition loses its offset first.
pub(super) fn missing_rows(groups: &[Selected], deleted: &[DeletedOffset]) -> Option<String> {
    let with_rows = BTreeSet::from_iter(
        groups.iter().filter(|one| !one.group.offsets.is_empty()).map(|one| &one.group.id),
    );
    let missing = Vec::from_iter(deleted.iter().filter(|offset| with_rows.contains(&offset.group)));
    let first_ms = missing.iter().map(|offset| offset.deleted_ms).min()?;
    let keys = missing.iter().map(|offset| match offset.last {
        Some(last) => format!("{} (last at {last})", offset.key),
        None => offset.key.clone(),
    });
    Some(format!(
        "the export lacks {} that had expired or been deleted before that time: {}. A partition without a row starts \
         at auto.offset.reset, so add the rows that the group still needs, choose a time before {} UTC, or select other \
         topics with --topic",
        counted(missing.len() as u64, "offset"),
        first_few(keys, NAMED_MAX),
        utc(first_ms),
    ))
}
