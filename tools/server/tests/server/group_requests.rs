//! Valid requests of the group APIs, for the topic `orders`.

use bytes::Bytes;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::StrBytes;

use super::{Identity, in_versions, text};

/// The generation of a consumer that is no member of its group.
pub(crate) const NO_GENERATION: i32 = -1;

/// The consumer protocol's metadata for a subscription to `orders`.
pub(crate) const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\xff\xff\xff\xff";

/// A consumer's view of its membership. The methods build the requests that this consumer would send.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) group: GroupId,
    pub(crate) id: StrBytes,
    /// The `group.instance.id`, which only a static member has.
    pub(crate) instance: Option<StrBytes>,
    pub(crate) generation: i32,
}

impl Member {
    /// A consumer that has not joined.
    pub(crate) fn new(group: &str) -> Self {
        Self { group: text(group), id: text(""), instance: None, generation: NO_GENERATION }
    }

    /// The timeouts are longer than any test.
    pub(crate) fn join(&self) -> JoinGroupRequest {
        let protocol = join_group_request::JoinGroupRequestProtocol::default().with_name(text("range"));
        JoinGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_member_id(self.id.clone())
            .with_group_instance_id(self.instance.clone())
            .with_session_timeout_ms(600_000)
            .with_rebalance_timeout_ms(600_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol.with_metadata(SUBSCRIPTION.into())])
    }

    /// Gives each of `members` its own id as its assignment, so that a test can tell whose assignment it receives.
    pub(crate) fn sync(&self, members: &[&Self]) -> SyncGroupRequest {
        let assignments = members.iter().map(|member| {
            sync_group_request::SyncGroupRequestAssignment::default()
                .with_member_id(member.id.clone())
                .with_assignment(member.id.clone().into_bytes())
        });
        SyncGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_member_id(self.id.clone())
            .with_group_instance_id(self.instance.clone())
            .with_generation_id(self.generation)
            .with_protocol_type(Some(text("consumer")))
            .with_protocol_name(Some(text("range")))
            .with_assignments(assignments.collect())
    }

    pub(crate) fn heartbeat(&self) -> HeartbeatRequest {
        HeartbeatRequest::default()
            .with_group_id(self.group.clone())
            .with_member_id(self.id.clone())
            .with_group_instance_id(self.instance.clone())
            .with_generation_id(self.generation)
    }

    /// For version 3 and later.
    pub(crate) fn leave(&self) -> LeaveGroupRequest {
        let member = leave_group_request::MemberIdentity::default().with_member_id(self.id.clone());
        let member = member.with_group_instance_id(self.instance.clone());
        LeaveGroupRequest::default().with_group_id(self.group.clone()).with_members(vec![member])
    }

    /// For versions before 3.
    pub(crate) fn old_leave(&self) -> LeaveGroupRequest {
        LeaveGroupRequest::default().with_group_id(self.group.clone()).with_member_id(self.id.clone())
    }

    pub(crate) fn commit(&self, partition: i32, offset: i64) -> OffsetCommitRequest {
        let entry =
            offset_commit_request::OffsetCommitRequestPartition::default().with_partition_index(partition);
        let topic = offset_commit_request::OffsetCommitRequestTopic::default().with_name(text("orders"));
        OffsetCommitRequest::default()
            .with_group_id(self.group.clone())
            .with_member_id(self.id.clone())
            .with_group_instance_id(self.instance.clone())
            .with_generation_id_or_member_epoch(self.generation)
            .with_topics(vec![topic.with_partitions(vec![entry.with_committed_offset(offset)])])
    }

    pub(crate) fn add_offsets(&self, Identity { id, epoch }: Identity) -> AddOffsetsToTxnRequest {
        AddOffsetsToTxnRequest::default()
            .with_transactional_id(text("billing"))
            .with_producer_id(id)
            .with_producer_epoch(epoch)
            .with_group_id(self.group.clone())
    }

    /// Commits an offset of partition 0 in the producer's transaction.
    pub(crate) fn commit_in(&self, Identity { id, epoch }: Identity, offset: i64) -> TxnOffsetCommitRequest {
        let entry = txn_offset_commit_request::TxnOffsetCommitRequestPartition::default();
        let topic =
            txn_offset_commit_request::TxnOffsetCommitRequestTopic::default().with_name(text("orders"));
        TxnOffsetCommitRequest::default()
            .with_transactional_id(text("billing"))
            .with_producer_id(id)
            .with_producer_epoch(epoch)
            .with_group_id(self.group.clone())
            .with_member_id(self.id.clone())
            .with_group_instance_id(self.instance.clone())
            .with_generation_id_or_member_epoch(self.generation)
            .with_topics(vec![topic.with_partitions(vec![entry.with_committed_offset(offset)])])
    }

    /// Fetches the offset of partition 0, in versions before 8.
    pub(crate) fn fetch(&self) -> OffsetFetchRequest {
        let topic = offset_fetch_request::OffsetFetchRequestTopic::default().with_name(text("orders"));
        let topics = Some(vec![topic.with_partition_indexes(vec![0])]);
        OffsetFetchRequest::default().with_group_id(self.group.clone()).with_topics(topics)
    }

    /// Fetches all offsets of the group, in version 8 and later.
    pub(crate) fn fetch_all(&self) -> OffsetFetchRequest {
        let group =
            offset_fetch_request::OffsetFetchRequestGroup::default().with_group_id(self.group.clone());
        OffsetFetchRequest::default().with_groups(vec![group.with_topics(None)])
    }

    /// For partition 0.
    pub(crate) fn delete_offset(&self) -> OffsetDeleteRequest {
        let topic = offset_delete_request::OffsetDeleteRequestTopic::default().with_name(text("orders"));
        let topics = vec![topic.with_partitions(vec![Default::default()])];
        OffsetDeleteRequest::default().with_group_id(self.group.clone()).with_topics(topics)
    }

    pub(crate) fn describe(&self) -> DescribeGroupsRequest {
        DescribeGroupsRequest::default().with_groups(vec![self.group.clone()])
    }

    pub(crate) fn delete(&self) -> DeleteGroupsRequest {
        DeleteGroupsRequest::default().with_groups_names(vec![self.group.clone()])
    }
}

/// A request for each served version, none of which waits for another member.
pub(super) fn samples() -> Vec<Bytes> {
    let member = Member::new("readers");
    let producer = Identity::default();
    let instance = Member { instance: Some(text("first")), generation: 1, ..member.clone() };
    // A new dynamic member waits for the others, so each gets its own group.
    let joins =
        (0..=4).flat_map(|version| in_versions(version..=version, Member::new(&version.to_string()).join()));

    [
        joins.collect(),
        in_versions(5..=9, instance.join()),
        in_versions(0..=2, member.sync(&[])),
        in_versions(3..=5, instance.sync(&[&instance])),
        in_versions(0..=4, member.heartbeat()),
        in_versions(0..=2, member.old_leave()),
        in_versions(3..=5, instance.leave()),
        in_versions(2..=9, member.commit(0, 7)),
        in_versions(0..=4, member.add_offsets(producer)),
        in_versions(0..=5, member.commit_in(producer, 8)),
        in_versions(1..=7, member.fetch()),
        in_versions(8..=9, member.fetch_all()),
        in_versions(0..=3, ListGroupsRequest::default()),
        in_versions(4..=5, ListGroupsRequest::default().with_states_filter(vec![text("Empty")])),
        in_versions(0..=6, member.describe()),
        in_versions(0..=0, member.delete_offset()),
        in_versions(0..=2, member.delete()),
    ]
    .concat()
}
