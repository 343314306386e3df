//! Tells since when nobody has used a consumer group.

use redrive::replay::Group;

/// The Unix time in ms of a group's last commit or rebalance. Returns `None` if the group has members, has an open
/// transaction, or has no offsets.
pub(crate) fn idle_since(group: &Group) -> Option<i64> {
    let is_unused = group.group_type.is_some() && !group.has_members() && group.pending.is_empty();
    if !is_unused {
        return None;
    }
    let last_commit = group.offsets.iter().map(|offset| offset.commit.commit_timestamp_ms).max()?;
    Some(group.classic.as_ref().map_or(last_commit, |classic| classic.state_timestamp_ms.max(last_commit)))
}
