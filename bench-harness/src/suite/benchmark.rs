//! The declaration of a scenario.

use super::bench::{Bench, Size};
use crate::error::Outcome;

/// A scenario of `bench all`.
#[derive(Clone, Copy, Debug)]
pub struct Benchmark {
    /// The name in `--only` and of the result file.
    pub name: &'static str,
    /// The heading in reports.
    pub title: &'static str,
    /// One or two sentences for reports.
    pub about: &'static str,
    pub(super) run: fn(&mut Bench) -> Outcome,
    child: Option<fn(&[String]) -> Outcome>,
    /// The GiB needed of disk space and of memory, each at the default and at the full size.
    gib: [[u64; 2]; 2],
}

impl Benchmark {
    /// Declares a scenario that needs 1 GiB of disk space and of memory.
    pub const fn new(
        name: &'static str,
        title: &'static str,
        about: &'static str,
        run: fn(&mut Bench) -> Outcome,
    ) -> Self {
        Self { name, title, about, run, child: None, gib: [[1; 2]; 2] }
    }

    /// Sets the GiB needed at the default and the full size, datasets included.
    pub const fn gib(mut self, disk: [u64; 2], memory: [u64; 2]) -> Self {
        self.gib = [disk, memory];
        self
    }

    /// Sets the function that [`Bench::child`] runs in a fresh process.
    pub const fn child(mut self, child: fn(&[String]) -> Outcome) -> Self {
        self.child = Some(child);
        self
    }

    /// Runs the child function in this process.
    pub fn run_child(&self, arguments: &[String]) -> Outcome {
        self.child.ok_or_else(|| format!("{} declares no child function", self.name))?(arguments)
    }

    /// Returns the bytes of disk space and of memory needed.
    pub(super) fn needs(&self, size: Size) -> [u64; 2] {
        self.gib.map(|[default, full]| size.pick(256 << 20, default << 30, full << 30))
    }
}
