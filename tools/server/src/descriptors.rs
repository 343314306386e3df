//! Shares the process's file descriptors between the store and the clients.

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use redrive::io::FileCache;

use crate::config::Config;

/// The descriptors kept for listeners, peers, scrapes, the Raft files, and the files that the store opens briefly.
const RESERVED: u64 = 128;

/// Raises the soft limit to the hard one, as the JVM does. A failure is ignored, because the limit on connections is
/// computed from whichever limit is then in effect.
pub(crate) fn raise_limit() {
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
}

/// Returns `--max-connections`, lowered so that clients cannot take the descriptors that the store needs.
pub(crate) fn max_connections(config: &Config) -> io::Result<u32> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let property = config.properties.iter().find(|(name, _)| name == "redrive.max.open.files");
    let for_store = property
        .and_then(|(_, value)| value.trim().parse().ok())
        .unwrap_or(FileCache::default_limit().get() as u64);
    let reserved = RESERVED.min(limit / 4);
    let unclaimed = limit.saturating_sub(for_store).saturating_sub(reserved);
    // The store may be allowed to open so many files that nothing is unclaimed. A store with few partitions opens far
    // fewer than it may, so clients always get at least an eighth of the descriptors.
    let left = unclaimed.max(limit / 8);

    let wanted = config.limits.max_connections;
    let remedy = "raise `ulimit -n`, or lower redrive.max.open.files";
    if left < wanted.into() {
        tracing::warn!("{limit} file descriptors allow only {left} of {wanted} connections; {remedy}");
    }
    Ok(left.min(wanted.into()) as u32)
}
