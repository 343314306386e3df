//! Sends requests to the leaders of many partitions, and retries while the leaders change.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::time::Instant;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::MetadataResponse;
use redrive::internals::ColdCollect;
use redrive::types::TopicPartition;

use super::client::{Broker, Client};
use super::error::ClusterError;
use super::topology::{Bootstrap, Leader, broker_addresses};
use crate::failure::{Failure, check_interrupt};
use crate::parallel::parallel_map;

/// The number of threads does not depend on the cores, because these threads mostly wait for brokers.
const THREADS: NonZero<usize> = NonZero::new(16).unwrap();
/// The most partitions in one request. Each partition can have thousands of producers.
const PARTITIONS_PER_REQUEST: usize = 200;

/// The result of a whole request, or of one partition in it.
pub(crate) type LeaderAnswer<T> = Result<T, ClusterError>;
/// A result for each partition.
pub(crate) type LeaderAnswers<T> = BTreeMap<TopicPartition, LeaderAnswer<T>>;
/// The partitions that one broker leads, sorted.
pub(crate) type LedPartitions = [(TopicPartition, Leader)];

pub(crate) struct Leaders<'a> {
    pub(crate) client: &'a Client,
    pub(crate) bootstrap: Bootstrap<'a>,
}

impl Leaders<'_> {
    /// Describes these topics, or all that the user may see. Creates none.
    pub(crate) fn metadata(&mut self, topics: Option<BTreeSet<&str>>) -> LeaderAnswer<MetadataResponse> {
        self.client.retry(|| self.bootstrap.ask_any(|broker| broker.metadata(topics.clone())))
    }

    /// Calls `request` for the partitions of each leader, and repeats it for those that fail with a retriable error.
    /// `request` can fail as a whole, or for single partitions. Returns an answer or the last error for every
    /// partition.
    pub(crate) fn ask<T: Send>(
        &mut self,
        partitions: impl IntoIterator<Item = TopicPartition>,
        request: impl Fn(&mut Broker<'_>, &LedPartitions) -> LeaderAnswer<LeaderAnswers<T>> + Sync,
    ) -> Result<LeaderAnswers<T>, Failure> {
        let mut answers = LeaderAnswers::new();
        let mut first_failure = None;
        let mut pending: BTreeSet<_> = partitions.into_iter().cold_collect();
        while !pending.is_empty() {
            let client = self.client;
            let by_leader = self.group(&pending, &mut answers);
            let replies = parallel_map(&by_leader, THREADS, |(address, led)| {
                ask_leader(&mut client.broker(address), led, &request)
            });
            answers.extend(replies.into_iter().flatten());
            check_interrupt(&client.cancel)?;

            let since = *first_failure.get_or_insert_with(Instant::now);
            pending.retain(|name| answers[name].as_ref().is_err_and(|error| client.may_retry(error, since)));
            if !pending.is_empty() {
                client.back_off(since);
            }
        }
        Ok(answers)
    }

    /// Groups partitions by the address of their leader, and records an error for those that have none.
    fn group<T>(
        &mut self,
        partitions: &BTreeSet<TopicPartition>,
        answers: &mut LeaderAnswers<T>,
    ) -> Vec<(String, Vec<(TopicPartition, Leader)>)> {
        let topics: BTreeSet<_> = partitions.iter().map(|name| &*name.topic).cold_collect();
        let metadata = match self.bootstrap.ask_any(|broker| broker.metadata(Some(topics.clone()))) {
            Ok(metadata) => metadata,
            Err(error) => {
                answers.extend(partitions.iter().map(|name| (name.clone(), Err(error.clone()))));
                return Vec::new();
            }
        };
        let addresses = broker_addresses(&metadata);
        let leader_of = leaders(&metadata).cold_collect::<BTreeMap<_, _>>();

        let mut by_leader = BTreeMap::<String, Vec<_>>::new();
        for name in partitions {
            let Some(leader) = leader_of.get(name) else {
                answers.insert(name.clone(), Err(retriable("it is no longer in the metadata")));
                continue;
            };
            let Some(address) = addresses.get(&leader.id) else {
                answers.insert(name.clone(), Err(retriable("it has no leader; start one of its replicas")));
                continue;
            };
            by_leader.entry(address.clone()).or_default().push((name.clone(), *leader));
        }
        by_leader.into_iter().collect()
    }
}

/// Asks one leader about its partitions, with as many requests as that takes. Returns an answer for each partition.
fn ask_leader<T>(
    broker: &mut Broker<'_>,
    led: &LedPartitions,
    request: &impl Fn(&mut Broker<'_>, &LedPartitions) -> LeaderAnswer<LeaderAnswers<T>>,
) -> Vec<(TopicPartition, LeaderAnswer<T>)> {
    let mut replies = Vec::new();
    let mut failure: Option<ClusterError> = None;
    for chunk in led.chunks(PARTITIONS_PER_REQUEST) {
        let mut reply = LeaderAnswers::new();
        // A broker that has failed is not asked again, because each further request would cost a timeout.
        if failure.is_none() {
            match request(broker, chunk) {
                Ok(answers) => reply = answers,
                Err(error) => failure = Some(error),
            }
        }

        for (name, _) in chunk {
            let answer = match (reply.remove(name), &failure) {
                (Some(answer), _) => answer,
                (None, Some(error)) => Err(error.clone()),
                (None, None) => Err(retriable("the leader's response omits it")),
            };
            replies.push((name.clone(), answer));
        }
    }
    replies
}

/// Each partition in the metadata, with its leader.
pub(crate) fn leaders(metadata: &MetadataResponse) -> impl Iterator<Item = (TopicPartition, Leader)> {
    metadata.topics.iter().flat_map(|topic| {
        let name = topic.name.as_ref().map_or("", |name| name.as_str());
        topic
            .partitions
            .iter()
            .map(move |one| (TopicPartition::new(name, one.partition_index), Leader::from(one)))
    })
}

/// Converts the error code of a data partition or topic.
pub(crate) fn check_data(code: i16) -> LeaderAnswer<()> {
    if code == ResponseError::TopicAuthorizationFailed.code() {
        return Err(ClusterError::Fatal("the user may not read the topic; add a READ ACL on it".to_owned()));
    }
    ClusterError::check(code)
}

pub(crate) fn retriable(reason: &str) -> ClusterError {
    ClusterError::Retriable(reason.to_owned())
}
