//! Validation of leader and follower appends (Kafka's LogValidator and the preceding scan in UnifiedLog). It uses no
//! files and no clock.
//!
//! | role | checks | result |
//! |---|---|---|
//! | leader | scan, rules for batch and records, offsets, epoch, times, codec | one batch, updated in place or rebuilt |
//! | follower | CRC and order | how much of the bytes to append as they are |
//!
//! An invalid append gives an [`AppendRejection`] with Kafka's error name and code, and leaves the caller's buffer
//! unchanged.

pub(crate) mod follower;
pub(crate) mod leader;
mod rejection;

pub use leader::AppendOrigin;
pub use rejection::{AppendRejection, InvalidBatch, RECORDS_LISTED_MAX, RecordRejection, RejectedRecord};
