//! The check of whole log directories.

mod damage;
mod fast_path;
mod reports;
mod root;
