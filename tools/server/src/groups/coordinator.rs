//! The groups of the leading node: loading, limits, timers and expiry.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError::{self, *};
use kafka_protocol::messages::{
    ApiKey, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use parking_lot::{Mutex, MutexGuard};
use redrive::coordinator::{Clock, SystemClock};
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit};
use redrive::store::{Broker, FetchedOffset, GroupPartition, OffsetsTransaction};
use redrive::types::TopicPartition;
use redrive::{StoreError, TopicConfig};
use tokio::sync::oneshot::{self, Receiver};
use tokio::time::{sleep, timeout};

use super::group::{Group, State};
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

type Result<T> = std::result::Result<T, ResponseError>;

pub(crate) struct Coordinator {
    options: Options,
    node: Node,
    broker: Broker,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// The partitions whose groups are loaded.
    partitions: Vec<GroupPartition>,
    groups: HashMap<String, Group>,
    /// Raised by requests, and recomputed at each tick.
    member_bytes: usize,
}

impl Table {
    /// Forgets the groups of an earlier leadership, which fails their waiting requests.
    fn unload(&mut self) {
        if !self.partitions.iter().all(GroupPartition::is_current) {
            self.partitions.retain(GroupPartition::is_current);
            self.groups.retain(|_, group| self.partitions.contains(&group.storage));
        }
    }
}

/// A JoinGroup or SyncGroup that waits for other members. It holds nothing of the request.
pub(crate) struct Waiting<T>(Receiver<Result<T>>, GroupPartition);

impl<T> Waiting<T> {
    pub(crate) async fn response(self) -> Result<T> {
        let response = self.0.await.map_err(|_| NotCoordinator)??;
        self.1.acknowledged().await.map_err(group_error)?;
        Ok(response)
    }
}

impl Coordinator {
    pub(crate) fn new(options: Options, node: Node) -> Self {
        Self { options, broker: node.store().broker(), node, table: Mutex::default() }
    }

    /// Loads the groups after an election, and removes the members and offsets that have expired.
    pub(crate) async fn run(&self) -> ! {
        let retention_ms = self.options.offsets_retention_ms;
        let expiry_interval = Duration::from_millis(retention_ms.min(EXPIRY_INTERVAL_MS) as u64);
        let mut expired_at = Instant::now();
        loop {
            sleep(TICK).await;
            // Requests report a failure.
            let _ = timeout(TICK, self.load_all()).await;
            let (mut table, now) = (self.table.lock(), Instant::now());
            table.unload();
            table.groups.values_mut().for_each(|group| group.check_timeouts(now));
            table.member_bytes = table.groups.values().map(Group::bytes).sum();
            if now >= expired_at + expiry_interval {
                expired_at = now;
                table.groups.retain(|id, group| {
                    let expired = group.expire(retention_ms);
                    !expired
                        .inspect_err(|error| tracing::warn!(group = ?id, %error, "cannot expire offsets"))
                        .unwrap_or(false)
                });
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
        let (storage, (reply, response)) = (self.create(id).await?, oneshot::channel());
        let table = &mut *self.lock(&storage)?;
        let (mut new, before) = (None, table.member_bytes);
        let limits = (self.options.max_group_members, self.options.max_group_bytes.saturating_sub(before));
        let count = table.groups.len();
        let group = match table.groups.get_mut(id) {
            Some(group) => group,
            None if request.member_id.is_empty() => new.insert(self.new_group(id, &storage, count)?),
            None => return Err(UnknownMemberId),
        };
        let others = before.saturating_sub(group.bytes());
        group.join(request, version, member, limits, reply)?;
        table.member_bytes = others + group.bytes();
        table.groups.extend(new.map(|group| (id.to_owned(), group)));
        Ok(Waiting(response, storage))
    }

    pub(crate) async fn sync(&self, request: &SyncGroupRequest) -> Result<Waiting<SyncGroupResponse>> {
        let (reply, response) = oneshot::channel();
        let synced = self.member_request(&request.group_id, |group| {
            group.sync(request, reply).map(|()| Waiting(response, group.storage.clone()))
        });
        synced.await
    }

    /// Runs the request of a member.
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

    /// Returns `None` if the group does not exist.
    pub(crate) async fn with_group<T>(
        &self,
        id: &str,
        run: impl FnOnce(&mut Group) -> T,
    ) -> Result<Option<T>> {
        let Some(storage) = self.storage(id).await? else { return Ok(None) };
        Ok(self.lock(&storage)?.groups.get_mut(id).map(run))
    }

    /// Returns nothing on a follower, because clients ask every node.
    pub(crate) async fn list<T>(&self, entry: impl Fn(&str, &Group) -> Option<T>) -> Result<Vec<T>> {
        match self.hold(self.load_all()).await {
            Ok(()) | Err(NotCoordinator) => {}
            Err(error) => return Err(error),
        }
        let mut table = self.table.lock();
        table.unload();
        Ok(table.groups.iter().filter_map(|(id, group)| entry(id, group)).collect())
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<()> {
        let storage = self.storage(id).await?.ok_or(GroupIdNotFound)?;
        storage.acknowledged().await.map_err(group_error)?;
        let ack = {
            let mut table = self.lock(&storage)?;
            if table.groups.get(id).ok_or(GroupIdNotFound)?.state != State::Empty {
                return Err(NonEmptyGroup);
            }
            storage.delete_group(id).inspect(|_| _ = table.groups.remove(id))
        };
        ack.map_err(group_error)?.await.map(drop).map_err(group_error)
    }

    /// Commits offsets for a member. A new group is created only for a consumer with assigned partitions.
    pub(crate) async fn commit(
        &self,
        id: &str,
        (identity, generation): (Identity<'_>, i32),
        offsets: &[(TopicPartition, OffsetCommit)],
        transaction: Option<OffsetsTransaction>,
    ) -> Result<()> {
        let storage = self.create(id).await?;
        self.check_offset_memory(id, &storage, offsets).await?;
        let ack = {
            let mut table = self.lock(&storage)?;
            let (mut new, count) = (None, table.groups.len());
            let group = match table.groups.get_mut(id) {
                Some(group) => group,
                None if generation < 0 => new.insert(self.new_group(id, &storage, count)?),
                None => return Err(GroupIdNotFound),
            };
            group.check_commit(identity, generation, transaction.is_some())?;
            let ack = storage.commit(id, offsets, transaction).map_err(group_error)?;
            table.groups.extend(new.map(|group| (id.to_owned(), group)));
            ack
        };
        ack.await.map(drop).map_err(group_error)
    }

    /// Returns a group's partition once it is loaded, or `None` if `__consumer_offsets` does not exist.
    pub(crate) async fn storage(&self, id: &str) -> Result<Option<GroupPartition>> {
        if !self.node.is_leader() {
            return Err(NotCoordinator);
        }
        if self.node.store().get_topic(CONSUMER_OFFSETS_TOPIC).is_none() {
            return Ok(None);
        }
        let load = async {
            let storage = self.broker.group_partition(id).await?;
            self.load(&storage).await.map(|()| Some(storage))
        };
        self.hold(load).await
    }

    /// Like [`storage`](Self::storage), for a request that writes. It creates the topic on first use.
    pub(crate) async fn create(&self, id: &str) -> Result<GroupPartition> {
        if id.len() > NAME_BYTES_MAX {
            return Err(InvalidGroupId);
        }
        let storage = self.storage(id).await?;
        if !self.node.disk().admits_coordinator_records() {
            return Err(CoordinatorNotAvailable);
        }
        if let Some(storage) = storage {
            return Ok(storage);
        }
        let properties = TopicConfig::consumer_offsets(1).properties().clone().into_iter().collect();
        self.node
            .create_topic(CONSUMER_OFFSETS_TOPIC, 1, properties)
            .await
            .map_err(|_| CoordinatorNotAvailable)?;
        self.storage(id).await?.ok_or(CoordinatorNotAvailable)
    }

    /// At the limit, consumers can still replace the offsets that they have.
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
        let old = storage.fetch(id, Some(&names), false).await.map_err(group_error)?;
        let is_replaced = |((_, old), (_, new)): (&(_, FetchedOffset), &(_, OffsetCommit))| matches!(old, FetchedOffset::Committed(old) if old.metadata.len() >= new.metadata.len());
        // Each open transaction holds its own copy, so replacements have a limit too.
        if bytes / 2 < self.options.max_group_bytes && old.iter().zip(offsets).all(is_replaced) {
            return Ok(());
        }
        tracing::warn!(group = ?id, "offsets take too much memory; delete groups or raise --max-group-bytes");
        Err(PolicyViolation)
    }

    fn new_group(&self, id: &str, storage: &GroupPartition, count: usize) -> Result<Group> {
        if count >= self.options.max_groups {
            tracing::warn!(group = ?id, "too many groups; delete some or raise --max-groups");
            return Err(PolicyViolation);
        }
        Ok(Group::new(id, storage.clone(), None))
    }

    /// A load ends sooner than a client's backoff.
    async fn hold<T>(&self, load: impl Future<Output = std::result::Result<T, StoreError>>) -> Result<T> {
        timeout(self.broker.max_hold(), load)
            .await
            .map_err(|_| CoordinatorLoadInProgress)?
            .map_err(group_error)
    }

    async fn load_all(&self) -> std::result::Result<(), StoreError> {
        for storage in self.broker.group_partitions().await? {
            self.load(&storage).await?;
        }
        Ok(())
    }

    /// Nothing is written to a partition before it is loaded here, so concurrent loads read the same groups.
    async fn load(&self, storage: &GroupPartition) -> std::result::Result<(), StoreError> {
        if self.table.lock().partitions.contains(storage) {
            return Ok(());
        }
        let groups = storage.groups().await?;
        let mut table = self.table.lock();
        table.unload();
        if storage.is_current() && !table.partitions.contains(storage) {
            table.partitions.push(storage.clone());
            for (id, stored) in groups {
                let group = Group::new(&id, storage.clone(), stored);
                table.member_bytes += group.bytes();
                table.groups.insert(id, group);
            }
        }
        Ok(())
    }

    fn lock(&self, storage: &GroupPartition) -> Result<MutexGuard<'_, Table>> {
        Some(self.table.lock()).filter(|_| storage.is_current()).ok_or(NotCoordinator)
    }
}

/// Replaces a storage error with the one that a group's client expects.
pub(crate) fn group_error(error: StoreError) -> ResponseError {
    ResponseError::try_from_code(error.error_code_for(ApiKey::OffsetCommit as i16, 0))
        .unwrap_or(UnknownServerError)
}

pub(crate) fn now_ms() -> i64 {
    SystemClock.now_ms()
}
