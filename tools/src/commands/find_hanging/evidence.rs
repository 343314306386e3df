//! What the transaction logs of some directories tell of open transactions, and up to when.

use std::num::NonZero;
use std::path::PathBuf;

use redrive::log_dir::LogDir;

use super::coordinators::{Coordinators, Scope, Wanted};
use super::survey::{Kept, Survey, TRANSACTION_STATE};
use crate::failure::Failure;

/// The coordinators, as far as some producers are concerned.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) coordinators: Coordinators,
    /// The newest time in the transaction log, ms.
    pub(super) newest_ms: Option<i64>,
    /// The same, where the transaction log may be older than the data: what is newer is not known to it.
    pub(crate) known_until_ms: Option<i64>,
}

impl Evidence {
    /// Reads the transaction log of all directories. The data must have been looked at before: a coordinator that is asked
    /// later knows all that began until then.
    pub(crate) fn gather(
        paths: &[PathBuf],
        dirs: &[LogDir],
        wanted: &Wanted,
        threads: NonZero<usize>,
        shows_progress: bool,
    ) -> Result<Self, Failure> {
        if wanted.is_empty() {
            return Ok(Self::default());
        }
        Self::read(paths, dirs, wanted, Scope::OpenTransactions, threads, shows_progress)
    }

    /// The same, also without any producers, and of so many ids as the scope says.
    pub(crate) fn read(
        paths: &[PathBuf],
        dirs: &[LogDir],
        wanted: &Wanted,
        scope: Scope,
        threads: NonZero<usize>,
        shows_progress: bool,
    ) -> Result<Self, Failure> {
        let is_coordinators = |topic: &str| topic == TRANSACTION_STATE;
        let log = Survey::run(dirs, |one| is_coordinators(&one.topic), Kept::Open, threads, shows_progress)?;
        let dirs: Vec<_> = paths.iter().zip(dirs).collect();
        let coordinators = Coordinators::load(&dirs, wanted, scope, threads, shows_progress)?;
        // Several directories were shut down one after the other.
        let is_of_one_moment = match &dirs[..] {
            [(_, only)] => only.is_held() || only.is_clean_shutdown(),
            several => several.iter().any(|(_, dir)| dir.is_held()),
        };
        let newest_ms = log.newest_ms();
        Ok(Self { coordinators, newest_ms, known_until_ms: newest_ms.filter(|_| !is_of_one_moment) })
    }
}
