//! Transactional reads: the last stable offset, transaction indexes and filtering of aborted records.

// Helpers. Read `support` first: it defines the notation in which the tests write logs.
mod restarts;
mod support;

// Tests.
mod aborted_transactions;
mod concurrent;
mod consumer;
mod corpus;
mod index_file;
mod last_stable_offset;
mod log_start;
mod random;
mod transaction_index;
