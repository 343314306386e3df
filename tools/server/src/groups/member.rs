//! A member of a group.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse, SyncGroupResponse};
use kafka_protocol::protocol::StrBytes;
use redrive::offsets_log::ClassicMember;
use tokio::sync::oneshot::Sender;

/// The approximate memory of a member or a protocol, without its strings.
pub(super) const ENTRY_BYTES: usize = 256;

pub(super) type Responder<T> = Sender<Result<T, ResponseError>>;

/// The sender of a request.
pub(crate) struct Client {
    pub(crate) id: String,
    pub(crate) host: IpAddr,
}

/// The member that a request claims to come from.
#[derive(Clone, Copy)]
pub(crate) struct Identity<'a> {
    pub(crate) member_id: &'a str,
    /// Set by a static member (KIP-345).
    pub(crate) instance_id: Option<&'a str>,
}

impl<'a> Identity<'a> {
    pub(crate) fn new(member_id: &'a str, instance_id: &'a Option<StrBytes>) -> Self {
        Self { member_id, instance_id: instance_id.as_deref() }
    }
}

pub(super) struct Member {
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    pub(super) client_host: String,
    session_timeout_ms: i32,
    rebalance_timeout_ms: i32,
    /// Names and metadata, in order of preference.
    pub(super) protocols: Vec<(String, Bytes)>,
    pub(super) assignment: Bytes,
    pub(super) last_seen: Instant,
    /// The channel on which the member's JoinGroup waits for its response.
    pub(super) joining: Option<Responder<JoinGroupResponse>>,
    /// The channel on which the member's SyncGroup waits for its response.
    pub(super) syncing: Option<Responder<SyncGroupResponse>>,
    /// Whether it has sent SyncGroup in this generation.
    pub(super) has_synced: bool,
}

impl Member {
    /// Copies everything, so that the member does not keep the request's frame alive.
    pub(super) fn new(request: &JoinGroupRequest, client: &Client) -> Self {
        let protocols = request.protocols.iter();
        Self {
            instance_id: request.group_instance_id.as_deref().map(str::to_owned),
            client_id: client.id.clone(),
            client_host: format!("/{}", client.host),
            session_timeout_ms: request.session_timeout_ms,
            // Version 0 has no rebalance timeout.
            rebalance_timeout_ms: match request.rebalance_timeout_ms {
                ..0 => request.session_timeout_ms,
                timeout_ms => timeout_ms,
            },
            protocols: protocols
                .map(|it| (it.name.to_string(), Bytes::copy_from_slice(&it.metadata)))
                .collect(),
            assignment: Bytes::new(),
            last_seen: Instant::now(),
            joining: None,
            syncing: None,
            has_synced: false,
        }
    }

    /// Restores a stored member, and returns it with its id. Its session starts again, because the member has to find
    /// the new coordinator first.
    pub(super) fn loaded(stored: ClassicMember, protocol: &str) -> (String, Self) {
        let member = Self {
            instance_id: stored.instance_id,
            client_id: stored.client_id,
            client_host: stored.client_host,
            session_timeout_ms: stored.session_timeout_ms,
            rebalance_timeout_ms: stored.rebalance_timeout_ms,
            protocols: vec![(protocol.to_owned(), stored.subscription.into())],
            assignment: stored.assignment.into(),
            last_seen: Instant::now(),
            joining: None,
            syncing: None,
            has_synced: true,
        };
        (stored.member_id, member)
    }

    pub(super) fn stored(&self, id: &str, protocol: &str) -> ClassicMember {
        ClassicMember {
            member_id: id.to_owned(),
            instance_id: self.instance_id.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            session_timeout_ms: self.session_timeout_ms,
            subscription: self.metadata(protocol).unwrap_or_default().into(),
            assignment: self.assignment.to_vec(),
        }
    }

    pub(super) fn supports(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(name, _)| name == protocol)
    }

    pub(super) fn metadata(&self, protocol: &str) -> Option<Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata.clone())
    }

    /// Reads the topics from the metadata of the consumer protocol, which starts with them in every version.
    pub(super) fn topics(&self, protocol: &str) -> Option<Vec<Bytes>> {
        let mut metadata = self.metadata(protocol)?;
        let _version = metadata.try_get_i16().ok()?;
        let count = metadata.try_get_u32().ok()?;
        let topic = |_| {
            let length = metadata.try_get_u16().ok()?.into();
            (length <= metadata.len()).then(|| metadata.split_to(length))
        };
        (0..count).map(topic).collect()
    }

    pub(super) fn session_timeout(&self) -> Duration {
        Duration::from_millis(self.session_timeout_ms.max(0) as u64)
    }

    pub(super) fn rebalance_timeout(&self) -> Duration {
        Duration::from_millis(self.rebalance_timeout_ms.max(0) as u64)
    }

    /// Whether the session has timed out. A member that waits for a response never times out, because it cannot send
    /// heartbeats during that wait.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.joining.is_none() && self.syncing.is_none() && now > self.last_seen + self.session_timeout()
    }

    /// Fails the member's waiting JoinGroup and SyncGroup with `error`.
    pub(super) fn fail(&mut self, error: ResponseError) {
        if let Some(reply) = self.joining.take() {
            drop(reply.send(Err(error)));
        }
        self.finish_sync(Err(error));
    }

    pub(super) fn finish_sync(&mut self, result: Result<SyncGroupResponse, ResponseError>) {
        if let Some(reply) = self.syncing.take() {
            self.last_seen = Instant::now();
            drop(reply.send(result));
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let protocols =
            self.protocols.iter().map(|(name, metadata)| ENTRY_BYTES + name.len() + metadata.len());
        // The ids count twice, because the member id starts with a copy of one of them.
        let ids = 2 * (self.client_id.len() + self.instance_id.as_ref().map_or(0, String::len));
        ENTRY_BYTES + ids + self.assignment.len() + protocols.sum::<usize>()
    }
}
