//! `offsets --check-range`: compares committed offsets with the logs that they point into.
//!
//! A consumer can fetch from the log start offset up to and including the log end offset. Elsewhere it gets
//! OFFSET_OUT_OF_RANGE, and follows `auto.offset.reset`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use redrive::internals::ColdCollect;
use redrive::internals::inspect::Origin;
use redrive::log_dir::{Cluster, LogDir};
use redrive::replay::CommittedOffset;
use redrive::types::TopicPartition;
use serde::Serialize;

use super::selection::NAME_CHARS_MAX;
use crate::cluster::{Client, log_ranges};
use crate::failure::{Failure, Status};
use crate::input::coverage::{Evidence, Reason};
use crate::output::console::{Console, Style};
use crate::output::text::{counted, cut};

/// At most this many offsets that are out of range get a message of their own.
const MESSAGES_MAX: u64 = 20;

/// The log start and end offsets of each partition, or why they are unknown.
pub(super) struct Ranges(BTreeMap<TopicPartition, Result<Range<i64>, String>>);

/// The fields that a row gets. They are `None` where the log is unknown.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RangeJson {
    log_start_offset: Option<i64>,
    log_end_offset: Option<i64>,
    out_of_range: Option<bool>,
}

impl Ranges {
    /// Opens the authoritative replica of each partition.
    pub(super) fn read(dirs: &[LogDir], partitions: BTreeSet<TopicPartition>) -> Result<Self, Failure> {
        let cluster = Cluster::new(dirs)?;
        let mut evidence = Evidence::of_views(dirs);
        let mut ranges = BTreeMap::new();
        for name in partitions {
            let range = read_range(&cluster, &name, &mut evidence);
            ranges.insert(name, range);
        }
        Ok(Self(ranges))
    }

    /// Asks the leader of each partition.
    pub(super) fn fetch(client: &Client, partitions: BTreeSet<TopicPartition>) -> Result<Self, Failure> {
        let answers = log_ranges(client, partitions)?.into_iter();
        Ok(Self(answers.map(|(name, range)| (name, range.map_err(|error| error.to_string()))).cold_collect()))
    }

    fn of(&self, offset: &CommittedOffset) -> Option<&Range<i64>> {
        self.0.get(&TopicPartition::new(&offset.topic, offset.partition))?.as_ref().ok()
    }

    pub(super) fn json(&self, offset: &CommittedOffset) -> RangeJson {
        let range = self.of(offset);
        RangeJson {
            log_start_offset: range.map(|range| range.start),
            log_end_offset: range.map(|range| range.end),
            out_of_range: range.map(|range| is_outside(offset, range)),
        }
    }

    /// Reports the offsets that are out of range, each given with its group, and the partitions that were not checked.
    pub(super) fn report<'a>(
        &self,
        offsets: impl Iterator<Item = (&'a str, &'a CommittedOffset)>,
        console: &mut Console,
    ) -> Status {
        let mut outside = 0;
        for (group, offset) in offsets {
            let Some(range) = self.of(offset).filter(|range| is_outside(offset, range)) else { continue };
            outside += 1;
            if outside <= MESSAGES_MAX {
                console.say(Style::Bad, describe(group, offset, range));
            }
        }

        let mut status = Status::Fine;
        let mut unknown = self.0.iter().filter_map(|(name, range)| Some((name, range.as_ref().err()?)));
        if let Some((name, reason)) = unknown.next() {
            let partitions = counted(unknown.count() as u64 + 1, "partition");
            let name = cut(&name.to_string(), NAME_CHARS_MAX);
            console.say(
                Style::Bad,
                format!("cannot check the offsets in {partitions}, such as {name}: {reason}"),
            );
            status = Status::Unreadable;
        }

        if outside > 0 {
            let sentence = format!(
                "found {} out of range, where a consumer follows auto.offset.reset and so skips records, repeats them or \
                 fails; choose a position with kafka-consumer-groups.sh --reset-offsets",
                counted(outside, "offset")
            );
            console.say(Style::Bad, sentence);
            status = Status::FoundWrong;
        }
        status
    }
}

fn read_range(
    cluster: &Cluster<'_>,
    name: &TopicPartition,
    evidence: &mut Evidence,
) -> Result<Range<i64>, String> {
    if cluster.replicas(name).is_empty() {
        return Err(
            "the input does not have it; add the other brokers' directories, or pass --bootstrap-server"
                .to_owned(),
        );
    }
    let replica = cluster.authoritative(name).map_err(|error| error.to_string())?;
    if Origin::of(replica.dir) == Origin::Mirror {
        return Err(
            "a mirror's partitions are copies of different moments; pass --bootstrap-server".to_owned()
        );
    }

    let copy = replica.dir.open_log(replica.partition).map_err(|error| error.to_string())?;
    if evidence.of_log(replica.dir, replica.partition, &copy).hidden().any(|reason| reason != Reason::Remote)
    {
        return Err("some of its records are missing or unreadable; run `redrive verify`".to_owned());
    }
    let start = evidence.log_start(name, &replica.partition.path, copy.log.log_start_offset());
    Ok(start.0..copy.log.log_end_offset().0)
}

/// Whether a committed offset is out of range. A negative offset never is, because it means that none is committed.
fn is_outside(offset: &CommittedOffset, range: &Range<i64>) -> bool {
    (0..range.start).contains(&offset.commit.offset) || offset.commit.offset > range.end
}

fn describe(group: &str, offset: &CommittedOffset, range: &Range<i64>) -> String {
    let position = offset.commit.offset;
    let bound = match position < range.start {
        true => format!("before the log start offset, {}", range.start),
        false => format!("after the log end offset, {}", range.end),
    };
    let [group, topic] = [group, &offset.topic].map(|name| cut(name, NAME_CHARS_MAX));
    format!("group {group} has offset {position} in {topic}-{}, {bound}", offset.partition)
}
