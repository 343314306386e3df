//! Times redrive's own loads of a profiled log. `first` chooses the first load's I/O mode, `runs` repeats the load, and
//! `last` explains which partition finished last.

pub(super) mod first;
pub(super) mod last;
pub(super) mod runs;
