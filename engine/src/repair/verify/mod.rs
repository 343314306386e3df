//! Verification of log directories: checks each file against its format and against related files.
//!
//! Nothing is created, modified or locked, so a broker may be running on the directory.
//!
//! | File | Checks |
//! |---|---|
//! | `.log` | lengths, CRCs, header fields, records, control records, leader epochs; offsets increase and fit their batch and segment |
//! | `.index`, `.timeindex` | each entry matches its batch; entry order; whether unused space is preallocated or corrupt |
//! | `.txnindex` | each entry matches its marker; each transaction aborted in the segment has an entry |
//! | `.snapshot` | format, CRC and offset range; producer state matches a replay of the log |
//! | `leader-epoch-checkpoint` | format and order; epochs match the batches |
//! | `partition.metadata`, `meta.properties`, offset checkpoints | format; offsets are within the logs |
//! | `__cluster_metadata-0`, `bootstrap.checkpoint` | as any partition; a complete snapshot covers the log start; `quorum-state` |
//! | `__consumer_offsets` | Kafka can load the records; each group is in the partition that its id selects |
//! | the log directories of one node | one metadata log; distinct directory ids |
//! | whole partitions | no segment is missing; replicas agree |
//! | file names | unknown names and leftovers of interrupted operations |
//!
//! Offset and time indexes are sparse, so missing entries are not reported.

// `run` hands the partitions to threads, and `root` and `kraft` check the files outside them. `partition` checks one partition:
// `walk` reads its batches, and shows each to `indexes`, `snapshots`, `endings` and `contents`. `report` collects the findings.
// `cross_check` adds the comparison of `inspect` to them.
mod contents;
mod cross_check;
mod duplicates;
mod endings;
mod fast;
mod finding;
mod indexes;
mod kraft;
mod partition;
mod report;
mod root;
mod run;
mod snapshots;
mod transactions;
mod walk;

pub use cross_check::{CrossCheck, Inconsistency, InconsistencyKind};
pub use finding::{Finding, FindingKind, Severity};
pub use report::{LeftOut, PartitionReport, VerifyCounts, VerifyReport};
pub use run::{Verify, VerifyProgress};
