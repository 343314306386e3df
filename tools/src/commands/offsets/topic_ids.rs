//! Finds the offsets that belong to an earlier topic of the same name. A reset to one skips records of the new topic.
//!
//! Kafka writes the topic id into each commit from 4.1 on, and into a transactional one from 4.4 on. The present id comes
//! from the cluster, from a broker's files, or from a mirror's manifest.
//!
//! A later commit can show that an id is old, but never that it is the present one. Only the coordinators that are
//! active when a topic is deleted remove its offsets, so an offset can outlive its topic.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::topic_ids_in;
use redrive::log_dir::LogDir;
use redrive::log_dir::files::Uuid;
use redrive::replay::CommittedOffset;

use super::rows::Selected;
use super::selection::NAME_CHARS_MAX;
use crate::cluster::topic_ids;
use crate::diagnosis::temporary_mirror::TemporaryMirror;
use crate::input::coordinator::Coordinator;
use crate::input::manifest::Manifest;
use crate::output::text::{cut, first_few};

/// A topic's name, and its id if the commit has one.
type Topic = (String, Option<Uuid>);

fn topic_of(offset: &CommittedOffset) -> Topic {
    (offset.topic.clone(), offset.commit.topic_id.map(Uuid))
}

/// The topics of some offsets, compared with the present topics of those names.
#[derive(Default)]
pub(super) struct TopicCheck {
    earlier: BTreeSet<Topic>,
    unchecked: BTreeSet<Topic>,
}

impl TopicCheck {
    /// Checks the offsets of `groups`. If they are those of an earlier time, `present` has the groups as they are now.
    pub(super) fn new(
        groups: &[Selected],
        present: Option<&[Selected]>,
        mirror: Option<&TemporaryMirror>,
        dirs: &[LogDir],
    ) -> Self {
        let topics: BTreeSet<_> = groups.iter().flat_map(|it| &it.group.offsets).map(topic_of).collect();
        let names = || topics.iter().map(|(name, _)| name.as_str()).collect();
        let in_cluster = mirror.map(|mirror| topic_ids(&mirror.client, Some(names()))).unwrap_or_default();
        let in_files = ids_in_files(dirs);

        // Of the present offsets in each topic, the newest commit counts.
        let mut commits = Vec::from_iter(present.unwrap_or(groups).iter().flat_map(|it| &it.group.offsets));
        commits.sort_by_key(|offset| offset.commit.commit_timestamp_ms);
        let newest: BTreeMap<_, _> =
            commits.iter().filter_map(|it| Some((&it.topic, Uuid(it.commit.topic_id?)))).collect();

        let is_present = |name: &String, id: Uuid| {
            if let Some(current) = in_cluster.get(name) {
                return Some(*current == id);
            }
            // Files can be of different ages, so one id that differs is enough.
            let stored = in_files.get(name);
            let mut others = stored.into_iter().flatten().chain(newest.get(name));
            if others.any(|other| *other != id) { Some(false) } else { stored.map(|_| true) }
        };

        let mut check = Self::default();
        for (name, id) in topics {
            match id.and_then(|id| is_present(&name, id)) {
                Some(true) => continue,
                Some(false) => check.earlier.insert((name, id)),
                // Kafka serves a present offset without an id to any topic of that name, so a reset to it changes nothing.
                None if id.is_none() && present.is_none() => continue,
                None => check.unchecked.insert((name, id)),
            };
        }
        check
    }

    pub(super) fn remove_earlier(&self, groups: &mut [Selected]) {
        for Selected { group, .. } in groups {
            group.offsets.retain(|offset| !self.earlier.contains(&topic_of(offset)));
        }
    }

    /// The message about the offsets of earlier topics, if there are any.
    pub(super) fn problem(&self) -> Option<String> {
        (!self.earlier.is_empty()).then(|| {
            format!(
                "the offsets in {} belong to an earlier topic, which was deleted and created again; a reset to them can skip \
                 records, so --format csv leaves them out. Select other topics with --topic, and choose a position in the \
                 new one with kafka-consumer-groups.sh --reset-offsets",
                list(self.earlier.iter())
            )
        })
    }

    /// The message about the topics that could not be checked, if there are any.
    pub(super) fn caveat(&self) -> Option<String> {
        (!self.unchecked.is_empty()).then(|| {
            format!(
                "not checked: whether the offsets in {} belong to an earlier topic of that name, in which case a reset to \
                 them can skip records; compare any id with the TopicId of kafka-topics.sh --describe",
                list(self.unchecked.iter())
            )
        })
    }
}

/// The ids that brokers' files and mirrors' manifests give each topic name.
fn ids_in_files(dirs: &[LogDir]) -> BTreeMap<String, BTreeSet<Uuid>> {
    let mut ids = topic_ids_in(dirs);
    let manifests = dirs.iter().filter_map(|dir| Manifest::read(dir.root(), Coordinator::Group).ok()?);
    for (name, text) in manifests.flat_map(|manifest| manifest.cluster_topic_ids) {
        if let Ok(id) = text.parse() {
            ids.entry(name).or_default().insert(id);
        }
    }
    ids
}

fn list<'a>(topics: impl Iterator<Item = &'a Topic>) -> String {
    const NAMED_MAX: usize = 10;
    let names = topics.map(|(name, id)| {
        let id = id.map_or("committed without a topic id".to_owned(), |id| format!("topic id {id}"));
        format!("{} ({id})", cut(name, NAME_CHARS_MAX))
    });
    first_few(names, NAMED_MAX)
}
