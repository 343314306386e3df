//! The concerns of the whole process: its `memory` bound, and its handling of `signals`. Both can end the process
//! early, through [`exit`](crate::exit).

pub(crate) mod memory;
pub(crate) mod signals;
