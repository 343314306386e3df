//! The transactional ids that have certain producer ids.
//!
//! ListTransactions silently omits the partitions that a broker has not started to load, and the ids that the user may
//! not describe. Describing an unused id of each partition, before and after, reveals both.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use kafka_protocol::ResponseError::{TransactionalIdAuthorizationFailed, TransactionalIdNotFound};
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use kafka_protocol::messages::{DescribeTransactionsRequest, ListTransactionsRequest, TransactionalId};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use redrive::types::TopicPartition;

use super::leaders::{Answer, Answers, Leaders, Led, retriable};
use crate::cluster::{Broker, ClusterError};
use crate::failure::Failure;

#[derive(Default)]
pub(super) struct Coordinators {
    /// By producer id.
    pub(super) owners: BTreeMap<i64, TransactionState>,
    pub(super) unavailable: BTreeMap<TopicPartition, ClusterError>,
    /// The user may not describe every transactional id.
    pub(super) hides_ids: bool,
}

#[derive(Default)]
struct Partition {
    owners: Vec<TransactionState>,
    hides_ids: bool,
}

impl Coordinators {
    pub(super) fn ask(
        leaders: &mut Leaders<'_>,
        partitions: NonZero<u32>,
        producer_ids: &BTreeSet<i64>,
    ) -> Result<Self, Failure> {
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
                Err(error) => drop(all.unavailable.insert(name, error)),
            }
        }
        Ok(all)
    }
}

struct Query<'a> {
    partitions: NonZero<u32>,
    producer_ids: &'a BTreeSet<i64>,
    /// By partition.
    unused: BTreeMap<i32, TransactionalId>,
}

impl Query<'_> {
    fn send(&self, broker: &mut Broker<'_>, led: &Led) -> Answer<Answers<Partition>> {
        let unused: Vec<_> = led.iter().map(|(name, _)| self.unused[&name.partition].clone()).collect();
        let mut states = describe(broker, unused.clone())?;
        let filter = self.producer_ids.iter().map(|&id| id.into()).collect();
        let listed =
            broker.call(&ListTransactionsRequest::default().with_producer_id_filters(filter), 0..=0)?;
        ClusterError::check(listed.error_code)?;
        let ids = listed.transaction_states.into_iter().map(|one| one.transactional_id);
        states.extend(describe(broker, ids.chain(unused).collect())?);
        let mut answers: Answers<_> =
            led.iter().map(|(name, _)| (name.clone(), Ok(Partition::default()))).collect();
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

fn describe(broker: &mut Broker<'_>, ids: Vec<TransactionalId>) -> Answer<Vec<TransactionState>> {
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let states = broker.call(&request, 0..=0)?.transaction_states;
    let answered: BTreeSet<_> = states.iter().map(|state| &state.transactional_id).collect();
    let is_complete = request.transactional_ids.iter().all(|id| answered.contains(id));
    if is_complete { Ok(states) } else { Err(retriable("the coordinator's response omits an id")) }
}
