//! Finds the offsets and transactional ids that a live coordinator holds, but that a replica of its log no longer has.
//!
//! Only the leader's log is copied, to a temporary directory called the mirror. A record has the same log offset on
//! every replica. So a follower has a key if the key's latest record is at or after that follower's log start offset.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::Path;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    DescribeTransactionsRequest, GroupId, ListGroupsRequest, ListTransactionsRequest, OffsetFetchRequest,
    TransactionalId,
};
use redrive::internals::ColdCollect;
use redrive::transaction_log::partition_for;
use redrive::types::TopicPartition;

use crate::cluster::{Bootstrap, Broker, Client, ClusterError};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::mirror::{self, Scope};
use crate::output::console::Console;
use crate::parallel::threads_or_cores;
use crate::process::memory::map_budget;

/// A name that no group, transactional id or topic has, for a test of the ACLs. Kafka silently leaves out of a listing
/// whatever the user may not describe. Only a user who may describe everything gets an answer about this name, so a
/// denial shows that a listing may be incomplete.
const UNUSED_NAME: &str = "unused-by-redrive";
const GROUPS_PER_REQUEST: usize = 100;

/// A committed offset, or a transactional id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// The group or the transactional id.
    pub(super) name: String,
    /// The partition that a group has committed an offset for. `None` for a transactional id.
    consumed: Option<TopicPartition>,
}

/// The property of a key that decides its remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// An id without an open transaction.
    IdleId,
    OpenId,
    ConsumerOffset,
    /// An offset of a group with the Streams rebalance protocol (KIP-1071).
    StreamsOffset,
}

pub(super) type Keys = BTreeMap<Key, Kind>;

/// The part of a coordinator's state to compare.
pub(super) struct Comparison<'a> {
    pub(super) client: &'a Client,
    pub(super) of: Coordinator,
    /// The partitions of the coordinator's topic, each with the highest log start offset of its replicas.
    pub(super) starts: &'a BTreeMap<i32, i64>,
    /// If there are any, only these groups are compared.
    pub(super) groups: &'a [String],
}

impl Comparison<'_> {
    /// Returns the keys that some replica lacks. It creates or updates the temporary mirror in `mirror`.
    ///
    /// The coordinators are asked before the log is copied, so that no key is missing only because it is newer than the
    /// copy. They are asked again afterwards, so that no key is missing only because it was deleted in between.
    pub(super) fn run(&self, mirror: &Path, console: &mut Console) -> Result<Keys, Failure> {
        let mut keys = self.client.retry_and_warn(console, || self.ask_coordinators())?;
        let scope = Scope { coordinators: &[self.of], groups: self.groups, ..Scope::default() };
        mirror::copy(self.client, mirror, scope, console)?;
        self.remove_logged(mirror, &mut keys)?;
        if !keys.is_empty() {
            let later = self.client.retry_and_warn(console, || self.ask_coordinators())?;
            keys.retain(|key, _| later.contains_key(key));
        }
        Ok(keys)
    }

    /// Returns the keys that the coordinators hold for the partitions in `starts`.
    fn ask_coordinators(&self) -> Result<Keys, ClusterError> {
        let topology = Bootstrap::new(self.client, &[self.of]).topology()?;
        let partition_count = NonZero::new(topology.leaders.len() as u32).unwrap_or(NonZero::<u32>::MIN);
        let leader_of = |partition: i32| topology.leaders.get(partition as usize).map(|leader| leader.id);
        let leaders: BTreeSet<_> = self.starts.keys().map(|partition| leader_of(*partition)).cold_collect();

        let mut keys = Keys::new();
        for leader in leaders {
            let Some(address) = leader.and_then(|id| topology.brokers.get(&id)) else {
                return Err(ClusterError::Retriable(format!(
                    "a partition of {} has no leader",
                    self.of.topic()
                )));
            };

            let broker = &mut self.client.broker(address);
            // A broker lists the groups or ids of every partition that it leads, but only some partitions are compared.
            let is_wanted = |name: &str| {
                let partition = partition_for(name.as_bytes(), partition_count);
                self.starts.contains_key(&partition) && leader_of(partition) == leader
            };
            match self.of {
                Coordinator::Transaction => {
                    let ids = list_transactional_ids(broker)?.into_iter().filter(|(id, _)| is_wanted(id));
                    keys.extend(ids.map(|(name, kind)| (Key { name, consumed: None }, kind)));
                }
                Coordinator::Group => {
                    let (mut groups, streams_groups) = match self.groups {
                        [] => list_groups(broker)?,
                        named => (named.to_vec(), BTreeSet::new()),
                    };
                    groups.retain(|group| is_wanted(group));
                    for key in fetch_offsets(broker, &groups)? {
                        let is_streams = streams_groups.contains(&key.name);
                        keys.insert(key, if is_streams { Kind::StreamsOffset } else { Kind::ConsumerOffset });
                    }
                }
            }
        }
        Ok(keys)
    }

    /// Removes from `keys` those that every replica has in its log. It loads one partition at a time, so it needs only
    /// the memory of the largest.
    fn remove_logged(&self, mirror: &Path, keys: &mut Keys) -> Result<(), Failure> {
        let threads = threads_or_cores(None);
        for (&partition, &start) in self.starts {
            let replay =
                redrive::replay(mirror)?.skip_refused().topic(self.of.topic()).partitions([partition]);
            let replay =
                replay.threads(threads).memory_budget_by_threads(|threads| map_budget(None, threads));
            let refused = |error: &redrive::Error| Failure::Input(error.to_string());
            match self.of {
                Coordinator::Transaction => {
                    for outcome in &replay.run()?.partitions {
                        let (map, _) = outcome.result.as_ref().map_err(refused)?;
                        keys.retain(|key, _| {
                            let is_logged =
                                matches!(map.get(&key.name), Ok(Some(entry)) if entry.offset().0 >= start);
                            !is_logged
                        });
                    }
                }
                Coordinator::Group => {
                    for outcome in &replay.run_offsets()?.partitions {
                        let (map, _) = outcome.result.as_ref().map_err(refused)?;
                        keys.retain(|Key { name, consumed }, _| {
                            let commit =
                                consumed.as_ref().and_then(|of| map.get(name, &of.topic, of.partition));
                            let is_logged = commit.is_some_and(|commit| commit.log_offset.0 >= start);
                            !is_logged
                        });
                    }
                }
            }
        }
        Ok(())
    }
}

/// The error for a user whose ACLs may hide some of the groups, topics or transactional ids.
fn describe_denied(noun: &str) -> ClusterError {
    ClusterError::Fatal(format!("the user may not describe every {noun}"))
}

fn list_transactional_ids(broker: &mut Broker<'_>) -> Result<Vec<(String, Kind)>, ClusterError> {
    // First test that the ACLs hide no id, as `UNUSED_NAME` explains. The ranges are the versions of a request.
    let unused = vec![TransactionalId(UNUSED_NAME.into())];
    let test = broker.call(&DescribeTransactionsRequest::default().with_transactional_ids(unused), 0..=0)?;
    let denied = ResponseError::TransactionalIdAuthorizationFailed.code();
    if test.transaction_states.iter().any(|state| state.error_code == denied) {
        return Err(describe_denied("transactional id"));
    }

    let listed = broker.call(&ListTransactionsRequest::default(), 0..=0)?;
    broker.throttle(listed.throttle_time_ms);
    ClusterError::check(listed.error_code)?;
    let ids = listed.transaction_states.iter().map(|state| {
        let is_idle =
            ["Empty", "CompleteCommit", "CompleteAbort"].contains(&state.transaction_state.as_str());
        (state.transactional_id.to_string(), if is_idle { Kind::IdleId } else { Kind::OpenId })
    });
    Ok(ids.collect())
}

/// Returns all groups, and those with the Streams protocol.
fn list_groups(broker: &mut Broker<'_>) -> Result<(Vec<String>, BTreeSet<String>), ClusterError> {
    // First test that the ACLs hide no group.
    let unused = OffsetFetchRequestGroup::default().with_group_id(GroupId(UNUSED_NAME.into()));
    let request = OffsetFetchRequest::default().with_groups(vec![unused.with_topics(Some(Vec::new()))]);
    let denied = ResponseError::GroupAuthorizationFailed.code();
    if broker.call(&request, 8..=9)?.groups.iter().any(|group| group.error_code == denied) {
        return Err(describe_denied("group"));
    }

    let listed = broker.call(&ListGroupsRequest::default(), 0..=4)?;
    broker.throttle(listed.throttle_time_ms);
    ClusterError::check(listed.error_code)?;
    let all = listed.groups.iter().map(|group| group.group_id.to_string());
    let streams = listed.groups.iter().filter(|group| group.protocol_type.as_str() == "streams");
    Ok((all.collect(), streams.map(|group| group.group_id.to_string()).cold_collect()))
}

/// Returns a key for each offset that the groups have committed.
fn fetch_offsets(broker: &mut Broker<'_>, groups: &[String]) -> Result<Vec<Key>, ClusterError> {
    // First test that the ACLs hide no topic, because Kafka would leave its offsets out.
    let denied = ResponseError::TopicAuthorizationFailed.code();
    if broker.metadata(Some([UNUSED_NAME]))?.topics.iter().any(|topic| topic.error_code == denied) {
        return Err(describe_denied("topic"));
    }

    let mut keys = Vec::new();
    for groups in groups.chunks(GROUPS_PER_REQUEST) {
        let all_topics = |id: &String| {
            OffsetFetchRequestGroup::default().with_group_id(GroupId(id.clone().into())).with_topics(None)
        };
        let request = OffsetFetchRequest::default().with_groups(groups.iter().map(all_topics).collect());
        let response = broker.call(&request, 8..=9)?;
        broker.throttle(response.throttle_time_ms);
        if response.groups.len() != groups.len() {
            return Err(ClusterError::Retriable("the coordinator's response omits a group".to_owned()));
        }
        for group in response.groups {
            match ResponseError::try_from_code(group.error_code) {
                // A share group has no offsets here.
                Some(ResponseError::GroupIdNotFound) => {}
                Some(ResponseError::GroupAuthorizationFailed) => return Err(describe_denied("group")),
                _ => ClusterError::check(group.error_code)?,
            }
            for topic in &group.topics {
                for partition in topic.partitions.iter().filter(|partition| partition.committed_offset >= 0) {
                    let consumed = TopicPartition::new(topic.name.as_str(), partition.partition_index);
                    keys.push(Key { name: group.group_id.to_string(), consumed: Some(consumed) });
                }
            }
        }
    }
    Ok(keys)
}
