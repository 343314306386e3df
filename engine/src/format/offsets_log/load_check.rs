//! Predicts whether Kafka 4.4's group coordinator can load a sequence of records (GroupMetadataManager.replay).
//!
//! Every record must decode. In addition, the coordinator refuses a record that contradicts the state so far:
//!
//! | record | refused if |
//! |---|---|
//! | any record of a consumer, share or streams group | the id belongs to a group of another type |
//! | a member's tombstone | the member still has a current or a target assignment |
//! | the tombstone of the target assignment | a member still has a target assignment |
//! | the group's tombstone | it still has members or a target assignment |
//! | a classic group | two members have the same instance id |
//!
//! A *modern* group is a consumer, share or streams group. A *simple* group is a classic group that has no protocol
//! type and no members, and an offset commit creates one. A consumer or streams group may replace a simple group.
//!
//! Tombstones of unknown groups and members are ignored, because compaction can leave such tombstones.

use std::collections::{HashMap, HashSet};

use super::classic_group::ClassicGroup;
use super::commit::OffsetCommit;
use super::key::{GroupType, Key};
use super::tables::group_record;
use super::wire::{FormatError, Reader};
use crate::format::transaction_log::decode_utf8;

/// The member epoch or assignment epoch that a tombstone leaves.
const DELETED_EPOCH: i32 = -1;
/// Longer ids are truncated in messages.
const ID_CHARS_MAX: usize = 100;

/// Why Kafka's group coordinator fails to load a partition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadFailure {
    /// The record has no key.
    #[error("the record has no key")]
    NullKey,
    /// The key is malformed.
    #[error("cannot decode the key: {0}")]
    Key(FormatError),
    /// The value is malformed, or has an unknown version.
    #[error("cannot decode the value: {0}")]
    Value(FormatError),
    /// The record contradicts earlier records.
    #[error("group {group:?} {conflict}")]
    Conflict {
        /// The start of the group id.
        group: String,
        /// The contradiction, as the rest of a sentence about the group.
        conflict: String,
    },
}

/// The part of a coordinator's state that decides whether it accepts the next record. Its memory grows with the groups
/// and members, not with the offsets.
#[derive(Debug, Default)]
pub struct LoadCheck {
    groups: HashMap<Box<[u8]>, LoadedGroup>,
    /// The group of the last commit, which is known to be in `groups`. It saves a lookup for the next commit. Any
    /// record that may delete a group resets it to `None`.
    last_commit_group: Option<Vec<u8>>,
    has_preview_records: bool,
}

#[derive(Debug)]
enum LoadedGroup {
    Simple,
    Classic,
    Modern(Box<ModernGroup>),
}

/// A consumer, share or streams group.
#[derive(Debug)]
struct ModernGroup {
    group_type: GroupType,
    member_epochs: HashMap<Box<[u8]>, i32>,
    /// The members that have a target assignment.
    members_with_target: HashSet<Box<[u8]>>,
    assignment_epoch: i32,
}

/// The part of a [`ModernGroup`] that a record describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GroupPart {
    Group,
    Member,
    /// A member's current assignment.
    CurrentAssignment,
    /// The epoch of the group's target assignment.
    TargetAssignment,
    /// A member's share of the target assignment.
    MemberTarget,
    /// Subscriptions and topologies, on which no other record depends.
    Other,
}

impl GroupPart {
    fn of(record_type: i16) -> Self {
        // Each arm has the record types of a consumer, a share and a streams group, in that order.
        match record_type {
            3 | 11 | 17 => Self::Group,
            5 | 10 | 19 => Self::Member,
            8 | 14 | 22 => Self::CurrentAssignment,
            6 | 12 | 20 => Self::TargetAssignment,
            7 | 13 | 21 => Self::MemberTarget,
            _ => Self::Other,
        }
    }
}

/// What a [`LoadCheck`] needs to know of a value. Finding it is most of the check's work, and needs no earlier record,
/// so any thread can do it.
#[derive(Clone, Copy, Debug)]
pub struct LoadEffect(ValueFacts);

#[derive(Clone, Copy, Debug)]
enum ValueFacts {
    /// The tombstone of an offset, or a record of an unknown type.
    Ignored,
    Commit,
    Classic {
        is_simple: bool,
    },
    ClassicTombstone,
    Modern {
        group_type: GroupType,
        value: ModernValue,
        is_preview: bool,
    },
}

/// The value of a record of a [`ModernGroup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModernValue {
    Tombstone,
    /// A member's current assignment or the group's target assignment, with its epoch.
    WithEpoch(i32),
    /// A value whose content does not affect later records.
    Other,
}

impl ModernValue {
    /// `value` must be known to decode.
    fn of(part: GroupPart, value: Option<&[u8]>) -> Self {
        let Some(value) = value else { return Self::Tombstone };
        match part {
            GroupPart::CurrentAssignment | GroupPart::TargetAssignment => {
                // The epoch follows the two bytes of the version.
                Self::WithEpoch(value[2..].first_chunk().map_or(0, |bytes| i32::from_be_bytes(*bytes)))
            }
            _ => Self::Other,
        }
    }
}

impl LoadEffect {
    /// Decodes a record that is not a control record.
    ///
    /// # Errors
    /// The reason why Kafka's load ends at this record, whatever came before it.
    #[inline]
    pub fn of(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, LoadFailure> {
        let key = key.ok_or(LoadFailure::NullKey)?;
        let facts = match (Key::parse(key).map_err(LoadFailure::Key)?, value) {
            (Key::Offset(_), Some(value)) => ValueFacts::of_commit(key, value)?,
            (Key::Group { record_type, group }, _) => match GroupType::of_record(record_type) {
                Some(GroupType::Classic) => ValueFacts::of_classic(group, value)?,
                Some(group_type) => ValueFacts::of_modern(group_type, record_type, key, value)?,
                None => ValueFacts::Ignored,
            },
            (Key::Offset(_) | Key::Unknown { .. }, _) => ValueFacts::Ignored,
        };
        Ok(Self(facts))
    }
}

impl ValueFacts {
    fn of_commit(key: &[u8], value: &[u8]) -> Result<Self, LoadFailure> {
        // Record type 0 has a schema of its own (LegacyOffsetCommitValue), so its value must have version 0.
        if key.starts_with(&[0, 0]) {
            let version_max = 0;
            let flexible_since = 4;
            Reader::of_value(value, version_max, flexible_since).map_err(LoadFailure::Value)?;
        }
        OffsetCommit::check(value).map_err(LoadFailure::Value)?;
        Ok(Self::Commit)
    }

    #[inline(never)]
    fn of_classic(id: &[u8], value: Option<&[u8]>) -> Result<Self, LoadFailure> {
        let Some(value) = value else { return Ok(Self::ClassicTombstone) };
        let group = ClassicGroup::parse(value).map_err(LoadFailure::Value)?;

        let mut seen = HashSet::new();
        for instance_id in group.members.iter().filter_map(|member| member.instance_id.as_ref()) {
            let is_new = seen.insert(instance_id);
            if !is_new {
                return Err(conflict(id, "has two members with the same instance id"));
            }
        }

        Ok(Self::Classic { is_simple: group.protocol_type.is_empty() && group.members.is_empty() })
    }

    #[inline(never)]
    fn of_modern(
        group_type: GroupType,
        record_type: i16,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Self, LoadFailure> {
        let mut is_preview = false;
        if let Some((key_table, value_table)) = group_record(record_type) {
            let key_version = 0;
            key_table.visit(key_version, &key[2..], &mut ()).map_err(LoadFailure::Key)?;

            if let Some(value) = value
                && value_table.check_current_value(value).is_err()
            {
                // `check_value` also accepts the layout of a preview release, so if it passes, the value has that
                // layout.
                value_table.check_value(value).map_err(LoadFailure::Value)?;
                is_preview = true;
            }
        }

        let value = ModernValue::of(GroupPart::of(record_type), value);
        Ok(Self::Modern { group_type, value, is_preview })
    }
}

impl LoadCheck {
    /// Applies the next record that is not a control record.
    ///
    /// # Errors
    /// The reason why Kafka's load ends at this record. After an error, later records may be refused although they are
    /// valid.
    pub fn apply(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<(), LoadFailure> {
        let effect = LoadEffect::of(key, value)?;
        self.apply_effect(key.unwrap_or_default(), effect)
    }

    /// Like [`apply`](Self::apply), for a record that is already decoded.
    ///
    /// # Errors
    /// As for `apply`.
    #[inline]
    pub fn apply_effect(&mut self, key: &[u8], LoadEffect(facts): LoadEffect) -> Result<(), LoadFailure> {
        match (Key::parse(key).map_err(LoadFailure::Key)?, facts) {
            (Key::Offset(key), ValueFacts::Commit) => self.apply_commit(key.group),
            // A classic group's record replaces or deletes a group of any type.
            (Key::Group { group, .. }, ValueFacts::Classic { is_simple }) => {
                self.groups
                    .insert(group.into(), if is_simple { LoadedGroup::Simple } else { LoadedGroup::Classic });
            }
            (Key::Group { group, .. }, ValueFacts::ClassicTombstone) => {
                self.last_commit_group = None;
                self.groups.remove(group);
            }
            (Key::Group { record_type, .. }, ValueFacts::Modern { group_type, value, is_preview }) => {
                self.last_commit_group = None;
                self.has_preview_records |= is_preview;
                self.apply_modern(group_type, record_type, key, value)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// A fast path: whether a record is a valid commit of the same group as the last commit, so that applying it would
    /// change nothing. After `false`, the caller must [`apply`](Self::apply) the record.
    #[inline(always)]
    pub(crate) fn is_further_commit(&self, key: &[u8], value: &[u8]) -> bool {
        // The key must start with record type 1. The legacy type 0 takes the slow path.
        let ([0, 1, ..], Ok(Key::Offset(offset_key))) = (key, Key::parse(key)) else { return false };
        OffsetCommit::is_common(value) && self.last_commit_group.as_deref() == Some(offset_key.group)
    }

    /// Whether a value had the layout of the consumer group preview in Kafka 3.7, or of the share group preview in 4.0.
    /// Such records count as valid, although later releases cannot load them.
    pub fn has_preview_records(&self) -> bool {
        self.has_preview_records
    }

    /// Applies a commit of the group `id` that is known to decode. It creates the group, if that does not exist.
    pub fn apply_commit(&mut self, id: &[u8]) {
        if self.last_commit_group.as_deref() == Some(id) {
            return;
        }
        id.clone_into(self.last_commit_group.get_or_insert_default());
        if !self.groups.contains_key(id) {
            self.groups.insert(id.into(), LoadedGroup::Simple);
        }
    }

    /// Applies a record of a consumer, share or streams group.
    #[inline(never)]
    fn apply_modern(
        &mut self,
        group_type: GroupType,
        record_type: i16,
        key: &[u8],
        value: ModernValue,
    ) -> Result<(), LoadFailure> {
        // The key is its two-byte type, the group id, and for some types a member id.
        let mut fields = Reader::of_key(&key[2..]);
        let id = fields.raw_string("group").map_err(LoadFailure::Key)?;
        let member = fields.raw_string("member").unwrap_or_default();

        let creates_group = match self.groups.get(id) {
            // The tombstone of an unknown group is ignored.
            None if value == ModernValue::Tombstone => return Ok(()),
            None => true,
            Some(LoadedGroup::Simple) if group_type != GroupType::Share => true,
            Some(LoadedGroup::Modern(group)) if group.group_type == group_type => false,
            Some(other) => {
                let existing = other.group_type().name();
                let text =
                    format!("is a {existing} group, but this is a {} group's record", group_type.name());
                return Err(conflict(id, &text));
            }
        };
        if creates_group {
            self.groups.insert(id.into(), LoadedGroup::Modern(Box::new(ModernGroup::new(group_type))));
        }

        let Some(LoadedGroup::Modern(group)) = self.groups.get_mut(id) else { return Ok(()) };
        let part = GroupPart::of(record_type);
        match value {
            ModernValue::Tombstone => group.delete(part, member).map_err(|text| conflict(id, text))?,
            ModernValue::WithEpoch(_) | ModernValue::Other => group.update(part, member, value),
        }
        if part == GroupPart::Group && value == ModernValue::Tombstone {
            self.groups.remove(id);
        }
        Ok(())
    }
}

impl LoadedGroup {
    fn group_type(&self) -> GroupType {
        match self {
            Self::Simple | Self::Classic => GroupType::Classic,
            Self::Modern(group) => group.group_type,
        }
    }
}

impl ModernGroup {
    fn new(group_type: GroupType) -> Self {
        Self {
            group_type,
            member_epochs: HashMap::new(),
            members_with_target: HashSet::new(),
            assignment_epoch: 0,
        }
    }

    /// Applies a value that is known to decode.
    fn update(&mut self, part: GroupPart, member: &[u8], value: ModernValue) {
        match (part, value) {
            (GroupPart::Member, _) => {
                self.member_epochs.entry(member.into()).or_insert(0);
            }
            (GroupPart::CurrentAssignment, ModernValue::WithEpoch(epoch)) => {
                self.member_epochs.insert(member.into(), epoch);
            }
            (GroupPart::MemberTarget, _) => {
                self.members_with_target.insert(member.into());
            }
            (GroupPart::TargetAssignment, ModernValue::WithEpoch(epoch)) => self.assignment_epoch = epoch,
            _ => {}
        }
    }

    /// Applies a tombstone. The error continues a sentence about the group.
    fn delete(&mut self, part: GroupPart, member: &[u8]) -> Result<(), &'static str> {
        match part {
            GroupPart::Member => {
                let Some(epoch) = self.member_epochs.remove(member) else { return Ok(()) };
                if epoch != DELETED_EPOCH {
                    return Err("loses a member before the tombstone of its current assignment");
                }
                if self.members_with_target.contains(member) {
                    return Err("loses a member before the tombstone of its target assignment");
                }
            }
            GroupPart::CurrentAssignment => {
                if let Some(epoch) = self.member_epochs.get_mut(member) {
                    *epoch = DELETED_EPOCH;
                }
            }
            GroupPart::MemberTarget => {
                self.members_with_target.remove(member);
            }
            GroupPart::TargetAssignment if !self.members_with_target.is_empty() => {
                return Err("loses its target assignment while that still has members");
            }
            GroupPart::TargetAssignment => self.assignment_epoch = DELETED_EPOCH,
            GroupPart::Group if !self.member_epochs.is_empty() => {
                return Err("is deleted while it still has members");
            }
            GroupPart::Group => {
                // Kafka does not check the members' target assignments when it deletes a streams group.
                let has_targets =
                    !self.members_with_target.is_empty() && self.group_type != GroupType::Streams;
                if has_targets || self.assignment_epoch != DELETED_EPOCH {
                    return Err("is deleted before the tombstone of its target assignment");
                }
            }
            GroupPart::Other => {}
        }
        Ok(())
    }
}

fn conflict(id: &[u8], conflict: &str) -> LoadFailure {
    let group = decode_utf8(id).chars().take(ID_CHARS_MAX).collect();
    LoadFailure::Conflict { group, conflict: conflict.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::offsets_log::{OffsetKey, encode_group_key};

    #[test]
    fn a_commit_is_skipped_only_if_it_is_valid_and_its_group_still_exists() {
        let [key, other_key] = [b"a", b"b"].map(|group| {
            let mut key = Vec::new();
            OffsetKey { group, topic: b"t", partition: 0 }.encode(&mut key).unwrap();
            key
        });
        // Version 3, with zeros in all fields.
        let value = [&[0, 3][..], &[0; 22]].concat();
        let mut check = LoadCheck::default();
        check.apply(Some(&key), Some(&value)).unwrap();
        assert!(check.is_further_commit(&key, &value));
        assert!(!check.is_further_commit(&other_key, &value));
        assert!(!check.is_further_commit(&key, &value[..23]));

        let mut group_key = Vec::new();
        encode_group_key(b"a", &mut group_key).unwrap();
        check.apply(Some(&group_key), None).unwrap();
        assert!(!check.is_further_commit(&key, &value));
    }
}
