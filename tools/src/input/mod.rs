//! Input shared by the commands: paths, option values and log loading.

pub mod load;
pub mod partition;
