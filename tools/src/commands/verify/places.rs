//! Transactional ids against the partitions that they lie in.

use std::num::NonZero;

use redrive::inspect::verify::Severity;
use redrive::transaction_log::decode_utf8;
use redrive::types::TopicPartition;
use serde_json::json;

use super::finding::{RuleFinding, fields};
use super::transactions::Check;
use crate::commands::find_hanging::{Coordinators, TRANSACTION_STATE};
use crate::output::text::{count, cut};

/// Longest id in a sentence, in characters.
const ID_CHARS_MAX: usize = 100;

/// How many partitions the transaction log has.
#[derive(Clone, Copy, Debug)]
pub(super) enum PartitionCount {
    Told(NonZero<u32>),
    /// The highest that is there plus one: it has more if the others lie elsewhere.
    Seen(NonZero<u32>),
}

impl PartitionCount {
    pub(super) fn number(self) -> NonZero<u32> {
        let (Self::Told(number) | Self::Seen(number)) = self;
        number
    }

    /// Whether all partitions are there for sure.
    pub(super) fn is_complete(self, coordinators: &Coordinators) -> bool {
        let is_proven = match self {
            Self::Told(_) => true,
            Self::Seen(number) => coordinators.partitions_by_ids() == Some(number.get()),
        };
        is_proven && coordinators.missing().is_empty()
    }
}

impl Check<'_> {
    /// Ids that lie in a partition in which no coordinator looks for them.
    pub(super) fn places(&mut self, count_of: PartitionCount) {
        let coordinators = &self.evidence.coordinators;
        let number = count_of.number().get();
        let how = match count_of {
            PartitionCount::Told(_) => "by --transaction-partitions",
            PartitionCount::Seen(_) => {
                let (ids, misplaced) = coordinators
                    .partitions()
                    .fold((0, 0), |(ids, misplaced), (_, one)| (ids + one.ids, misplaced + one.misplaced));
                // Then those lie elsewhere.
                if coordinators.fit_more_partitions_than(number) {
                    return;
                }
                if misplaced * 2 > ids {
                    return self.unknown_partition_count(number, ids, misplaced);
                }
                "the highest that is here plus one, unless --transaction-partitions says otherwise"
            }
        };
        for (partition, known) in coordinators.partitions() {
            let path = self.folder(partition);
            let findings = known.first_misplaced.iter().map(|misplaced| RuleFinding {
                kind: "misplaced-id",
                severity: Severity::Error,
                path: path.clone(),
                topic_partition: Some(TopicPartition::new(TRANSACTION_STATE, partition)),
                offset: Some(misplaced.offset),
                message: format!(
                    "transactional id {} belongs into partition {} of {} ({how}), and its coordinator does not find it here",
                    cut(&decode_utf8(&misplaced.id), ID_CHARS_MAX),
                    misplaced.expected,
                    count(number.into()),
                ),
                fields: fields(
                    json!({ "expectedPartition": misplaced.expected, "partitionCount": number }),
                    Some(&misplaced.id),
                ),
            });
            let findings: Vec<_> = findings.collect();
            let more = known.misplaced - findings.len() as u64;
            self.found.push(findings);
            if more > 0 {
                self.found.leave_out(path, Severity::Error, more);
            }
        }
    }

    /// Most ids lie elsewhere than they should: the number of partitions is another one.
    fn unknown_partition_count(&mut self, number: u32, ids: u64, misplaced: u64) {
        self.found.findings.push(RuleFinding {
            kind: "partition-count-unknown",
            severity: Severity::Note,
            path: self.root(),
            topic_partition: None,
            offset: None,
            message: format!(
                "{} of {} transactional ids do not belong where they lie if {TRANSACTION_STATE} has {number} partitions, the \
                 highest that is here plus one; it has more, and --transaction-partitions says how many",
                count(misplaced),
                count(ids),
            ),
            fields: fields(json!({ "partitionCount": number }), None),
        });
    }
}
