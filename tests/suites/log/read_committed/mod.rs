//! Transactional reads: the last stable offset, transaction indexes and filtering of aborted records.

mod aborted_transactions;
mod concurrent;
mod corpus;
mod random;
mod support;
mod transaction_index;
mod workload;
