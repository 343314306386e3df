//! Times further loads by redrive.

pub(super) mod last;
pub(super) mod runs;
