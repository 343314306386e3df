//! Decodes and encodes the value of a classic group (record type 2), which is a group that uses JoinGroup and
//! SyncGroup. Its layout is `GROUP_METADATA_VALUE` in [`super::tables`].

use super::wire::{FormatError, Reader, atomically, write_string};

const VERSION_MAX: i16 = 4;
/// The first version with varint lengths and tagged fields.
const FLEXIBLE_SINCE: i16 = 4;

/// A classic group after a rebalance, or after its last member left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClassicGroup {
    /// `consumer`, `connect`, or empty for a simple group.
    pub protocol_type: String,
    /// The generation id.
    pub generation: i32,
    /// The selected protocol, such as an assignor's name.
    pub protocol: Option<String>,
    /// The member id of the leader.
    pub leader: Option<String>,
    /// Unix time in ms at which the group entered its state, or −1.
    pub state_timestamp_ms: i64,
    /// The members; none if the group is empty.
    pub members: Vec<ClassicMember>,
}

/// A member of a [`ClassicGroup`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClassicMember {
    /// The id that the coordinator assigned.
    pub member_id: String,
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    /// Its `client.id`.
    pub client_id: String,
    /// Its address.
    pub client_host: String,
    /// The rebalance timeout; in version 0, the session timeout.
    pub rebalance_timeout_ms: i32,
    /// The session timeout.
    pub session_timeout_ms: i32,
    /// Its JoinGroup metadata for the selected protocol.
    pub subscription: Vec<u8>,
    /// Its assignment from SyncGroup.
    pub assignment: Vec<u8>,
}

impl ClassicGroup {
    /// Decodes a value of any version.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn parse(value: &[u8]) -> Result<Self, FormatError> {
        let (version, mut reader) = Reader::of_value(value, VERSION_MAX, FLEXIBLE_SINCE)?;
        let mut group = Self {
            protocol_type: reader.text("protocolType")?,
            generation: reader.i32("generation")?,
            protocol: reader.nullable_text("protocol")?,
            leader: reader.nullable_text("leader")?,
            state_timestamp_ms: if version >= 2 { reader.i64("currentStateTimestamp")? } else { -1 },
            members: Vec::new(),
        };

        for _ in 0..reader.array_length("members")? {
            let member_id = reader.text("memberId")?;
            let instance_id = if version >= 3 { reader.nullable_text("groupInstanceId")? } else { None };
            let client_id = reader.text("clientId")?;
            let client_host = reader.text("clientHost")?;
            let rebalance_timeout_ms =
                if version >= 1 { Some(reader.i32("rebalanceTimeout")?) } else { None };
            let session_timeout_ms = reader.i32("sessionTimeout")?;
            group.members.push(ClassicMember {
                member_id,
                instance_id,
                client_id,
                client_host,
                rebalance_timeout_ms: rebalance_timeout_ms.unwrap_or(session_timeout_ms),
                session_timeout_ms,
                subscription: reader.bytes("subscription")?.to_vec(),
                assignment: reader.bytes("assignment")?.to_vec(),
            });
            reader.skip_tagged_fields()?;
        }

        reader.skip_tagged_fields()?;
        Ok(group)
    }

    /// Appends the value in version 3, as Kafka writes it.
    ///
    /// # Errors
    /// [`FormatError::TooLong`]. `out` is then unchanged.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), FormatError> {
        atomically(out, |out| {
            out.extend(3_i16.to_be_bytes());
            write_text(Some(&self.protocol_type), "protocolType", out)?;
            out.extend(self.generation.to_be_bytes());
            write_text(self.protocol.as_deref(), "protocol", out)?;
            write_text(self.leader.as_deref(), "leader", out)?;
            out.extend(self.state_timestamp_ms.to_be_bytes());

            write_count(self.members.len(), "members", out)?;
            for member in &self.members {
                write_text(Some(&member.member_id), "memberId", out)?;
                write_text(member.instance_id.as_deref(), "groupInstanceId", out)?;
                write_text(Some(&member.client_id), "clientId", out)?;
                write_text(Some(&member.client_host), "clientHost", out)?;
                out.extend(member.rebalance_timeout_ms.to_be_bytes());
                out.extend(member.session_timeout_ms.to_be_bytes());
                write_bytes(&member.subscription, "subscription", out)?;
                write_bytes(&member.assignment, "assignment", out)?;
            }
            Ok(())
        })
    }
}

fn write_text(text: Option<&str>, field: &'static str, out: &mut Vec<u8>) -> Result<(), FormatError> {
    let Some(text) = text else {
        out.extend((-1_i16).to_be_bytes());
        return Ok(());
    };
    write_string(text.as_bytes(), field, out)
}

fn write_bytes(bytes: &[u8], field: &'static str, out: &mut Vec<u8>) -> Result<(), FormatError> {
    write_count(bytes.len(), field, out)?;
    out.extend_from_slice(bytes);
    Ok(())
}

fn write_count(length: usize, field: &'static str, out: &mut Vec<u8>) -> Result<(), FormatError> {
    let too_long = FormatError::TooLong { field, length, most: i32::MAX as usize };
    out.extend(i32::try_from(length).map_err(|_| too_long)?.to_be_bytes());
    Ok(())
}
