//! The groups of the leading node: loading, limits, timers and expiry.
//!
//! The store keeps offsets and groups current on followers too. After an election a request loads only its own group,
//! and the other groups are loaded in the background. Only a request that lists, creates or deletes a group waits until
//! all groups of the partition are loaded. A group's `storage` is its partition of `__consumer_offsets`.

use std::collections::hash_map::{Entry, HashMap};
use std::future::poll_fn;
use std::pin::pin;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError::{self, *};
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse};
use parking_lot::{Mutex, MutexGuard};
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, ClassicGroup, OffsetCommit};
use redrive::store::{Broker, FetchedOffset, GroupPartition, OffsetsTransaction};
use redrive::types::TopicPartition;
use redrive::{StoreError, TopicConfig};
use tokio::sync::oneshot::{self, Receiver};
use tokio::task::{block_in_place, yield_now};
use tokio::time::{sleep, timeout};

use super::error::group_error;
use super::group::{Group, GroupState, JoinLimits};
use super::member::{Client, Identity, Member};
use super::options::Options;
use crate::replication::Node;

/// The precision of session and rebalance timeouts.
const TICK: Duration = Duration::from_millis(100);
/// Kafka's `offsets.retention.check.interval.ms` and `group.max.session.timeout.ms`.
const EXPIRY_INTERVAL_MS: i64 = 600_000;
const SESSION_TIMEOUT_MS_MAX: i32 = 1_800_000;
/// The limit for group ids, instance ids and the names of protocols.
const NAME_BYTES_MAX: usize = 1024;
const PROTOCOLS_MAX: usize = 32;
/// A member's metadata must fit in the group's record.
const MEMBER_BYTES_MAX: usize = 1 << 20;
/// Loading and expiry unlock the table of groups after this many groups, so that requests can run in between.
const GROUPS_PER_LOCK: usize = 128;

type Result<T> = std::result::Result<T, ResponseError>;

pub(crate) struct Coordinator {
    options: Options,
    node: Node,
    broker: Broker,
    table: Mutex<LoadedGroups>,
    /// Held while all groups of a partition are loaded, so that concurrent requests do not repeat that work.
    loading: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct LoadedGroups {
    /// The partitions of which any group is loaded.
    partitions: Vec<GroupPartition>,
    /// The partitions of which all groups are loaded. A group is deleted only once its partition is complete, because a
    /// load that is still running would bring the deleted group back.
    complete: Vec<GroupPartition>,
    groups: HashMap<String, Group>,
    /// The approximate memory of all groups' members. Requests raise it, and each tick recomputes it.
    member_bytes: usize,
}

impl LoadedGroups {
    /// Forgets the groups of an earlier leadership, which fails their waiting requests.
    fn unload_stale(&mut self) {
        if !self.partitions.iter().all(GroupPartition::is_current) {
            self.partitions.retain(GroupPartition::is_current);
            self.complete.retain(|partition| self.partitions.contains(partition));
            self.groups.retain(|_, group| self.partitions.contains(&group.storage));
        }
    }

    /// Adds a group as it was read from its partition. A group that is already loaded may have changed since, and is
    /// kept.
    fn add_stored(&mut self, storage: &GroupPartition, id: String, stored: Option<ClassicGroup>) {
        if self.complete.contains(storage) {
            return;
        }
        if let Entry::Vacant(entry) = self.groups.entry(id) {
            let group = Group::new(entry.key(), storage.clone(), stored);
            self.member_bytes += group.bytes();
            entry.insert(group);
        }
    }
}

/// A JoinGroup or SyncGroup that waits for other members. It does not keep the request's memory alive.
pub(crate) struct Waiting<T> {
    response: Receiver<Result<T>>,
    storage: GroupPartition,
}

impl<T> Waiting<T> {
    /// Waits for the response, and then until the records that the group's partition has so far are acknowledged.
    pub(crate) async fn response(self) -> Result<T> {
        // The sender is dropped if the group is unloaded.
        let response = self.response.await.map_err(|_| NotCoordinator)??;
        self.storage.acknowledged().await.map_err(group_error)?;
        Ok(response)
    }
}

impl Coordinator {
    pub(crate) fn new(options: Options, node: Node) -> Self {
        Self {
            options,
            broker: node.store().broker(),
            node,
            table: Mutex::default(),
            loading: Default::default(),
        }
    }

    /// Loads the groups after an election, and removes the members and offsets that have expired.
    pub(crate) async fn run(&self) -> ! {
        let retention_ms = self.options.offsets_retention_ms;
        let expiry_interval = Duration::from_millis(retention_ms.min(EXPIRY_INTERVAL_MS) as u64);
        let mut expired_at = Instant::now();
        loop {
            sleep(TICK).await;
            // A failed load is ignored here. A request that needs the groups loads them again, and reports the failure.
            let _ = timeout(TICK, self.load_all()).await;
            self.check_timeouts();
            if expired_at.elapsed() >= expiry_interval {
                expired_at = Instant::now();
                self.expire(retention_ms).await;
            }
        }
    }

    fn check_timeouts(&self) {
        let mut table = self.table.lock();
        let now = Instant::now();
        table.unload_stale();
        table.groups.values_mut().for_each(|group| group.check_timeouts(now));
        table.member_bytes = table.groups.values().map(Group::bytes).sum();
    }

    async fn expire(&self, retention_ms: i64) {
        let ids = Vec::from_iter(self.table.lock().groups.keys().cloned());
        for chunk in ids.chunks(GROUPS_PER_LOCK) {
            yield_now().await;
            let mut table = self.table.lock();
            for id in chunk {
                let Some(group) = table.groups.get(id) else { continue };
                if !table.complete.contains(&group.storage) {
                    continue;
                }
                match group.expire(retention_ms) {
                    Ok(is_deleted) => {
                        if is_deleted {
                            table.groups.remove(id);
                        }
                    }
                    Err(error) => tracing::warn!(group = ?id, %error, "cannot expire offsets"),
                }
            }
        }
    }

    pub(crate) async fn join(
        &self,
        request: &JoinGroupRequest,
        version: i16,
        client: &Client,
    ) -> Result<Waiting<JoinGroupResponse>> {
        let id = request.group_id.as_str();
        if id.is_empty() {
            return Err(InvalidGroupId);
        }
        if !(self.options.min_session_timeout_ms..=SESSION_TIMEOUT_MS_MAX)
            .contains(&request.session_timeout_ms)
        {
            return Err(InvalidSessionTimeout);
        }
        let protocols = request.protocols.iter().map(|protocol| &protocol.name);
        let mut names = protocols.chain(&request.group_instance_id).chain([&request.protocol_type]);
        if request.protocols.len() > PROTOCOLS_MAX || names.any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(InvalidRequest);
        }
        let member = Member::new(request, client);
        if member.bytes() > MEMBER_BYTES_MAX {
            return Err(MessageTooLarge);
        }

        let storage = self.storage_for_write(id).await?;
        let (reply, response) = oneshot::channel();
        let table = &mut *self.lock(&storage)?;
        let limits = JoinLimits {
            members_max: self.options.max_group_members,
            bytes_left: self.options.max_group_bytes.saturating_sub(table.member_bytes),
        };

        // A new group enters the table only once its first member is accepted.
        let mut created = None;
        let group_count = table.groups.len();
        let group = match table.groups.get_mut(id) {
            Some(group) => group,
            None if request.member_id.is_empty() => {
                created.insert(self.new_group(id, &storage, group_count)?)
            }
            None => return Err(UnknownMemberId),
        };

        let other_groups_bytes = table.member_bytes.saturating_sub(group.bytes());
        group.join(request, version, member, limits, reply)?;
        table.member_bytes = other_groups_bytes + group.bytes();
        if let Some(group) = created {
            table.groups.insert(id.to_owned(), group);
        }
        Ok(Waiting { response, storage })
    }

    pub(crate) async fn sync(&self, request: &SyncGroupRequest) -> Result<Waiting<SyncGroupResponse>> {
        let (reply, response) = oneshot::channel();
        let synced = self.member_request(&request.group_id, |group| {
            group.sync(request, reply).map(|()| Waiting { response, storage: group.storage.clone() })
        });
        synced.await
    }

    /// Runs a member's request on its group. A group that does not exist gives UNKNOWN_MEMBER_ID.
    pub(crate) async fn member_request<T>(
        &self,
        id: &str,
        run: impl FnOnce(&mut Group) -> Result<T>,
    ) -> Result<T> {
        if id.is_empty() {
            return Err(InvalidGroupId);
        }
        self.with_group(id, run).await?.unwrap_or(Err(UnknownMemberId))
    }

    /// Loads a group and calls `run` on it. Returns `None` if the group does not exist.
    pub(crate) async fn with_group<T>(
        &self,
        id: &str,
        run: impl FnOnce(&mut Group) -> T,
    ) -> Result<Option<T>> {
        let Some(storage) = self.storage(id).await? else { return Ok(None) };
        self.hold(self.load_group(&storage, id)).await?;
        Ok(self.lock(&storage)?.groups.get_mut(id).map(run))
    }

    /// Returns an entry for each group. A follower returns an empty list and no error, because clients ask every node.
    pub(crate) async fn list<T>(&self, entry: impl Fn(&str, &Group) -> Option<T>) -> Result<Vec<T>> {
        match self.hold(self.load_all()).await {
            Ok(()) | Err(NotCoordinator) => {}
            Err(error) => return Err(error),
        }
        let mut table = self.table.lock();
        table.unload_stale();
        Ok(table.groups.iter().filter_map(|(id, group)| entry(id, group)).collect())
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<()> {
        let storage = self.storage(id).await?.ok_or(GroupIdNotFound)?;
        self.hold(self.load_partition(&storage)).await?;
        storage.acknowledged().await.map_err(group_error)?;
        let ack = {
            let mut table = self.lock(&storage)?;
            if table.groups.get(id).ok_or(GroupIdNotFound)?.state != GroupState::Empty {
                return Err(NonEmptyGroup);
            }
            let ack = storage.delete_group(id).map_err(group_error)?;
            table.groups.remove(id);
            ack
        };
        ack.await.map(drop).map_err(group_error)
    }

    /// Commits offsets for a member. A missing group is created only for a negative generation, which a consumer sends
    /// if it assigns its partitions itself.
    pub(crate) async fn commit(
        &self,
        id: &str,
        identity: Identity<'_>,
        generation: i32,
        offsets: &[(TopicPartition, OffsetCommit)],
        transaction: Option<OffsetsTransaction>,
    ) -> Result<()> {
        let storage = self.storage_for_write(id).await?;
        self.check_offset_memory(id, &storage, offsets).await?;
        let ack = {
            let mut table = self.lock(&storage)?;
            // A new group enters the table only once its first commit is accepted.
            let mut created = None;
            let group_count = table.groups.len();
            let group = match table.groups.get_mut(id) {
                Some(group) => group,
                None if generation < 0 => created.insert(self.new_group(id, &storage, group_count)?),
                None => return Err(GroupIdNotFound),
            };
            group.check_commit(identity, generation, transaction.is_some())?;
            let ack = storage.commit(id, offsets, transaction).map_err(group_error)?;
            if let Some(group) = created {
                table.groups.insert(id.to_owned(), group);
            }
            ack
        };
        ack.await.map(drop).map_err(group_error)
    }

    /// Returns a group's partition once its offsets are loaded, or `None` if `__consumer_offsets` does not exist.
    pub(crate) async fn storage(&self, id: &str) -> Result<Option<GroupPartition>> {
        if !self.node.is_leader() {
            return Err(NotCoordinator);
        }
        if self.node.store().get_topic(CONSUMER_OFFSETS_TOPIC).is_none() {
            return Ok(None);
        }
        self.until_topic_is_settled().await?;
        self.hold(self.broker.group_partition(id)).await.map(Some)
    }

    /// The store has a new `__consumer_offsets` before this node leads it. A request in between would get NotCoordinator.
    async fn until_topic_is_settled(&self) -> Result<()> {
        let settled = self.node.until_topic_is_settled(CONSUMER_OFFSETS_TOPIC);
        timeout(self.broker.max_hold(), settled).await.map_err(|_| CoordinatorLoadInProgress)
    }

    /// Checks that this node may write to a group, and creates the topic on first use. It waits for no load.
    pub(crate) async fn prepare_write(&self, id: &str) -> Result<()> {
        if id.len() > NAME_BYTES_MAX {
            return Err(InvalidGroupId);
        }
        if !self.node.is_leader() {
            return Err(NotCoordinator);
        }
        if !self.node.disk().admits_coordinator_records() {
            return Err(CoordinatorNotAvailable);
        }
        if self.node.store().get_topic(CONSUMER_OFFSETS_TOPIC).is_some() {
            return self.until_topic_is_settled().await;
        }

        let partitions = 1;
        let properties = TopicConfig::consumer_offsets(partitions).properties().clone().into_iter().collect();
        let created = self.node.create_topic(CONSUMER_OFFSETS_TOPIC, partitions, properties).await;
        created.map(drop).map_err(|_| CoordinatorNotAvailable)
    }

    /// Like [`storage`](Self::storage), for a request that writes. It also loads the group.
    async fn storage_for_write(&self, id: &str) -> Result<GroupPartition> {
        self.prepare_write(id).await?;
        let storage = self.storage(id).await?.ok_or(CoordinatorNotAvailable)?;
        let exists = self.hold(self.load_group(&storage, id)).await?;
        if !exists {
            // A new group counts against the limit on groups, which can be checked only once the others are loaded.
            self.hold(self.load_partition(&storage)).await?;
        }
        Ok(storage)
    }

    /// Refuses a commit if the offsets of all groups have reached their memory limit. At the limit, consumers can still
    /// replace the offsets that they have.
    async fn check_offset_memory(
        &self,
        id: &str,
        storage: &GroupPartition,
        offsets: &[(TopicPartition, OffsetCommit)],
    ) -> Result<()> {
        let partitions = self.table.lock().partitions.clone();
        let bytes: usize = partitions.iter().filter_map(|partition| partition.offset_bytes().ok()).sum();
        if bytes < self.options.max_group_bytes {
            return Ok(());
        }

        let names = Vec::from_iter(offsets.iter().map(|(name, _)| name.clone()));
        let require_stable = false;
        let stored = storage.fetch(id, Some(&names), require_stable).await.map_err(group_error)?;
        let needs_no_more_memory = stored.iter().zip(offsets).all(|((_, stored), (_, new))| match stored {
            FetchedOffset::Committed(old) => new.metadata.len() <= old.metadata.len(),
            FetchedOffset::None | FetchedOffset::Unstable => false,
        });
        // Each open transaction holds its own copy of an offset, so even replacements stop at twice the limit.
        if needs_no_more_memory && bytes / 2 < self.options.max_group_bytes {
            return Ok(());
        }
        tracing::warn!(group = ?id, "offsets take too much memory; delete groups or raise --max-group-bytes");
        Err(PolicyViolation)
    }

    fn new_group(&self, id: &str, storage: &GroupPartition, group_count: usize) -> Result<Group> {
        if group_count >= self.options.max_groups {
            tracing::warn!(group = ?id, "too many groups; delete some or raise --max-groups");
            return Err(PolicyViolation);
        }
        Ok(Group::new(id, storage.clone(), None))
    }

    /// Waits for a load, for at most `redrive.hold.max.ms`. Waiting is better than an immediate error, because a load
    /// takes less time than a client would back off.
    async fn hold<T>(&self, load: impl Future<Output = std::result::Result<T, StoreError>>) -> Result<T> {
        timeout(self.broker.max_hold(), load)
            .await
            .map_err(|_| CoordinatorLoadInProgress)?
            .map_err(group_error)
    }

    async fn load_all(&self) -> std::result::Result<(), StoreError> {
        for storage in self.broker.group_partitions().await? {
            self.load_partition(&storage).await?;
        }
        Ok(())
    }

    /// Loads all groups of a partition, unless they are loaded.
    async fn load_partition(&self, storage: &GroupPartition) -> std::result::Result<(), StoreError> {
        let is_complete = || self.table.lock().complete.contains(storage);
        if is_complete() {
            return Ok(());
        }
        let _loading = self.loading.lock().await;
        if is_complete() {
            return Ok(());
        }
        // The load takes longer the more groups there are, so it is polled in `block_in_place`. That hands the worker
        // thread's other tasks to another thread.
        let mut add_all = pin!(self.add_all(storage));
        poll_fn(|context| block_in_place(|| add_all.as_mut().poll(context))).await
    }

    /// Reads all groups of a partition, and adds them to the table a few at a time. Requests run in between, but a
    /// request loads a group before it changes it. A group that is not yet in the table is therefore still as it was
    /// read.
    async fn add_all(&self, storage: &GroupPartition) -> std::result::Result<(), StoreError> {
        let mut groups = storage.groups().await?.into_iter();
        loop {
            let mut table = self.lock_for_load(storage)?;
            for (id, stored) in groups.by_ref().take(GROUPS_PER_LOCK) {
                table.add_stored(storage, id, stored);
            }
            if groups.as_slice().is_empty() {
                table.complete.push(storage.clone());
                return Ok(());
            }
        }
    }

    /// Loads one group unless it is loaded, and returns whether it exists.
    async fn load_group(&self, storage: &GroupPartition, id: &str) -> std::result::Result<bool, StoreError> {
        {
            let table = self.table.lock();
            let is_loaded = table.groups.get(id).is_some_and(|group| group.storage == *storage);
            if is_loaded || table.complete.contains(storage) {
                return Ok(is_loaded);
            }
        }
        // The outer `Option` says whether the group exists. The inner one is `None` if it has offsets but no metadata.
        let stored = storage.group(id).await?;
        let mut table = self.lock_for_load(storage)?;
        if let Some(stored) = stored {
            table.add_stored(storage, id.to_owned(), stored);
        }
        Ok(table.groups.contains_key(id))
    }

    /// Locks the table, drops the groups of earlier leaderships, and records that `storage` has loaded groups.
    fn lock_for_load(
        &self,
        storage: &GroupPartition,
    ) -> std::result::Result<MutexGuard<'_, LoadedGroups>, StoreError> {
        let mut table = self.table.lock();
        table.unload_stale();
        if !storage.is_current() {
            return Err(StoreError::NotLeader(storage.partition().topic_partition().clone()));
        }
        if !table.partitions.contains(storage) {
            table.partitions.push(storage.clone());
        }
        Ok(table)
    }

    /// Locks the table. Fails if the leadership under which `storage` was obtained has ended.
    fn lock(&self, storage: &GroupPartition) -> Result<MutexGuard<'_, LoadedGroups>> {
        let table = self.table.lock();
        if storage.is_current() { Ok(table) } else { Err(NotCoordinator) }
    }
}
