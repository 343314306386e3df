//! Finds hanging transactions on a running cluster.
//!
//! It lists the open transactions of the partitions, and asks the coordinators about their producers. A transaction
//! that seems to need attention is a *suspect*, and its partition's leader must confirm that it is still open. Suspects
//! are checked a second time, in case a leader changed during the first round.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::time::Duration;

use kafka_protocol::ResponseError::{TopicAuthorizationFailed, UnknownTopicOrPartition};
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use redrive::internals::{ColdCollect, ColdSort};
use redrive::producer_state::OngoingTransaction;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use redrive::types::TopicPartition;

use super::coordinators::CoordinatorAnswers;
use crate::cluster::leaders::{Leaders, check_data, leaders};
use crate::cluster::partitions::{Confirmed, confirm, open_transactions};
use crate::cluster::{Bootstrap, ClusterError};
use crate::commands::find_hanging::advice::live_advice;
use crate::commands::find_hanging::args::FindHangingArgs;
use crate::commands::find_hanging::report::{
    FindingKind, HangingReport, Refused, TransactionFinding, TransactionOwner, coordinated_reason,
};
use crate::diagnosis::connection::Connection;
use crate::diagnosis::facts::Deadline;
use crate::diagnosis::hanging::{NO_OWNER, shown_id};
use crate::diagnosis::step::Step;
use crate::failure::{Failure, check_interrupt};
use crate::input::coordinator::Coordinator;
use crate::output::console::{Console, Style};
use crate::output::json::ErrorJson;
use crate::output::row::ranges;
use crate::output::text::{cut, now_ms};

/// The pause between the two checks, in which a change of leader reaches the metadata.
const PAUSE: Duration = Duration::from_millis(500);
/// The states in which a coordinator will still write markers.
const OPEN_STATES: [&str; 4] = ["Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence"];
/// The name of a topic that does not exist, for a test of whether ACLs may hide topics. A user who may describe every
/// topic is told that it does not exist. Any other user is denied.
const UNUSED_TOPIC: &str = "unused-by-redrive";

struct LiveCheck<'a> {
    args: &'a FindHangingArgs,
    leaders: Leaders<'a>,
    /// The number of partitions of `__transaction_state`.
    coordinator_partitions: NonZero<u32>,
    now_ms: i64,
    /// The partitions that could not be asked.
    failed: BTreeMap<TopicPartition, ClusterError>,
}

pub(in crate::commands::find_hanging) fn check(
    args: &FindHangingArgs,
    console: &mut Console,
) -> Result<HangingReport, Failure> {
    let client = &args.cluster.client(console)?;
    let (bootstrap, topology) = Bootstrap::connect(client, &[Coordinator::Transaction], &[], console)?;
    let mut check = LiveCheck {
        args,
        leaders: Leaders { client, bootstrap },
        coordinator_partitions: NonZero::new(topology.leaders.len() as u32).unwrap_or(NonZero::<u32>::MIN),
        now_ms: args.now.unwrap_or_else(now_ms),
        failed: BTreeMap::new(),
    };

    let selection = check.select();
    // An interrupt makes requests fail, so report it instead of their error.
    check_interrupt(&client.cancel)?;
    let (selected, hides_topics) = selection?;

    let mut partitions = 0;
    let mut open = Vec::new();
    for (name, answer) in check.leaders.ask(selected, open_transactions)? {
        match answer {
            Ok(found) => {
                partitions += 1;
                open.extend(found.into_iter().map(|transaction| (name.clone(), transaction)));
            }
            Err(error) => {
                check.failed.insert(name, error);
            }
        }
    }

    let transactions = open.iter().map(|(_, transaction)| *transaction).collect();
    let mut findings = check.round(open)?;
    // An undecided transaction is not checked again, because its requests have already used up their timeout.
    let suspects = findings.extract_if(.., |finding| finding.kind != FindingKind::Undecided);
    let suspects: Vec<_> = suspects.map(|finding| (finding.partition, finding.transaction)).collect();
    if !suspects.is_empty() {
        client.sleep(PAUSE);
        findings.extend(check.round(suspects)?);
    }

    findings.cold_sort_by(|a, b| {
        (&a.partition, a.transaction.first_offset).cmp(&(&b.partition, b.transaction.first_offset))
    });
    let connection = Connection::new(client, &args.cluster);
    for finding in &mut findings {
        let remedy = live_advice(finding, &connection);
        finding.remedy.extend(remedy);
    }

    warn(&check.failed, hides_topics, console);
    let refused =
        check.failed.into_iter().map(|(name, error)| Refused::new(name, ErrorJson::unavailable(error)));
    Ok(HangingReport {
        cluster_id: Some(topology.cluster_id),
        is_moving: true,
        now_ms: check.now_ms,
        partitions,
        open: transactions,
        refused: refused.collect(),
        coverage: Vec::new(),
        missing: 0,
        hides_topics,
        findings,
    })
}

impl LiveCheck<'_> {
    /// Returns the partitions to check, and whether ACLs may hide others.
    fn select(&mut self) -> Result<(Vec<TopicPartition>, bool), Failure> {
        let wanted = self.args.topic.as_deref();
        let metadata = self.leaders.metadata(wanted.map(|topic| [topic].into()))?;
        for topic in metadata.topics.iter().filter(|topic| topic.error_code != UnknownTopicOrPartition.code())
        {
            let name = topic.name.as_ref().map_or("", |name| name.as_str());
            check_data(topic.error_code)
                .map_err(|error| error.map(|text| format!("cannot check topic {name}: {text}")))?;
        }

        let selected: Vec<_> =
            leaders(&metadata).map(|(name, _)| name).filter(|name| self.args.selects(name)).collect();
        let mut hides_topics = false;
        if wanted.is_none() {
            let unused = self.leaders.metadata(Some([UNUSED_TOPIC].into()))?;
            hides_topics =
                unused.topics.iter().any(|topic| topic.error_code == TopicAuthorizationFailed.code());
        }
        if selected.is_empty() && !hides_topics {
            let cause = "the cluster has no such data partition; check --topic and --partition";
            return Err(Failure::Input(format!("nothing was checked: {cause}")));
        }
        Ok((selected, hides_topics))
    }

    /// Asks the coordinators about transactions that were open. Returns a finding for each suspect that is still open
    /// afterwards.
    fn round(
        &mut self,
        open: Vec<(TopicPartition, OngoingTransaction)>,
    ) -> Result<Vec<TransactionFinding>, Failure> {
        let producer_ids: BTreeSet<_> =
            open.iter().map(|(_, transaction)| transaction.producer_id.0).cold_collect();
        if producer_ids.is_empty() {
            return Ok(Vec::new());
        }
        let coordinators =
            CoordinatorAnswers::ask(&mut self.leaders, self.coordinator_partitions, &producer_ids)?;

        let mut findings: Vec<_> = open
            .into_iter()
            .filter_map(|(name, transaction)| self.diagnose(name, transaction, &coordinators))
            .collect();
        self.retain_still_open(&mut findings)?;

        // An unavailable coordinator matters only if some producer id was not found at the other coordinators.
        if findings.iter().any(|finding| finding.owner.is_none()) {
            self.failed.extend(coordinators.unavailable);
        }
        Ok(findings)
    }

    /// Asks the leaders again, removes the findings whose transactions have ended, and adds the partition's offsets to
    /// the others. If a leader does not answer, its findings become undecided.
    fn retain_still_open(&mut self, findings: &mut Vec<TransactionFinding>) -> Result<(), Failure> {
        let confirmed =
            self.leaders.ask(findings.iter().map(|finding| finding.partition.clone()), confirm)?;
        findings.retain_mut(|finding| match &confirmed[&finding.partition] {
            Ok(Confirmed { open, offsets }) => {
                let OngoingTransaction { producer_id, first_offset, .. } = finding.transaction;
                finding.offsets = Some(*offsets);
                // Look for the transaction itself, not at the last stable offset. Retention can move that offset past
                // the start of a transaction that is still open.
                open.iter().any(|now| (now.producer_id, now.first_offset) == (producer_id, first_offset))
            }
            Err(error) => {
                self.failed.insert(finding.partition.clone(), error.clone());
                finding.kind = FindingKind::Undecided;
                finding.reason = "its leader could not confirm that it is still open".to_owned();
                true
            }
        });
        Ok(())
    }

    /// Returns the finding for an open transaction, or `None` if it needs no attention.
    fn diagnose(
        &self,
        partition: TopicPartition,
        transaction: OngoingTransaction,
        coordinators: &CoordinatorAnswers,
    ) -> Option<TransactionFinding> {
        let owner = coordinators.owners.get(&transaction.producer_id.0);
        let mut remedy = Vec::new();
        let (kind, reason) = match owner {
            Some(owner) => self.diagnose_owned(&partition, owner)?,
            None if !coordinators.unavailable.is_empty() => {
                let numbers =
                    ranges(&coordinators.unavailable.keys().map(|name| name.partition).cold_collect());
                let cause =
                    format!("a partition of {TRANSACTION_STATE_TOPIC} that could not be asked: {numbers}");
                (FindingKind::Undecided, format!("its transactional id may be in {cause}"))
            }
            None if coordinators.hides_ids => {
                remedy.push(Step::new(grant("a DESCRIBE ACL on the transactional id '*'")));
                (
                    FindingKind::Undecided,
                    "its transactional id may be one that the user may not describe".to_owned(),
                )
            }
            None if coordinators.hides_acls => {
                remedy.push(Step::new(grant("a DESCRIBE ACL on the cluster, to read the ACLs")));
                (
                    FindingKind::Undecided,
                    "its transactional id may be hidden by an ACL that the user cannot read".to_owned(),
                )
            }
            None => (FindingKind::Hanging, NO_OWNER.to_owned()),
        };

        let deadline = if kind == FindingKind::Hanging { None } else { owner.map(deadline) };
        let owner = owner.map(|owner| TransactionOwner {
            id: owner.transactional_id.as_bytes().to_vec(),
            state: owner.transaction_state.to_string(),
        });
        Some(TransactionFinding {
            owner,
            deadline,
            remedy,
            ..TransactionFinding::new(kind, partition, transaction, reason)
        })
    }

    /// Classifies a transaction whose producer id belongs to the transactional id `owner`.
    fn diagnose_owned(
        &self,
        partition: &TopicPartition,
        owner: &TransactionState,
    ) -> Option<(FindingKind, String)> {
        let id = shown_id(owner.transactional_id.as_bytes());
        let state = format!("transactional id {id} is {}", cut(&owner.transaction_state, 40));
        let includes_partition = owner.topics.iter().any(|topic| {
            topic.topic.as_str() == partition.topic && topic.partitions.contains(&partition.partition)
        });
        if !OPEN_STATES.contains(&owner.transaction_state.as_str()) {
            Some((FindingKind::Hanging, state))
        } else if !includes_partition {
            Some((FindingKind::Hanging, format!("{state}, but not in {partition}")))
        } else {
            // The producer chooses the timestamps of its records, so they do not show the transaction's age.
            let deadline = deadline(owner);
            let kind = FindingKind::of_coordinated(deadline, self.now_ms, self.args.max_transaction_timeout)?;
            Some((kind, coordinated_reason(&state, deadline, self.now_ms)))
        }
    }
}

fn deadline(owner: &TransactionState) -> Deadline {
    Deadline {
        start_ms: owner.transaction_start_time_ms,
        timeout_ms: owner.transaction_timeout_ms,
        is_decided: owner.transaction_state.as_str() != "Ongoing",
    }
}

/// Reports what could not be checked. It writes one line per cause, because a broker that is down has thousands of
/// partitions.
fn warn(failed: &BTreeMap<TopicPartition, ClusterError>, hides_topics: bool, console: &mut Console) {
    let mut by_cause = BTreeMap::<_, Vec<_>>::new();
    for (name, error) in failed {
        by_cause.entry(error.to_string()).or_default().push(name);
    }
    for (cause, names) in by_cause {
        let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
        console.say(Style::Bad, format!("cannot check {}{others}: {cause}", names[0]));
    }
    if hides_topics {
        console.say(
            Style::Bad,
            format!(
                "the user may not see every topic; pass --topic, {}",
                grant("a READ ACL on the topic '*'")
            ),
        );
    }
}

/// The advice to add an ACL on a resource that all users share, with a warning about its side effect.
fn grant(acl: &str) -> String {
    format!(
        "check as a super user, or add {acl}; under allow.everyone.if.no.acl.found, a resource's first ACL locks out \
         every other user"
    )
}
