//! Transactional reads: the last stable offset, transaction indexes and filtering of aborted records.

mod aborted_transactions;
mod concurrent;
mod consumer;
mod corpus;
mod index_file;
mod last_stable_offset;
mod log_start;
mod random;
mod restarts;
mod support;
mod transaction_index;
