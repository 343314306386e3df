//! Asks the transaction coordinators which transactional ids own certain producer ids.
//!
//! A producer id without an owner means a hanging transaction, so an incomplete answer must be noticed. But
//! ListTransactions silently omits two things:
//!
//! - The ids in partitions that a broker has not started to load. So the check describes an unused id of each
//!   partition, before and after the listing. That fails unless the partition is loaded.
//! - The ids that the user may not describe. A user who may describe only some ids is denied the unused ids too. But an
//!   id with ACLs of its own could be hidden from any user, so the check also describes each id that an ACL names.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use kafka_protocol::ResponseError::{
    SecurityDisabled, TransactionalIdAuthorizationFailed, TransactionalIdNotFound,
};
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use kafka_protocol::messages::{
    DescribeAclsRequest, DescribeTransactionsRequest, ListTransactionsRequest, TransactionalId,
};
use redrive::internals::ColdCollect;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use redrive::types::TopicPartition;

use crate::cluster::leaders::{LeaderAnswer, LeaderAnswers, Leaders, LedPartitions, retriable};
use crate::cluster::{Broker, ClusterError};
use crate::failure::Failure;

/// Codes in ACL filters: a resource type, a pattern type, and the wildcard of every enumeration.
const TRANSACTIONAL_ID_RESOURCE: i8 = 5;
const PREFIXED: i8 = 4;
const ANY: i8 = 1;

/// The combined answers of all coordinators.
#[derive(Default)]
pub(super) struct CoordinatorAnswers {
    /// The state of the transactional id that owns each producer id.
    pub(super) owners: BTreeMap<i64, TransactionState>,
    /// The partitions of `__transaction_state` that could not be asked.
    pub(super) unavailable: BTreeMap<TopicPartition, ClusterError>,
    /// The user may not describe every transactional id.
    pub(super) hides_ids: bool,
    /// The user may not read the ACLs, so it is unknown whether they hide an id.
    pub(super) hides_acls: bool,
}

/// The answer for one partition of `__transaction_state`.
#[derive(Default)]
struct StatePartitionAnswer {
    owners: Vec<TransactionState>,
    hides_ids: bool,
}

impl CoordinatorAnswers {
    pub(super) fn ask(
        leaders: &mut Leaders<'_>,
        partitions: NonZero<u32>,
        producer_ids: &BTreeSet<i64>,
    ) -> Result<Self, Failure> {
        // Find an unused transactional id for each partition, by trying names until one hashes to each.
        let mut unused = BTreeMap::new();
        for id in (0_u64..).map(|n| format!("unused-by-redrive-{n}")) {
            unused.entry(partition_for(id.as_bytes(), partitions)).or_insert(TransactionalId(id.into()));
            if unused.len() == partitions.get() as usize {
                break;
            }
        }

        let query = Query { partitions, producer_ids, unused };
        let names = query.unused.keys().map(|&number| TopicPartition::new(TRANSACTION_STATE_TOPIC, number));
        let mut all = Self::default();
        for (name, answer) in leaders.ask(names, |broker, led| query.send(broker, led))? {
            match answer {
                Ok(found) => {
                    all.hides_ids |= found.hides_ids;
                    all.owners.extend(found.owners.into_iter().map(|owner| (owner.producer_id.0, owner)));
                }
                Err(error) => {
                    all.unavailable.insert(name, error);
                }
            }
        }

        // Before a producer id is taken to have no owner, rule out that an ACL hides its owner.
        if !all.hides_ids && producer_ids.iter().any(|id| !all.owners.contains_key(id)) {
            match leaders.client.retry(|| leaders.bootstrap.ask_any(has_denied_id)) {
                Ok(is_denied) => all.hides_ids = is_denied,
                Err(_) => all.hides_acls = true,
            }
        }
        Ok(all)
    }
}

/// Whether an ACL on a name or prefix keeps the user from describing some id.
fn has_denied_id(broker: &mut Broker<'_>) -> LeaderAnswer<bool> {
    // A server without this API has no ACLs.
    if !broker.supports::<DescribeAclsRequest>(0..=i16::MAX)? {
        return Ok(false);
    }
    let request = DescribeAclsRequest::default()
        .with_resource_type_filter(TRANSACTIONAL_ID_RESOURCE)
        .with_resource_name_filter(None)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_pattern_type_filter(ANY)
        .with_operation(ANY)
        .with_permission_type(ANY);
    let response = broker.call(&request, 1..=3)?;
    if response.error_code == SecurityDisabled.code() {
        return Ok(false);
    }
    ClusterError::check(response.error_code)?;

    // Test each name that an ACL mentions, and for a prefix an unused id that starts with it.
    let ids = response.resources.iter().map(|resource| {
        let suffix = if resource.pattern_type == PREFIXED { "unused-by-redrive" } else { "" };
        TransactionalId(format!("{}{suffix}", resource.resource_name).into())
    });
    // Kafka checks the ACLs first, so this broker need not be their coordinator.
    let states = describe(broker, ids.cold_collect::<BTreeSet<_>>().into_iter().collect())?;
    Ok(states.iter().any(|state| state.error_code == TransactionalIdAuthorizationFailed.code()))
}

struct Query<'a> {
    partitions: NonZero<u32>,
    producer_ids: &'a BTreeSet<i64>,
    /// An unused transactional id for each partition.
    unused: BTreeMap<i32, TransactionalId>,
}

impl Query<'_> {
    fn send(
        &self,
        broker: &mut Broker<'_>,
        led: &LedPartitions,
    ) -> LeaderAnswer<LeaderAnswers<StatePartitionAnswer>> {
        // Describe the unused ids, list the ids that have these producer ids, and then describe both.
        let unused: Vec<_> = led.iter().map(|(name, _)| self.unused[&name.partition].clone()).collect();
        let mut states = describe(broker, unused.clone())?;
        let filter = self.producer_ids.iter().map(|&id| id.into()).collect();
        let listed =
            broker.call(&ListTransactionsRequest::default().with_producer_id_filters(filter), 0..=0)?;
        ClusterError::check(listed.error_code)?;
        let ids = listed.transaction_states.into_iter().map(|one| one.transactional_id);
        states.extend(describe(broker, ids.chain(unused).collect())?);

        let mut answers: LeaderAnswers<_> =
            led.iter().map(|(name, _)| (name.clone(), Ok(StatePartitionAnswer::default()))).cold_collect();
        for state in states {
            let number = partition_for(state.transactional_id.as_bytes(), self.partitions);
            let Some(answer) = answers.get_mut(&TopicPartition::new(TRANSACTION_STATE_TOPIC, number)) else {
                continue;
            };
            let Ok(partition) = answer else { continue };
            match state.error_code {
                code if code == TransactionalIdNotFound.code() => {}
                code if code == TransactionalIdAuthorizationFailed.code() => partition.hides_ids = true,
                code => match ClusterError::check(code) {
                    Ok(()) => partition.owners.push(state),
                    Err(error) => *answer = Err(error),
                },
            }
        }
        Ok(answers)
    }
}

fn describe(broker: &mut Broker<'_>, ids: Vec<TransactionalId>) -> LeaderAnswer<Vec<TransactionState>> {
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let response = broker.call(&request, 0..=0)?;
    broker.throttle(response.throttle_time_ms);
    let states = response.transaction_states;
    let answered: BTreeSet<_> = states.iter().map(|state| &state.transactional_id).cold_collect();
    let is_complete = request.transactional_ids.iter().all(|id| answered.contains(id));
    if is_complete { Ok(states) } else { Err(retriable("the coordinator's response omits an id")) }
}
