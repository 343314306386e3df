//! On-disk formats: batches, records, indexes, snapshots and checkpoint files.

#![deny(unsafe_code)]

mod auxiliary_files;
mod batch_codecs;
mod batches;
mod codes;
mod corpus;
mod naive_corpus;
mod naive_logs;
mod naive_vectors;
mod properties;
mod released;
mod support;
mod transaction_log;
mod unreadable_batches;
