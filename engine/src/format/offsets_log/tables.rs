//! The field tables from which [`super::schema`] decodes messages: the keys and values of `__consumer_offsets` up to
//! Kafka 4.4, the consumer protocol inside them, and the control records of KRaft. Names, types and versions match
//! Kafka's message definitions.
//!
//! A message has only version 0, unless `up_to` gives its highest version. `tagged` takes a field's tag and the JSON
//! text of its default value. `or_preview` names the incompatible layout that a preview release of Kafka wrote.

use super::schema::FieldKind::{
    Array, Bytes, Embedded, Int8, Int16, Int32, Int64, ProtocolType, String as Str, Struct, Uint16, Uuid,
};
use super::schema::{Message, MessageField, field, message};

/// The key and value messages of a record type of `__consumer_offsets`. The type is the i16 at the start of the key.
/// `None` for a type that Kafka 4.4 does not define.
pub fn group_record(record_type: i16) -> Option<(&'static Message, &'static Message)> {
    Some(match record_type {
        0 => (&OFFSET_COMMIT_KEY, &LEGACY_OFFSET_COMMIT_VALUE),
        1 => (&OFFSET_COMMIT_KEY, &OFFSET_COMMIT_VALUE),
        2 => (&GROUP_METADATA_KEY, &GROUP_METADATA_VALUE),
        3 => (&GROUP_ID_KEY, &CONSUMER_GROUP_METADATA_VALUE),
        4 => (&GROUP_ID_KEY, &CONSUMER_GROUP_PARTITION_METADATA_VALUE),
        5 => (&GROUP_AND_MEMBER_KEY, &CONSUMER_GROUP_MEMBER_METADATA_VALUE),
        6 => (&GROUP_ID_KEY, &TARGET_ASSIGNMENT_METADATA_VALUE),
        7 => (&GROUP_AND_MEMBER_KEY, &CONSUMER_GROUP_TARGET_ASSIGNMENT_MEMBER_VALUE),
        8 => (&GROUP_AND_MEMBER_KEY, &CONSUMER_GROUP_CURRENT_MEMBER_ASSIGNMENT_VALUE),
        10 => (&GROUP_AND_MEMBER_KEY, &SHARE_GROUP_MEMBER_METADATA_VALUE),
        11 => (&GROUP_ID_KEY, &SHARE_GROUP_METADATA_VALUE),
        12 => (&GROUP_ID_KEY, &TARGET_ASSIGNMENT_METADATA_VALUE),
        13 => (&GROUP_AND_MEMBER_KEY, &SHARE_GROUP_TARGET_ASSIGNMENT_MEMBER_VALUE),
        14 => (&GROUP_AND_MEMBER_KEY, &SHARE_GROUP_CURRENT_MEMBER_ASSIGNMENT_VALUE),
        15 => (&GROUP_ID_KEY, &SHARE_GROUP_STATE_PARTITION_METADATA_VALUE),
        16 => (&CONSUMER_GROUP_REGULAR_EXPRESSION_KEY, &CONSUMER_GROUP_REGULAR_EXPRESSION_VALUE),
        17 => (&GROUP_ID_KEY, &STREAMS_GROUP_METADATA_VALUE),
        19 => (&GROUP_AND_MEMBER_KEY, &STREAMS_GROUP_MEMBER_METADATA_VALUE),
        20 => (&GROUP_ID_KEY, &TARGET_ASSIGNMENT_METADATA_VALUE),
        21 => (&GROUP_AND_MEMBER_KEY, &STREAMS_GROUP_TARGET_ASSIGNMENT_MEMBER_VALUE),
        22 => (&GROUP_AND_MEMBER_KEY, &STREAMS_GROUP_CURRENT_MEMBER_ASSIGNMENT_VALUE),
        23 => (&GROUP_ID_KEY, &STREAMS_GROUP_TOPOLOGY_VALUE),
        _ => return None,
    })
}

/// The value of a KRaft control record; `None` for other control types.
pub fn kraft_record(control_type: i16) -> Option<&'static Message> {
    Some(match control_type {
        2 => &LEADER_CHANGE,
        3 => &SNAPSHOT_HEADER,
        4 => &SNAPSHOT_FOOTER,
        5 => &KRAFT_VERSION,
        6 => &VOTERS,
        _ => return None,
    })
}

const TOPIC_PARTITION: &[MessageField] = &[field("topic", Str), field("partitions", Array(&Int32))];

const VOTER: &[MessageField] = &[field("voterId", Int32), field("voterDirectoryId", Uuid).since(1)];

const ENDPOINT: &[MessageField] = &[field("name", Str), field("host", Str), field("port", Uint16)];

const KRAFT_VERSION_FEATURE: &[MessageField] =
    &[field("minSupportedVersion", Int16), field("maxSupportedVersion", Int16)];

const VOTER_WITH_ENDPOINTS: &[MessageField] = &[
    field("voterId", Int32),
    field("voterDirectoryId", Uuid),
    field("endpoints", Array(&Struct(ENDPOINT))),
    field("kRaftVersionFeature", Struct(KRAFT_VERSION_FEATURE)),
];

const MEMBER_METADATA: &[MessageField] = &[
    field("memberId", Str),
    field("groupInstanceId", Str).since(3).nullable(),
    field("clientId", Str),
    field("clientHost", Str),
    field("rebalanceTimeout", Int32).since(1),
    field("sessionTimeout", Int32),
    field("subscription", Embedded(&CONSUMER_PROTOCOL_SUBSCRIPTION)),
    field("assignment", Embedded(&CONSUMER_PROTOCOL_ASSIGNMENT)),
];

const PARTITION_METADATA: &[MessageField] = &[field("partition", Int32), field("racks", Array(&Str))];

const TOPIC_METADATA: &[MessageField] = &[
    field("topicId", Uuid),
    field("topicName", Str),
    field("numPartitions", Int32),
    field("partitionMetadata", Array(&Struct(PARTITION_METADATA))),
];

const CLASSIC_PROTOCOL: &[MessageField] = &[field("name", Str), field("metadata", Bytes)];

const CLASSIC_MEMBER_METADATA: &[MessageField] =
    &[field("sessionTimeoutMs", Int32), field("supportedProtocols", Array(&Struct(CLASSIC_PROTOCOL)))];

const ASSIGNED_TOPIC: &[MessageField] = &[field("topicId", Uuid), field("partitions", Array(&Int32))];

const ASSIGNED_TOPIC_WITH_EPOCHS: &[MessageField] = &[
    field("topicId", Uuid),
    field("partitions", Array(&Int32)),
    field("assignmentEpochs", Array(&Int32)).nullable().tagged(0, "[]"),
];

const TOPIC_PARTITIONS_INFO: &[MessageField] =
    &[field("topicId", Uuid), field("topicName", Str), field("partitions", Array(&Int32))];

const TOPIC_INFO: &[MessageField] = &[field("topicId", Uuid), field("topicName", Str)];

const USER_ENDPOINT: &[MessageField] = &[field("host", Str), field("port", Uint16)];

const KEY_VALUE: &[MessageField] = &[field("key", Str), field("value", Str)];

const TASK_IDS: &[MessageField] = &[field("subtopologyId", Str), field("partitions", Array(&Int32))];

const TASK_IDS_WITH_EPOCHS: &[MessageField] = &[
    field("subtopologyId", Str),
    field("partitions", Array(&Int32)),
    field("assignmentEpochs", Array(&Int32)).nullable().tagged(0, "[]"),
];

const TOPOLOGY_TOPIC: &[MessageField] = &[
    field("name", Str),
    field("partitions", Int32),
    field("replicationFactor", Int16),
    field("topicConfigs", Array(&Struct(KEY_VALUE))),
];

const COPARTITION_GROUP: &[MessageField] = &[
    field("sourceTopics", Array(&Int16)),
    field("sourceTopicRegex", Array(&Int16)),
    field("repartitionSourceTopics", Array(&Int16)),
];

const SUBTOPOLOGY: &[MessageField] = &[
    field("subtopologyId", Str),
    field("sourceTopics", Array(&Str)),
    field("sourceTopicRegex", Array(&Str)),
    field("stateChangelogTopics", Array(&Struct(TOPOLOGY_TOPIC))),
    field("repartitionSinkTopics", Array(&Str)),
    field("repartitionSourceTopics", Array(&Struct(TOPOLOGY_TOPIC))),
    field("copartitionGroups", Array(&Struct(COPARTITION_GROUP))),
];

static CONSUMER_PROTOCOL_ASSIGNMENT: Message = message(&[
    field("assignedPartitions", Array(&Struct(TOPIC_PARTITION))),
    field("userData", Bytes).nullable(),
])
.up_to(3);

static CONSUMER_PROTOCOL_SUBSCRIPTION: Message = message(&[
    field("topics", Array(&Str)),
    field("userData", Bytes).nullable(),
    field("ownedPartitions", Array(&Struct(TOPIC_PARTITION))).since(1),
    field("generationId", Int32).since(2),
    field("rackId", Str).since(3).nullable(),
])
.up_to(3);

static LEADER_CHANGE: Message = message(&[
    field("version", Int16),
    field("leaderId", Int32),
    field("voters", Array(&Struct(VOTER))),
    field("grantingVoters", Array(&Struct(VOTER))),
])
.up_to(1)
.flexible_since(0);

static SNAPSHOT_HEADER: Message =
    message(&[field("version", Int16), field("lastContainedLogTimestamp", Int64)]).flexible_since(0);

static SNAPSHOT_FOOTER: Message = message(&[field("version", Int16)]).flexible_since(0);

static KRAFT_VERSION: Message =
    message(&[field("version", Int16), field("kRaftVersion", Int16)]).flexible_since(0);

static VOTERS: Message =
    message(&[field("version", Int16), field("voters", Array(&Struct(VOTER_WITH_ENDPOINTS)))])
        .flexible_since(0);

static OFFSET_COMMIT_KEY: Message =
    message(&[field("group", Str), field("topic", Str), field("partition", Int32)]);

static LEGACY_OFFSET_COMMIT_VALUE: Message =
    message(&[field("offset", Int64), field("metadata", Str), field("commitTimestamp", Int64)]);

static OFFSET_COMMIT_VALUE: Message = message(&[
    field("offset", Int64),
    field("leaderEpoch", Int32).since(3),
    field("metadata", Str),
    field("commitTimestamp", Int64),
    field("expireTimestamp", Int64).since(1).until(1),
    field("topicId", Uuid).tagged(0, "\"AAAAAAAAAAAAAAAAAAAAAA\""),
])
.up_to(4)
.flexible_since(4);

static GROUP_METADATA_KEY: Message = message(&[field("group", Str)]);

static GROUP_METADATA_VALUE: Message = message(&[
    field("protocolType", ProtocolType),
    field("generation", Int32),
    field("protocol", Str).nullable(),
    field("leader", Str).nullable(),
    field("currentStateTimestamp", Int64).since(2),
    field("members", Array(&Struct(MEMBER_METADATA))),
])
.up_to(4)
.flexible_since(4);

static GROUP_ID_KEY: Message = message(&[field("groupId", Str)]);

static CONSUMER_GROUP_METADATA_VALUE: Message =
    message(&[field("epoch", Int32), field("metadataHash", Int64).tagged(0, "0")]).flexible_since(0);

static CONSUMER_GROUP_PARTITION_METADATA_VALUE: Message =
    message(&[field("topics", Array(&Struct(TOPIC_METADATA)))])
        .flexible_since(0)
        .or_preview(&PREVIEW_PARTITION_METADATA);

static GROUP_AND_MEMBER_KEY: Message = message(&[field("groupId", Str), field("memberId", Str)]);

static CONSUMER_GROUP_MEMBER_METADATA_VALUE: Message = message(&[
    field("instanceId", Str).nullable(),
    field("rackId", Str).nullable(),
    field("clientId", Str),
    field("clientHost", Str),
    field("subscribedTopicNames", Array(&Str)),
    field("subscribedTopicRegex", Str).nullable(),
    field("rebalanceTimeoutMs", Int32),
    field("serverAssignor", Str).nullable(),
    field("classicMemberMetadata", Struct(CLASSIC_MEMBER_METADATA))
        .nullable()
        .tagged(0, "{\"sessionTimeoutMs\":0,\"supportedProtocols\":[]}"),
])
.flexible_since(0)
.or_preview(&PREVIEW_MEMBER_METADATA);

static TARGET_ASSIGNMENT_METADATA_VALUE: Message =
    message(&[field("assignmentEpoch", Int32), field("assignmentTimestamp", Int64).tagged(0, "0")])
        .flexible_since(0);

static CONSUMER_GROUP_TARGET_ASSIGNMENT_MEMBER_VALUE: Message =
    message(&[field("topicPartitions", Array(&Struct(ASSIGNED_TOPIC)))])
        .flexible_since(0)
        .or_preview(&PREVIEW_TARGET_ASSIGNMENT_MEMBER);

static SHARE_GROUP_TARGET_ASSIGNMENT_MEMBER_VALUE: Message =
    message(&[field("topicPartitions", Array(&Struct(ASSIGNED_TOPIC)))]).flexible_since(0);

static CONSUMER_GROUP_CURRENT_MEMBER_ASSIGNMENT_VALUE: Message = message(&[
    field("memberEpoch", Int32),
    field("previousMemberEpoch", Int32),
    field("state", Int8),
    field("assignedPartitions", Array(&Struct(ASSIGNED_TOPIC_WITH_EPOCHS))),
    field("partitionsPendingRevocation", Array(&Struct(ASSIGNED_TOPIC_WITH_EPOCHS))),
])
.flexible_since(0)
.or_preview(&PREVIEW_CURRENT_MEMBER_ASSIGNMENT);

static SHARE_GROUP_MEMBER_METADATA_VALUE: Message = message(&[
    field("rackId", Str).nullable(),
    field("clientId", Str),
    field("clientHost", Str),
    field("subscribedTopicNames", Array(&Str)),
])
.flexible_since(0);

static SHARE_GROUP_METADATA_VALUE: Message = message(&[field("epoch", Int32), field("metadataHash", Int64)])
    .flexible_since(0)
    .or_preview(&PREVIEW_SHARE_GROUP_METADATA);

static SHARE_GROUP_CURRENT_MEMBER_ASSIGNMENT_VALUE: Message = message(&[
    field("memberEpoch", Int32),
    field("previousMemberEpoch", Int32),
    field("state", Int8),
    field("assignedPartitions", Array(&Struct(ASSIGNED_TOPIC))),
])
.flexible_since(0);

static SHARE_GROUP_STATE_PARTITION_METADATA_VALUE: Message = message(&[
    field("initializingTopics", Array(&Struct(TOPIC_PARTITIONS_INFO))),
    field("initializedTopics", Array(&Struct(TOPIC_PARTITIONS_INFO))),
    field("deletingTopics", Array(&Struct(TOPIC_INFO))),
])
.flexible_since(0)
.or_preview(&PREVIEW_SHARE_GROUP_STATE);

static CONSUMER_GROUP_REGULAR_EXPRESSION_KEY: Message =
    message(&[field("groupId", Str), field("regularExpression", Str)]);

static CONSUMER_GROUP_REGULAR_EXPRESSION_VALUE: Message =
    message(&[field("topics", Array(&Str)), field("version", Int64), field("timestamp", Int64)])
        .flexible_since(0);

static STREAMS_GROUP_METADATA_VALUE: Message = message(&[
    field("epoch", Int32),
    field("metadataHash", Int64),
    field("validatedTopologyEpoch", Int32).tagged(0, "-1"),
    field("lastAssignmentConfigs", Array(&Struct(KEY_VALUE))).nullable().tagged(1, "[]"),
    field("storedDescriptionTopologyEpoch", Int32).tagged(2, "-1"),
    field("failedDescriptionTopologyEpoch", Int32).tagged(3, "-1"),
])
.flexible_since(0);

static STREAMS_GROUP_MEMBER_METADATA_VALUE: Message = message(&[
    field("instanceId", Str).nullable(),
    field("rackId", Str).nullable(),
    field("clientId", Str),
    field("clientHost", Str),
    field("rebalanceTimeoutMs", Int32),
    field("topologyEpoch", Int32),
    field("processId", Str),
    field("userEndpoint", Struct(USER_ENDPOINT)).nullable(),
    field("clientTags", Array(&Struct(KEY_VALUE))),
])
.flexible_since(0);

static STREAMS_GROUP_TARGET_ASSIGNMENT_MEMBER_VALUE: Message = message(&[
    field("activeTasks", Array(&Struct(TASK_IDS))),
    field("standbyTasks", Array(&Struct(TASK_IDS))),
    field("warmupTasks", Array(&Struct(TASK_IDS))),
])
.flexible_since(0);

static STREAMS_GROUP_CURRENT_MEMBER_ASSIGNMENT_VALUE: Message = message(&[
    field("memberEpoch", Int32),
    field("previousMemberEpoch", Int32),
    field("state", Int8),
    field("activeTasks", Array(&Struct(TASK_IDS_WITH_EPOCHS))),
    field("standbyTasks", Array(&Struct(TASK_IDS_WITH_EPOCHS))),
    field("warmupTasks", Array(&Struct(TASK_IDS_WITH_EPOCHS))),
    field("activeTasksPendingRevocation", Array(&Struct(TASK_IDS_WITH_EPOCHS))),
    field("standbyTasksPendingRevocation", Array(&Struct(TASK_IDS_WITH_EPOCHS))),
    field("warmupTasksPendingRevocation", Array(&Struct(TASK_IDS_WITH_EPOCHS))),
])
.flexible_since(0);

static STREAMS_GROUP_TOPOLOGY_VALUE: Message =
    message(&[field("epoch", Int32), field("subtopologies", Array(&Struct(SUBTOPOLOGY)))]).flexible_since(0);

// The consumer group preview of Kafka 3.7.

const PREVIEW_ASSIGNOR: &[MessageField] = &[
    field("name", Str),
    field("minimumVersion", Int16),
    field("maximumVersion", Int16),
    field("reason", Int8),
    field("version", Int16),
    field("metadata", Bytes),
];

static PREVIEW_PARTITION_METADATA: Message =
    message(&[field("epoch", Int32), field("topics", Array(&Struct(TOPIC_METADATA)))]).flexible_since(0);

static PREVIEW_MEMBER_METADATA: Message = message(&[
    field("instanceId", Str).nullable(),
    field("rackId", Str).nullable(),
    field("clientId", Str),
    field("clientHost", Str),
    field("subscribedTopicNames", Array(&Str)),
    field("subscribedTopicRegex", Str).nullable(),
    field("rebalanceTimeoutMs", Int32),
    field("serverAssignor", Str).nullable(),
    field("assignors", Array(&Struct(PREVIEW_ASSIGNOR))),
])
.flexible_since(0);

static PREVIEW_TARGET_ASSIGNMENT_MEMBER: Message = message(&[
    field("error", Int8),
    field("topicPartitions", Array(&Struct(ASSIGNED_TOPIC))),
    field("metadataVersion", Int16),
    field("metadataBytes", Bytes),
])
.flexible_since(0);

static PREVIEW_CURRENT_MEMBER_ASSIGNMENT: Message = message(&[
    field("memberEpoch", Int32),
    field("previousMemberEpoch", Int32),
    field("targetMemberEpoch", Int32),
    field("assignedPartitions", Array(&Struct(ASSIGNED_TOPIC))),
    field("partitionsPendingRevocation", Array(&Struct(ASSIGNED_TOPIC))),
    field("partitionsPendingAssignment", Array(&Struct(ASSIGNED_TOPIC))),
    field("error", Int8),
    field("metadataVersion", Int16),
    field("metadataBytes", Bytes),
])
.flexible_since(0);

// The share group preview of Kafka 4.0.

static PREVIEW_SHARE_GROUP_METADATA: Message = message(&[field("epoch", Int32)]).flexible_since(0);

static PREVIEW_SHARE_GROUP_STATE: Message = message(&[
    field("initializedTopics", Array(&Struct(TOPIC_PARTITIONS_INFO))),
    field("deletingTopics", Array(&Struct(TOPIC_INFO))),
])
.flexible_since(0);
