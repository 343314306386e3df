//! `redrive dump`: prints log, index, snapshot and checkpoint files (Kafka's `kafka-dump-log`).
//!
//! `--format kafka` reproduces Kafka 4.4's output, exit status and summary on standard error, with a message in place
//! of each exception. The deliberate differences are:
//!
//! - It creates no files. Kafka creates a time index's missing `.index` and then fails.
//! - An unreadable file, or a batch over the decompression limit, gives exit status 3.
//! - A version 1 `LeaderChange` is decoded correctly. Kafka misreads it as version 0.
//! - A snapshot with trailing bytes is rejected. Kafka accepts it if the CRC covers them.
//! - The reason after `skipping.` for an undecodable record is worded differently.
//!
//! The other formats scan every file to its end, report corruption with its position, and exit with 1 if they found
//! any. They also decode checkpoint files.
//!
//! `run` passes each file to the scanner for its type (`log`, `index`, `snapshot` or `checkpoint`). A scanner reports
//! what it finds as `event`s to a sink, which prints them: `kafka` in Kafka's format, and `own` in the other formats. A
//! log needs a buffer of 1 MiB or its largest batch, plus one decompressed batch.

#![allow(non_camel_case_types, reason = "`object!` names each type parameter after its field")]

mod args;
mod checkpoint;
mod event;
mod index;
mod input;
mod kafka;
mod log;
mod own;
mod run;
mod snapshot;

pub use args::DumpArgs;
pub use run::dump_files;
pub(crate) use run::run;
