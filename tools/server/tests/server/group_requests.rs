//! Valid requests of the group APIs, for the topic `orders`.

use bytes::Bytes;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Request, StrBytes};

use super::{Identity, frame, text};

/// The consumer protocol's metadata for a subscription to `orders`.
pub(crate) const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\xff\xff\xff\xff";

/// What a consumer knows of its membership.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) group: GroupId,
    pub(crate) id: StrBytes,
    pub(crate) instance: Option<StrBytes>,
    pub(crate) generation: i32,
}

impl Member {
    /// A consumer that has not joined.
    pub(crate) fn new(group: &str) -> Self {
        Self { group: text(group), id: text(""), instance: None, generation: -1 }
    }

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

    /// Assigns each member its own id.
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

    pub(crate) fn add_offsets(&self, (id, epoch): Identity) -> AddOffsetsToTxnRequest {
        AddOffsetsToTxnRequest::default()
            .with_transactional_id(text("billing"))
            .with_producer_id(id)
            .with_producer_epoch(epoch)
            .with_group_id(self.group.clone())
    }

    /// For partition 0.
    pub(crate) fn commit_in(&self, (id, epoch): Identity, offset: i64) -> TxnOffsetCommitRequest {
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
            .with_generation_id(self.generation)
            .with_topics(vec![topic.with_partitions(vec![entry.with_committed_offset(offset)])])
    }

    /// For partition 0, and versions before 8.
    pub(crate) fn fetch(&self) -> OffsetFetchRequest {
        let topic = offset_fetch_request::OffsetFetchRequestTopic::default().with_name(text("orders"));
        let topics = Some(vec![topic.with_partition_indexes(vec![0])]);
        OffsetFetchRequest::default().with_group_id(self.group.clone()).with_topics(topics)
    }

    /// For version 8 and later.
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
    fn all<R: Request>(versions: std::ops::RangeInclusive<i16>, request: R) -> Vec<Bytes> {
        versions.map(|version| frame(&request, version).slice(4..)).collect()
    }
    let (member, producer) = (Member::new("readers"), (ProducerId(0), 0));
    let instance = Member { instance: Some(text("first")), generation: 1, ..member.clone() };
    // A new dynamic member waits for the others, so each gets its own group.
    let joins = (0..=4).flat_map(|version| all(version..=version, Member::new(&version.to_string()).join()));
    [
        joins.collect(),
        all(5..=9, instance.join()),
        all(0..=2, member.sync(&[])),
        all(3..=5, instance.sync(&[&instance])),
        all(0..=4, member.heartbeat()),
        all(0..=2, member.old_leave()),
        all(3..=5, instance.leave()),
        all(2..=9, member.commit(0, 7)),
        all(0..=4, member.add_offsets(producer)),
        all(0..=5, member.commit_in(producer, 8)),
        all(1..=7, member.fetch()),
        all(8..=9, member.fetch_all()),
        all(0..=3, ListGroupsRequest::default()),
        all(4..=5, ListGroupsRequest::default().with_states_filter(vec![text("Empty")])),
        all(0..=6, member.describe()),
        all(0..=0, member.delete_offset()),
        all(0..=2, member.delete()),
    ]
    .concat()
}
