//! The consumer's side of `read_committed`: turns fetched batches into records, without the markers and the aborted
//! transactions.
//!
//! As in Kafka, a fetch returns whole batches up to the last stable offset, with a list of the aborted transactions
//! among them. `reader` walks those batches and checks their CRCs, and `aborted` tells it which to skip. `records`
//! returns its records one at a time. `consumed` has the options, records and errors. `large_batches` remembers a large
//! batch between two pages of a read, and `spare` a decompressor between two fetches. The public paths are in
//! [`producer_state`](crate::producer_state).

// This layer may use `runtime` and those below it.
mod aborted;
mod consumed;
pub(crate) mod large_batches;
mod reader;
mod records;
mod spare;

pub use consumed::{ConsumeError, ConsumeErrorKind, ConsumeOptions, ConsumedRecord, Isolation};
pub(crate) use reader::RecordSink;
pub use records::CommittedRecords;
