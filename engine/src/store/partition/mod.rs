//! A store's partitions, and the catalog of their topics. They may use `context` and `config`.
//!
//! Start with `partition`, which has one log's role and high watermark, and `catalog`, which creates, finds and deletes topics.
//!
//! | file | job |
//! |---|---|
//! | `leader_writes`, `follower_writes` | the writes of each role |
//! | `hand_over` | keeps an append that may sync out of a future's poll |
//! | `user_records` | checks what users write to `__consumer_offsets` |
//! | `pending_markers` | recognizes a coordinator's retries |
//! | `partition_wait`, `wait_set` | wait for one partition, and for many |
//! | `records`, `record` | the iterator over committed records, and its items |
//! | `moment`, `recovered_commits` | give readers whole transactions |
//! | `partitioner` | chooses the partition of a key |
//! | `additions`, `clock` | order a key's records after an *addition*, an occasion on which the topic gained partitions |
//! | `deletion_gate` | orders the deletion of a topic against commits |

pub(crate) mod additions;
pub(crate) mod catalog;
mod clock;
pub(crate) mod deletion_gate;
mod follower_writes;
mod hand_over;
pub(crate) mod leader_writes;
pub(crate) mod moment;
pub(crate) mod partition;
mod partition_wait;
pub(crate) mod partitioner;
pub(super) mod pending_markers;
pub(crate) mod record;
pub(crate) mod records;
pub(crate) mod recovered_commits;
pub(crate) mod user_records;
pub(crate) mod wait_set;
