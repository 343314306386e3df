//! Declares `--memory` for the commands that do not get it from [`LoadArgs`](super::load::LoadArgs).
//! [`crate::process::memory`] enforces the limit.

use crate::input::values::parse_size;

// No doc comment, because clap would make it the description of each command that gets this option.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct MemoryFlags {
    /// Memory limit, such as 512M or 8G
    ///
    /// The command stays within it plus 32 MiB, with fewer threads if necessary, or stops with exit status 3. The
    /// default is the container's free memory, less a reserve; mirror and probe have none.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, hide_short_help = true)]
    pub(crate) memory: Option<u64>,
}
