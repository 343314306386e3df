//! Log directories: startup, shutdown, partition deletion, and markers across partitions.

mod end_transactions;
mod live_reads;
mod offline_markers;
mod startup;
