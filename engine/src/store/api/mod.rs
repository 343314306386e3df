//! The handles that users hold. They may use every other directory of `store`, and none of those uses them.
//!
//! | file | handle or calls |
//! |---|---|
//! | `store` | [`Store`](store::Store), which `read_only`, `backup`, `topic_deletion`, `wait_any` and `positions` extend |
//! | `topic`, `append` | [`Topic`](topic::Topic), and its appends outside transactions |
//! | `producer/` | producers and their transactions |
//! | `table` | a topic as a map from keys to their latest values |
//! | `broker/` | Kafka's requests, and replication |

pub(crate) mod append;
mod backup;
pub(crate) mod broker;
mod positions;
pub(crate) mod producer;
mod read_only;
pub(crate) mod store;
pub(crate) mod table;
pub(crate) mod topic;
pub(super) mod topic_deletion;
mod wait_any;
