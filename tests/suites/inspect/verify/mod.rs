//! Verification of log directories.
//!
//! Read the helpers first: [`root`] builds a log directory, and [`orders`] has the healthy partitions that most tests change.

// Helpers.
mod orders;
mod root;

// Tests.
mod changed_bytes;
mod damage;
mod fast_path;
mod healthy;
mod reports;
mod unreadable;
