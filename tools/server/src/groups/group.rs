//! The rebalance protocol of one group (Kafka's ClassicGroup).
//!
//! ```text
//!          JoinGroup                    all have joined                     the leader's SyncGroup
//!   Empty ──────────► PreparingRebalance ─────────────► CompletingRebalance ─────────────────────► Stable
//!     ▲                  │        ▲                              │                                   │
//!     └──────────────────┘        └──────────────────────────────┴───────────────────────────────────┘
//!      no member is left                     a member joins, changes, leaves or times out
//! ```
//!
//! A *static* member has an instance id, which stays the same across its restarts (KIP-345). Other members are
//! *dynamic*. A *pending* member is a dynamic one that has been told its member id, but has not yet joined with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError::{self, *};
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse};
use kafka_protocol::protocol::StrBytes;
use redrive::offsets_log::{ClassicGroup, OffsetCommit};
use redrive::store::GroupPartition;
use redrive::types::TopicPartition;
use redrive::{Clock, StoreError, SystemClock};

use super::error::group_error;
use super::member::{ENTRY_BYTES, Identity, Member, Responder};

/// The longest that an empty group's rebalance waits for pending members: Kafka's `group.initial.rebalance.delay.ms`.
const INITIAL_DELAY_MAX: Duration = Duration::from_secs(3);
/// Stands for an unknown time, and is earlier than any real one.
const NO_TIMESTAMP: i64 = -1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupState {
    Empty,
    PreparingRebalance,
    CompletingRebalance,
    Stable,
}

/// The limits that a JoinGroup must stay within.
pub(super) struct JoinLimits {
    /// The most members of this group, including pending ones.
    pub(super) members_max: usize,
    /// The memory that is still free for the members of all groups.
    pub(super) bytes_left: usize,
}

pub(crate) struct Group {
    id: String,
    /// The group's partition of `__consumer_offsets`.
    pub(crate) storage: GroupPartition,
    pub(crate) state: GroupState,
    /// When the group entered its state, as Unix time in ms, or `NO_TIMESTAMP`.
    state_timestamp_ms: i64,
    generation: i32,
    /// Empty for a group that has only committed offsets.
    pub(crate) protocol_type: String,
    protocol: Option<String>,
    leader: Option<String>,
    members: BTreeMap<String, Member>,
    /// The ids of the pending members, which were sent with MEMBER_ID_REQUIRED (KIP-394), and when each expires.
    pending: HashMap<String, Instant>,
    /// When the members that have not joined, or not synced, are removed.
    deadline: Option<Instant>,
}

impl Group {
    pub(super) fn new(id: &str, storage: GroupPartition, stored: Option<ClassicGroup>) -> Self {
        let mut group = Self {
            id: id.to_owned(),
            storage,
            state: GroupState::Empty,
            state_timestamp_ms: NO_TIMESTAMP,
            generation: 0,
            protocol_type: String::new(),
            protocol: None,
            leader: None,
            members: BTreeMap::new(),
            pending: HashMap::new(),
            deadline: None,
        };

        if let Some(ClassicGroup {
            protocol_type,
            generation,
            protocol,
            leader,
            state_timestamp_ms,
            members,
            ..
        }) = stored
        {
            let name = protocol.as_deref().unwrap_or_default();
            let state = if members.is_empty() { GroupState::Empty } else { GroupState::Stable };
            let members = members.into_iter().map(|member| Member::loaded(member, name)).collect();
            group = Self {
                state,
                state_timestamp_ms,
                generation,
                protocol_type,
                protocol,
                leader,
                members,
                ..group
            };
        }
        group
    }

    /// Handles JoinGroup. `member` is the member as the request describes it.
    pub(super) fn join(
        &mut self,
        request: &JoinGroupRequest,
        version: i16,
        mut member: Member,
        limits: JoinLimits,
        reply: Responder<JoinGroupResponse>,
    ) -> Result<(), ResponseError> {
        let identity = Identity::new(&request.member_id, &request.group_instance_id);
        if !self.supports(&request.protocol_type, &member) {
            return Err(InconsistentGroupProtocol);
        }

        // Find the group's existing entry for this member, if any, and check the limits.
        let is_pending = identity.instance_id.is_none() && self.pending.contains_key(identity.member_id);
        let old_id = if is_pending { None } else { self.existing_member_id(identity)? };
        let old = old_id.as_ref().and_then(|id| self.members.get(id));
        let adds_member = old.is_none() && !is_pending;
        if adds_member && self.members.len() + self.pending.len() >= limits.members_max {
            tracing::warn!(group = ?self.id, "the group is full; raise --max-group-members");
            return Err(GroupMaxSizeReached);
        }
        if member.bytes() > limits.bytes_left + old.map_or(0, Member::bytes) {
            tracing::warn!(group = ?self.id, "members take too much memory; raise --max-group-bytes");
            return Err(PolicyViolation);
        }

        // A new dynamic member first gets its id, and then joins again with that id (KIP-394).
        let id = match identity.member_id {
            "" => new_member_id(identity.instance_id.unwrap_or(&member.client_id)),
            id => id.to_owned(),
        };
        if identity.member_id.is_empty() && identity.instance_id.is_none() && version >= 4 {
            self.pending.insert(id.clone(), Instant::now() + member.session_timeout());
            let response = JoinGroupResponse::default().with_error_code(MemberIdRequired.code());
            drop(reply.send(Ok(response.with_member_id(id.into()))));
            return Ok(());
        }
        self.pending.remove(&id);
        self.protocol_type = request.protocol_type.to_string();

        if let Some((old_id, old)) = old_id.and_then(|id| self.members.remove_entry(&id)) {
            self.rejoin(id, member, old_id, old, version, reply);
        } else {
            // A new member always causes a rebalance.
            member.joining = Some(reply);
            self.members.insert(id, member);
            self.rebalance();
        }
        Ok(())
    }

    /// Returns the id under which the group already has a joining member, or `None` if the member is new. Fails if the
    /// request has a member id that is unknown or fenced.
    fn existing_member_id(&mut self, identity: Identity<'_>) -> Result<Option<String>, ResponseError> {
        if identity.member_id.is_empty() {
            // A static member that has restarted knows only its instance id.
            return Ok(identity.instance_id.and_then(|instance_id| self.static_member(instance_id)).cloned());
        }
        self.member(identity)?;
        Ok(Some(identity.member_id.to_owned()))
    }

    /// Finishes the JoinGroup of a known member. `member` takes over the assignment of `old`, its previous entry, which
    /// the caller has removed from the group.
    fn rejoin(
        &mut self,
        id: String,
        mut member: Member,
        old_id: String,
        mut old: Member,
        version: i16,
        reply: Responder<JoinGroupResponse>,
    ) {
        // A static member that has restarted gets a new member id, which replaces its old one.
        let is_replaced = old_id != id;
        let is_leader = self.leader.as_ref() == Some(&old_id);
        let is_changed = old.protocols != member.protocols;
        old.fail(if is_replaced { FencedInstanceId } else { RebalanceInProgress });
        member.instance_id = old.instance_id;
        member.assignment = old.assignment;
        member.has_synced = old.has_synced;
        self.members.insert(id.clone(), member);
        if is_leader {
            self.leader = Some(id.clone());
        }

        // A known member causes a rebalance unless its assignment is still valid.
        let keeps_generation = match self.state {
            GroupState::Stable if is_replaced => {
                let keeps_protocol = self.select_protocol() == self.protocol;
                // Keeping the generation requires storing the new member id. If that fails, the group rebalances.
                keeps_protocol && self.store().is_ok()
            }
            // The leader rejoins when the topics' partitions have changed, so its JoinGroup asks for a rebalance.
            GroupState::Stable => !is_changed && !is_leader,
            // The leader may already have assigned partitions to a replaced id.
            GroupState::CompletingRebalance => !is_changed && !is_replaced,
            GroupState::Empty | GroupState::PreparingRebalance => false,
        };
        if !keeps_generation {
            self.members.entry(id).and_modify(|member| member.joining = Some(reply));
            self.rebalance();
            return;
        }

        let mut response = self.join_response(&id);
        if is_replaced && is_leader {
            // The restarted leader must not compute a new assignment, which a stable group would ignore (KIP-814).
            // Clients before version 9 cannot be told that, so they are told that the old member id still leads.
            response = if version >= 9 {
                response.with_skip_assignment(true)
            } else {
                response.with_leader(old_id.into()).with_members(Vec::new())
            };
        }
        drop(reply.send(Ok(response)));
    }

    /// Handles SyncGroup. The other members get their responses only once the leader has sent the assignment.
    pub(super) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        reply: Responder<SyncGroupResponse>,
    ) -> Result<(), ResponseError> {
        let identity = Identity::new(&request.member_id, &request.group_instance_id);
        self.current_member(identity, request.generation_id)?;
        if request.protocol_type.as_deref().is_some_and(|name| name != self.protocol_type)
            || request.protocol_name.as_deref().is_some_and(|name| name != self.protocol())
        {
            return Err(InconsistentGroupProtocol);
        }
        if self.state == GroupState::PreparingRebalance {
            return Err(RebalanceInProgress);
        }

        let member = self.member(identity)?;
        // This request supersedes any earlier one of the member that is still waiting.
        member.fail(RebalanceInProgress);
        member.syncing = Some(reply);
        member.has_synced = true;
        if self.state == GroupState::CompletingRebalance && self.leader.as_deref() == Some(identity.member_id)
        {
            self.assign(request);
        }

        if self.state == GroupState::Stable {
            let response = SyncGroupResponse::default()
                .with_protocol_type(Some(text(&self.protocol_type)))
                .with_protocol_name(Some(text(self.protocol())));
            for member in self.members.values_mut().filter(|member| member.syncing.is_some()) {
                member.finish_sync(Ok(response.clone().with_assignment(member.assignment.clone())));
            }
        }
        Ok(())
    }

    pub(crate) fn heartbeat(&mut self, identity: Identity<'_>, generation: i32) -> Result<(), ResponseError> {
        self.current_member(identity, generation)?.last_seen = Instant::now();
        if self.state == GroupState::PreparingRebalance { Err(RebalanceInProgress) } else { Ok(()) }
    }

    /// Handles LeaveGroup for one member. An administrator can remove a static member by its instance id alone.
    pub(crate) fn leave(&mut self, identity: Identity<'_>) -> Result<(), ResponseError> {
        if self.pending.remove(identity.member_id).is_some() {
            self.complete_join();
            return Ok(());
        }
        let id = match identity {
            Identity { member_id: "", instance_id: Some(instance_id) } => {
                self.static_member(instance_id).ok_or(UnknownMemberId)?.clone()
            }
            _ => self.member(identity).map(|_| identity.member_id.to_owned())?,
        };
        if let Some(mut member) = self.members.remove(&id) {
            member.fail(UnknownMemberId);
        }
        self.rebalance();
        Ok(())
    }

    /// Refuses the commit of a stale member. A consumer that assigns its partitions itself sends no member id, and
    /// generation −1.
    pub(super) fn check_commit(
        &mut self,
        identity: Identity<'_>,
        generation: i32,
        is_transactional: bool,
    ) -> Result<(), ResponseError> {
        if generation < 0 && self.state == GroupState::Empty {
            return Ok(());
        }
        // Before KIP-447, TxnOffsetCommit did not name a member.
        let is_anonymous = generation < 0 && identity.member_id.is_empty() && identity.instance_id.is_none();
        if is_anonymous && is_transactional {
            return Ok(());
        }

        let awaits_assignment = self.state == GroupState::CompletingRebalance;
        let member = self.current_member(identity, generation)?;
        if is_transactional {
            return Ok(());
        }
        if awaits_assignment {
            return Err(RebalanceInProgress);
        }
        // An ordinary commit also counts as a heartbeat.
        member.last_seen = Instant::now();
        Ok(())
    }

    /// Removes the members whose session or rebalance timeout has passed.
    pub(super) fn check_timeouts(&mut self, now: Instant) {
        let pending_before = self.pending.len();
        self.pending.retain(|_, deadline| now <= *deadline);

        let is_past_deadline = self.deadline.is_some_and(|deadline| now > deadline);
        if is_past_deadline {
            self.deadline = None;
        }

        let is_joining = self.state == GroupState::PreparingRebalance;
        let members_before = self.members.len();
        self.members.retain(|id, member| {
            // A static member that does not rejoin is not late. It keeps its partitions until its session ends.
            let is_late = if is_joining {
                member.joining.is_none() && member.instance_id.is_none()
            } else {
                !member.has_synced
            };
            let is_removed = member.is_expired(now) || (is_past_deadline && is_late);
            if is_removed {
                tracing::info!(group = ?self.id, member = ?id, "removing a member that timed out");
            }
            !is_removed
        });

        if is_past_deadline && is_joining {
            self.start_generation();
        } else if self.members.len() < members_before {
            self.rebalance();
        } else if self.pending.len() < pending_before {
            self.complete_join();
        }
    }

    /// Deletes expired offsets by Kafka's rules (KIP-211), and returns whether the group was deleted too.
    pub(super) fn expire(&self, retention_ms: i64) -> Result<bool, StoreError> {
        // The offsets of `topics_in_use` never expire. Any other offset is retained from its commit or from
        // `empty_since_ms`, whichever is later.
        let (topics_in_use, empty_since_ms) = match (self.state, self.subscribed_topics()) {
            // The group has never had members.
            (GroupState::Empty, _) if self.protocol_type.is_empty() => (BTreeSet::new(), NO_TIMESTAMP),
            (GroupState::Empty, _) => (BTreeSet::new(), self.state_timestamp_ms),
            (GroupState::Stable, Some(topics)) => (topics, NO_TIMESTAMP),
            // The group is rebalancing, or its subscriptions are unknown.
            _ => return Ok(false),
        };
        let now_ms = SystemClock.now_ms();
        let is_expired = |partition: &TopicPartition, commit: &OffsetCommit| {
            // Unlike in Kafka, a commit to an empty group restarts the retention. That is how an operator resets
            // offsets.
            let since_ms = commit.commit_timestamp_ms.max(empty_since_ms);
            !topics_in_use.contains(partition.topic.as_bytes())
                && commit.expire_timestamp_ms.unwrap_or(since_ms.saturating_add(retention_ms)) <= now_ms
        };
        let has_members = self.state != GroupState::Empty || !self.pending.is_empty();
        self.storage.expire(&self.id, has_members, is_expired)
    }

    /// The topics that the members consume. Returns `None` if a member's subscription cannot be read, as in a group
    /// whose protocol type is not `consumer`.
    pub(crate) fn subscribed_topics(&self) -> Option<BTreeSet<Bytes>> {
        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            if self.protocol_type != "consumer" {
                return None;
            }
            let first_choice = member.protocols.first().map(|(name, _)| name);
            let protocol = self.protocol.as_ref().or(first_choice)?;
            topics.extend(member.topics(protocol)?);
        }
        Some(topics)
    }

    pub(crate) fn describe(&self) -> DescribedGroup {
        // Only a stable group reports its protocol, and its members' metadata and assignments.
        let protocol = self.protocol.as_deref().filter(|_| self.state == GroupState::Stable);
        let members = self.members.iter().map(|(id, member)| {
            DescribedGroupMember::default()
                .with_member_id(text(id))
                .with_group_instance_id(member.instance_id.as_deref().map(text))
                .with_client_id(text(&member.client_id))
                .with_client_host(text(&member.client_host))
                .with_member_metadata(protocol.and_then(|name| member.metadata(name)).unwrap_or_default())
                .with_member_assignment(protocol.map(|_| member.assignment.clone()).unwrap_or_default())
        });
        DescribedGroup::default()
            .with_group_state(format!("{:?}", self.state).into())
            .with_protocol_type(text(&self.protocol_type))
            .with_protocol_data(text(protocol.unwrap_or_default()))
            .with_members(members.collect())
    }

    /// The approximate memory of the members, including the pending ones.
    pub(super) fn bytes(&self) -> usize {
        let pending = self.pending.keys().map(|id| ENTRY_BYTES + id.len());
        self.members.values().map(Member::bytes).chain(pending).sum()
    }

    /// Asks all members to rejoin, and starts the next generation once they have.
    fn rebalance(&mut self) {
        let was_empty = self.state == GroupState::Empty;
        if self.state != GroupState::PreparingRebalance {
            self.members.values_mut().for_each(|member| member.finish_sync(Err(RebalanceInProgress)));
            self.enter(GroupState::PreparingRebalance);
        }
        if was_empty {
            self.deadline = self.deadline.min(Some(Instant::now() + INITIAL_DELAY_MAX));
        }
        self.complete_join();
    }

    /// Starts the next generation if no member is missing. A pending member counts as missing: if the generation
    /// started without it, its JoinGroup would cause another rebalance at once.
    fn complete_join(&mut self) {
        let have_joined = self.members.values().all(|member| member.joining.is_some());
        // Without members, no request waits for the generation, and there is no deadline to end the wait.
        let awaits_pending = !self.pending.is_empty() && !self.members.is_empty();
        if self.state == GroupState::PreparingRebalance && have_joined && !awaits_pending {
            self.start_generation();
        }
    }

    fn start_generation(&mut self) {
        let mut rejoined =
            self.members.iter().filter(|(_, member)| member.joining.is_some()).map(|(id, _)| id);
        // The old leader stays if it has rejoined. If it has not, the first member that has rejoined leads.
        let old_leader = rejoined.clone().find(|id| Some(*id) == self.leader.as_ref());
        let leader = old_leader.or(rejoined.next()).cloned();
        if leader.is_none() && !self.members.is_empty() {
            // Only absent static members are left. Set a new deadline, and wait until they rejoin or expire.
            return self.enter(GroupState::PreparingRebalance);
        }
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.leader = leader;
        self.protocol = self.select_protocol();
        tracing::info!(group = ?self.id, self.generation, members = self.members.len(), "rebalanced");
        if self.members.is_empty() {
            self.enter(GroupState::Empty);
            // If this fails, the next coordinator loads the old members, which then time out.
            let _ = self.store();
            return;
        }

        self.enter(GroupState::CompletingRebalance);
        for id in Vec::from_iter(self.members.keys().cloned()) {
            let response = self.join_response(&id);
            let Some(member) = self.members.get_mut(&id) else { continue };
            member.assignment = Bytes::new();
            member.has_synced = false;
            if let Some(reply) = member.joining.take() {
                member.last_seen = Instant::now();
                drop(reply.send(Ok(response)));
            }
        }
    }

    /// Applies and stores the assignment in the leader's SyncGroup. If it cannot be stored, the group rebalances again.
    fn assign(&mut self, request: &SyncGroupRequest) {
        for entry in &request.assignments {
            if let Some(member) = self.members.get_mut(entry.member_id.as_str()) {
                member.assignment = Bytes::copy_from_slice(&entry.assignment);
            }
        }
        self.enter(GroupState::Stable);
        if let Err(error) = self.store() {
            for member in self.members.values_mut() {
                member.assignment = Bytes::new();
                member.fail(error);
            }
            self.rebalance();
        }
    }

    /// Changes the state, and restarts the deadline with the longest rebalance timeout of any member.
    fn enter(&mut self, state: GroupState) {
        self.state = state;
        self.state_timestamp_ms = SystemClock.now_ms();
        self.deadline = self.members.values().map(|member| Instant::now() + member.rebalance_timeout()).max();
    }

    /// Appends the group's record. The caller's response must wait until it is acknowledged.
    fn store(&self) -> Result<(), ResponseError> {
        let stored = ClassicGroup {
            protocol_type: self.protocol_type.clone(),
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            state_timestamp_ms: self.state_timestamp_ms,
            members: self.members.iter().map(|(id, member)| member.stored(id, self.protocol())).collect(),
        };
        self.storage.store_group(&self.id, &stored).map(drop).map_err(|error| {
            tracing::warn!(group = ?self.id, %error, "cannot store the group");
            if matches!(error, StoreError::TooLarge { .. }) { UnknownServerError } else { group_error(error) }
        })
    }

    /// The JoinGroup response for the member `id`. Only the leader's response lists the members.
    fn join_response(&self, id: &str) -> JoinGroupResponse {
        let is_leader = self.leader.as_deref() == Some(id);
        let members = self.members.iter().map(|(id, member)| {
            JoinGroupResponseMember::default()
                .with_member_id(text(id))
                .with_group_instance_id(member.instance_id.as_deref().map(text))
                .with_metadata(member.metadata(self.protocol()).unwrap_or_default())
        });
        JoinGroupResponse::default()
            .with_generation_id(self.generation)
            .with_protocol_type(Some(text(&self.protocol_type)))
            .with_protocol_name(Some(text(self.protocol())))
            .with_leader(text(self.leader.as_deref().unwrap_or_default()))
            .with_member_id(text(id))
            .with_members(if is_leader { members.collect() } else { Vec::new() })
    }

    fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or_default()
    }

    /// Whether a joining member has the group's protocol type, and a protocol that all members support.
    fn supports(&self, protocol_type: &str, member: &Member) -> bool {
        let is_same_type = self.state == GroupState::Empty || self.protocol_type == protocol_type;
        !protocol_type.is_empty() && is_same_type && self.common_protocols(member).next().is_some()
    }

    /// The protocols of `member` that every member of the group supports.
    fn common_protocols<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = &'a String> {
        let names = member.protocols.iter().map(|(name, _)| name);
        names.filter(|name| self.members.values().all(|other| other.supports(name)))
    }

    /// Each member votes for its first choice among the protocols that all support.
    fn select_protocol(&self) -> Option<String> {
        let common = self.common_protocols(self.members.values().next()?);
        let mut votes: BTreeMap<_, usize> = common.map(|name| (name, 0)).collect();
        for member in self.members.values() {
            let (choice, _) = member.protocols.iter().find(|(name, _)| votes.contains_key(name))?;
            *votes.entry(choice).or_default() += 1;
        }
        votes.into_iter().max_by_key(|(_, votes)| *votes).map(|(name, _)| name.clone())
    }

    /// The member id of the static member with this instance id.
    fn static_member(&self, instance_id: &str) -> Option<&String> {
        self.members
            .iter()
            .find(|(_, member)| member.instance_id.as_deref() == Some(instance_id))
            .map(|(id, _)| id)
    }

    /// Finds the member that a request claims to be. If its instance id belongs to another member id, it is fenced.
    fn member(
        &mut self,
        Identity { member_id, instance_id }: Identity<'_>,
    ) -> Result<&mut Member, ResponseError> {
        let known_instance_id = self.members.get(member_id).and_then(|member| member.instance_id.as_deref());
        if let Some(instance_id) = instance_id
            && known_instance_id != Some(instance_id)
        {
            let belongs_to_another = self.static_member(instance_id).is_some();
            return Err(if belongs_to_another { FencedInstanceId } else { UnknownMemberId });
        }
        self.members.get_mut(member_id).ok_or(UnknownMemberId)
    }

    /// Like `member`, but the request must also have the group's generation.
    fn current_member(
        &mut self,
        identity: Identity<'_>,
        generation: i32,
    ) -> Result<&mut Member, ResponseError> {
        let is_current = generation == self.generation;
        self.member(identity).and_then(|member| if is_current { Ok(member) } else { Err(IllegalGeneration) })
    }
}

fn new_member_id(prefix: &str) -> String {
    let random = || RandomState::new().hash_one(0);
    format!("{prefix}-{:016x}{:016x}", random(), random())
}

fn text(text: &str) -> StrBytes {
    text.to_owned().into()
}
