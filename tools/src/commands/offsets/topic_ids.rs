//! Finds the offsets that belong to an earlier topic of the same name. A reset to one skips records of the new topic.
//!
//! Kafka 4.1 and later write the topic id into each commit. The present id comes from the cluster or from the log
//! directories. A mirror has neither, but Kafka deletes a topic's offsets with it, so a present offset shows that id too.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::topic_ids_in;
use redrive::log_dir::LogDir;
use redrive::log_dir::files::Uuid;
use redrive::replay::CommittedOffset;

use super::rows::Selected;
use super::selection::NAME_CHARS_MAX;
use crate::commands::find_hanging::topic_ids;
use crate::commands::temporary_mirror::TemporaryMirror;
use crate::output::console::{Console, Style};
use crate::output::text::{cut, first_few};

/// A topic's name, and its id if the commit has one.
type Topic = (String, Option<Uuid>);

pub(super) fn topic_of(offset: &CommittedOffset) -> Topic {
    (offset.topic.clone(), offset.commit.topic_id.map(Uuid))
}

/// Returns the earlier topics among the offsets of `groups`, and warns of the topics that cannot be checked. `present`
/// has the same groups as they are now.
pub(super) fn find_earlier(
    groups: &[Selected],
    present: &[Selected],
    mirror: Option<&TemporaryMirror>,
    dirs: &[LogDir],
    console: &mut Console,
) -> BTreeSet<Topic> {
    let topics: BTreeSet<_> = groups.iter().flat_map(|it| &it.group.offsets).map(topic_of).collect();

    // Of the present offsets in each topic, the newest commit counts.
    let mut commits = Vec::from_iter(present.iter().flat_map(|it| &it.group.offsets));
    commits.sort_by_key(|offset| offset.commit.commit_timestamp_ms);
    let newest: BTreeMap<_, _> =
        commits.iter().filter_map(|it| Some((&it.topic, it.commit.topic_id?))).collect();

    // Files can be of different ages, so one id that differs is enough. The cluster's answer replaces them all.
    let mut ids = topic_ids_in(dirs);
    for (name, id) in newest {
        ids.entry(name.clone()).or_default().insert(Uuid(id));
    }
    if let Some(mirror) = mirror {
        let in_cluster = topic_ids(&mirror.client, topics.iter().map(|(name, _)| name.as_str()).collect());
        ids.extend(in_cluster.into_iter().map(|(name, id)| (name, BTreeSet::from([id]))));
    }
    let is_present = |(name, id): &Topic| Some(*ids.get(name)? == BTreeSet::from([(*id)?]));

    let unchecked = list(topics.iter().filter(|topic| is_present(topic).is_none()));
    if !unchecked.is_empty() {
        let text = format!(
            "not checked: whether the offsets in {unchecked} belong to an earlier topic of that name, in which case a reset to \
             them can skip records; compare any id with the TopicId of kafka-topics.sh --describe"
        );
        console.say(Style::Warning, text);
    }
    topics.iter().filter(|topic| is_present(topic) == Some(false)).cloned().collect()
}

/// The message about the offsets of `earlier` topics, if there are any.
pub(super) fn describe(earlier: &BTreeSet<Topic>) -> Option<String> {
    (!earlier.is_empty()).then(|| {
        format!(
            "the offsets in {} belong to an earlier topic, which was deleted and created again; a reset to them can skip \
             records, so --format csv leaves them out. Select other topics with --topic, and choose a position in the \
             new one with kafka-consumer-groups.sh --reset-offsets",
            list(earlier.iter())
        )
    })
}

fn list<'a>(topics: impl Iterator<Item = &'a Topic>) -> String {
    const NAMED_MAX: usize = 10;
    let names = topics.map(|(name, id)| {
        let id = id.map_or("committed without a topic id".to_owned(), |id| format!("topic id {id}"));
        format!("{} ({id})", cut(name, NAME_CHARS_MAX))
    });
    first_few(names, NAMED_MAX)
}
