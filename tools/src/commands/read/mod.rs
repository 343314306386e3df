//! `redrive read`: the records of a partition as a consumer gets them, or the latest record of each key.
//!
//! `command` reads in offset order, and `latest` reads each partition's `table`. Both print through `record`.

mod checks;
mod command;
mod latest;
mod old_formats;
mod record;
mod shared_keys;
mod summary;
mod table;

pub(crate) use command::{ReadArgs, run};
