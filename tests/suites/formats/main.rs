//! Bytes on disk, read and written: batches, records, indexes, snapshots, checkpoints, and how `redrive dump` shows them.
//! Also the checks of the repository's own files.

#![deny(unsafe_code)]

mod batch_codecs;
mod batches;
mod corpus;
mod dump_corpus;
mod dump_vectors;
mod naive_corpus;
mod naive_logs;
mod naive_vectors;
mod notice;
mod properties;
mod released;
mod tidy;
mod transaction_log;
mod vectors;
