//! Verification of log directories.

mod damage;
mod fast_path;
mod healthy;
mod orders;
mod reports;
mod root;
