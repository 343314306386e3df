//! Times redrive's own loads of a profiled log. `first` chooses the first load's I/O mode, and `runs` repeats the load.

pub(super) mod first;
pub(super) mod runs;
