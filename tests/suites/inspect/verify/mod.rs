//! The check of whole log directories.

mod damage;
mod reports;
