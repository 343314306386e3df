//! The default caches share one limit, because it stands for the descriptors of the whole process.

use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;

use crate::sys::machine::fork::Process;

/// The pools that share a limit. It has no lock, which the child of a `fork` could inherit.
pub(super) struct SharedPools<P>(ArcSwapOption<Vec<(Process, Weak<P>)>>);

impl<P> SharedPools<P> {
    pub(super) const fn new() -> Self {
        Self(ArcSwapOption::const_empty())
    }

    pub(super) fn add(&self, pool: &Arc<P>) {
        self.0.rcu(|pools| {
            let mut pools = pools.as_deref().cloned().unwrap_or_default();
            pools.retain(|(_, other)| other.strong_count() > 0);
            pools.push((Process::current(), Arc::downgrade(pool)));
            Some(Arc::new(pools))
        });
    }

    /// The pools that still exist. A child leaves the files of its parent's pools alone.
    pub(super) fn all(&self) -> Vec<Arc<P>> {
        let pools = self.0.load();
        let own = pools.iter().flat_map(|pools| pools.iter()).filter(|(process, _)| !process.is_forked());
        own.filter_map(|(_, pool)| pool.upgrade()).collect()
    }
}
