//! The settings of `bench run`.

use std::num::NonZero;
use std::path::PathBuf;

/// Run settings that are not part of the scenario.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The executable that is started for each measurement. It must implement [`SUBCOMMAND`](crate::job::SUBCOMMAND).
    pub program: PathBuf,
    /// Where log directories are kept.
    pub data: PathBuf,
    /// Number of broker startups, if a broker is measured.
    pub broker_starts: NonZero<u32>,
}
