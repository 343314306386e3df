//! Times redrive's own loads of a profiled log. `runs` repeats the load, and `last` explains which partition finished
//! last.

pub(super) mod last;
pub(super) mod runs;
