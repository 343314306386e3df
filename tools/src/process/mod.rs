//! The concerns of the whole process: its memory bound, signals, and cleaning up before an early exit.

pub(crate) mod exit;
pub(crate) mod memory;
pub(crate) mod signals;
