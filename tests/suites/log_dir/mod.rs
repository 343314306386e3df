//! Log directories: startup, shutdown, partition deletion, and markers across partitions.

mod checked_open;
mod deletion;
mod end_transactions;
mod examples;
mod handle;
mod handle_modes;
mod live_reads;
mod manifest;
mod offline_markers;
mod published;
mod readers;
mod reopen;
mod retention;
mod startup;
mod support;
