//! The consumer's side of `read_committed`: turns fetched batches into records, without the markers and the aborted
//! transactions.
//!
//! As in Kafka, a fetch returns whole batches up to the last stable offset, with a list of the aborted transactions
//! among them. `reader` walks those batches and checks their CRCs, and `aborted` tells it which to skip. `consumed` has
//! the options, records and errors. `large_batches` remembers a large batch between two pages of a read. The public
//! paths are in [`producer_state`](crate::producer_state).

mod aborted;
mod consumed;
pub(crate) mod large_batches;
mod reader;

pub use consumed::{ConsumeError, ConsumeErrorKind, ConsumeOptions, ConsumedRecord, Isolation};
pub use reader::CommittedRecords;
pub(crate) use reader::RecordSink;
