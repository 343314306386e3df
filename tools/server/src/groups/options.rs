//! Command-line flags for consumer groups.

use clap::value_parser;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Consumer groups")]
#[group(id = "groups")]
pub(crate) struct Options {
    /// Refuse a new group while this many exist
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub(super) max_groups: usize,
    /// Refuse a new member of a group that has this many
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub(super) max_group_members: usize,
    /// Memory for the members of all groups. Their offsets get the same again
    #[arg(long, value_name = "BYTES", default_value_t = 256 << 20)]
    pub(super) max_group_bytes: usize,
    /// Refuse a member with a shorter session.timeout.ms. The maximum is 30 minutes
    #[arg(long, value_name = "MS", default_value_t = 6000, value_parser = value_parser!(i32).range(1..=1_800_000))]
    pub(super) min_session_timeout_ms: i32,
    /// Delete a group's offsets once it has had no members and no commits for this long
    #[arg(long, value_name = "MS", default_value_t = 604_800_000, value_parser = value_parser!(i64).range(1..))]
    pub(super) offsets_retention_ms: i64,
}
