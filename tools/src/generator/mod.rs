//! The log generator, which writes reproducible `__transaction_state` logs of any size.
//!
//! [`generate()`] creates a log directory from a [`Spec`], and [`generate_into`] replaces a stopped broker's
//! transaction log. Records follow a coordinator's state changes (KIP-98, KIP-890) and are written by the engine's
//! batch and segment writers. [`generate_offsets`] and [`generate_offsets_into`] do the same for `__consumer_offsets`.
//!
//! Partitions share only the seed, so the output does not depend on the thread count.
//!
//! In the order of the data:
//!
//! 1. `spec` says what to generate, and `plan` derives the counts and assigns `ids` to partitions.
//! 2. `run` writes the partitions in parallel. In each, `schedule` interleaves transactions, `life` gives the states of
//!    one transaction, and `batch` encodes them. `offsets` does all that for `__consumer_offsets`.
//! 3. `segments` writes the files. `out` puts them in a new directory, and `into` in a broker's, after a backup.

mod batch;
mod error;
mod ids;
mod into;
mod life;
mod meter;
mod offsets;
mod out;
mod plan;
mod random;
mod run;
mod sample;
mod schedule;
mod segments;
mod spec;
mod summary;
mod topics;
mod workload;

pub use error::GenerateError;
pub use into::{generate_into, generate_offsets_into};
pub use offsets::OffsetsSpec;
pub use out::{generate, generate_offsets};
pub use run::{Observer, Progress};
pub use spec::{EndShares, IdShape, PARTITIONS_MAX, Scenario, Spec, ValueVersions, Volume};
pub use summary::{PartitionSummary, Summary};

pub(crate) use {
    into::{log_bytes, partitions_of},
    spec::SEGMENT_BYTES,
};
