//! The offsets that a store serves from a replayed map, a checkpoint and the changes above them.
//!
//! A *history* is the list of batches in a log. Each test gives one to a [`replica::Replica`], which compares the store's
//! answers with the model. Its storage calls show whether it has used the checkpoint or replayed the log. [`logs`] has
//! the histories and the closed stores from which most tests start.

// Helpers.
mod logs;
mod replica;

// Tests.
mod checkpoints;
mod replication;
mod updates;
