//! Decodes a request, runs its handler and encodes the response.
//!
//! A *frame* is an encoded request or response. A `Reservation` holds a large frame's memory in one of the server's
//! budgets, and returns it when it is dropped. A small frame has no reservation.

use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Instant;

use bytes::{Buf, Bytes};
use kafka_protocol::messages::{ApiKey, FetchRequest, OffsetFetchRequest, ProduceRequest, RequestHeader};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion};

use super::context::Context;
use super::{
    admin, configs, delete_records, epochs, fetch, groups, list_offsets, metadata, offsets, produce, topics,
    transactions, versions,
};
use crate::budget::Reservation;
use crate::groups::Client;
use crate::response::{Response, run_by_size};

/// The most fields that a request may have. It is enough to fetch from 4,000 partitions at once.
const FIELDS_MAX: usize = 1 << 15;
const HEADER_FIELDS_MAX: usize = 64;
/// The most memory that one decoded field takes.
const BYTES_PER_FIELD_MAX: usize = 200;
/// The size of the API key, the version and the correlation id, with which every request starts.
const FIXED_HEADER_BYTES: usize = 8;

/// The most memory that a request takes besides its frame: its fields, in up to 6.25 MiB, and a copy of its records.
pub(crate) fn decoded_bytes_max(frame_bytes: usize) -> usize {
    frame_bytes.min(FIELDS_MAX) * BYTES_PER_FIELD_MAX + frame_bytes
}

/// Handles a request. After an error, the connection must be closed.
pub(crate) async fn respond<'a>(
    context: &'a Context,
    peer: IpAddr,
    frame: Bytes,
    reservation: Reservation<'a>,
) -> io::Result<Response<'a>> {
    let mut header = frame
        .get(..FIXED_HEADER_BYTES)
        .ok_or_else(|| invalid("the request is shorter than a header".to_owned()))?;
    let key = header.get_i16();
    let version = header.get_i16();
    let correlation_id = header.get_i32();

    let mut call = Call { context, peer, frame: with_valid_client_id(frame), key, version, correlation_id };
    match versions::supported(key, version) {
        Some(api) => {
            let started = Instant::now();
            let response = call.handle(api, reservation).await?;
            context.metrics.record_request(api, started.elapsed());
            Ok(response)
        }
        // The client is newer than this server. Tell it which version to retry with.
        None if key == ApiKey::ApiVersions as i16 => {
            Call { version: 0, ..call }.reply(versions::downgrade()).await
        }
        None => Err(call.invalid("not supported")),
    }
}

/// Replaces the non-ASCII bytes of a client id that is not UTF-8 with `?`. Kafka accepts any bytes as a client id, but
/// the decoder insists on UTF-8.
fn with_valid_client_id(frame: Bytes) -> Bytes {
    let id = client_id_range(&frame);
    // A truncated frame is left for the decoder to reject.
    let needs_repair = frame.get(id.clone()).is_some_and(|bytes| str::from_utf8(bytes).is_err());
    if !needs_repair {
        return frame;
    }
    let mut frame = Vec::from(frame);
    frame[id].iter_mut().filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b'?');
    frame.into()
}

/// The position of the client id, which follows the fixed header and a 16-bit length. A null id has a negative length.
fn client_id_range(frame: &[u8]) -> Range<usize> {
    let start = FIXED_HEADER_BYTES + size_of::<i16>();
    let length = frame.get(FIXED_HEADER_BYTES..start).map_or(0, |mut bytes| bytes.get_i16().max(0) as usize);
    start..start + length
}

/// A request that is being handled, with the start of its header.
struct Call<'a> {
    context: &'a Context,
    peer: IpAddr,
    frame: Bytes,
    key: i16,
    version: i16,
    correlation_id: i32,
}

impl<'a> Call<'a> {
    async fn handle(&mut self, api: ApiKey, reservation: Reservation<'a>) -> io::Result<Response<'a>> {
        let Self { context, version, .. } = *self;
        // Any node answers these requests from its own store, which must therefore be current.
        if matches!(
            api,
            ApiKey::CreateTopics | ApiKey::CreatePartitions | ApiKey::DeleteTopics | ApiKey::DescribeConfigs
        ) {
            Box::pin(context.catch_up()).await?;
        }

        match api {
            ApiKey::Produce => self.produce(self.decode()?).await,
            ApiKey::Fetch => self.fetch(self.decode()?, reservation).await,
            ApiKey::ListOffsets => self.reply(list_offsets::list(context, self.decode()?, version)).await,
            ApiKey::Metadata => self.reply(metadata::metadata(context, self.decode()?, version).await?).await,
            ApiKey::FindCoordinator => {
                self.reply(metadata::find_coordinator(context, self.decode()?, version).await?).await
            }
            ApiKey::ApiVersions => self.reply(versions::api_versions(context, self.decode()?, version)).await,
            ApiKey::CreateTopics => self.reply(topics::create_topics(context, self.decode()?).await).await,
            ApiKey::CreatePartitions => {
                self.reply(topics::create_partitions(context, self.decode()?).await).await
            }
            ApiKey::DeleteTopics => self.reply(topics::delete_topics(context, self.decode()?).await).await,
            ApiKey::DeleteRecords => self.reply(delete_records::delete(context, self.decode()?).await).await,
            ApiKey::OffsetForLeaderEpoch => self.reply(epochs::end_offsets(context, self.decode()?)).await,
            ApiKey::DescribeCluster => {
                self.reply(metadata::describe_cluster(context, self.decode()?).await?).await
            }
            ApiKey::DescribeConfigs => {
                let _listing = context.listing.lock().await;
                self.reply(configs::describe(context, self.decode()?)).await
            }
            ApiKey::InitProducerId => {
                self.reply(transactions::init(context, self.decode()?, version).await).await
            }
            ApiKey::AddPartitionsToTxn => {
                self.reply(transactions::add_partitions(context, self.decode()?, version).await).await
            }
            ApiKey::EndTxn => self.reply(transactions::end(context, self.decode()?, version).await).await,
            ApiKey::WriteTxnMarkers => self.reply(admin::write_markers(context, self.decode()?).await).await,
            ApiKey::DescribeTransactions => {
                self.reply(admin::describe_transactions(context, self.decode()?).await).await
            }
            ApiKey::DescribeProducers => {
                let _listing = context.listing.lock().await;
                self.reply(admin::describe_producers(context, self.decode()?)).await
            }
            ApiKey::ListTransactions => {
                let request = self.decode()?;
                admin::hold_during_loads(context).await;
                let _listing = context.listing.lock().await;
                self.reply(admin::list_transactions(context, request)).await
            }
            // Boxed, so that these handlers do not enlarge the future of every Produce.
            _ => Box::pin(self.handle_group(api, reservation)).await,
        }
    }

    async fn handle_group(&mut self, api: ApiKey, reservation: Reservation<'a>) -> io::Result<Response<'a>> {
        let Self { context, version, .. } = *self;
        // A response that can cover every group may be huge, so such requests run one at a time. An OffsetFetch for a
        // single group, as a consumer sends it, does not wait for them.
        let is_listing = match api {
            ApiKey::ListGroups | ApiKey::DescribeGroups | ApiKey::DeleteGroups => true,
            ApiKey::OffsetFetch => self.decode::<OffsetFetchRequest>()?.groups.len() > 1,
            _ => false,
        };
        let _listing = if is_listing { Some(context.listing.lock().await) } else { None };

        match api {
            ApiKey::JoinGroup => {
                let joined = groups::join(context, self.decode()?, version, self.client()).await;
                self.reply_later(joined, reservation).await
            }
            ApiKey::SyncGroup => {
                let synced = groups::sync(context, self.decode()?, version).await;
                self.reply_later(synced, reservation).await
            }
            ApiKey::Heartbeat => self.reply(groups::heartbeat(context, self.decode()?).await).await,
            ApiKey::LeaveGroup => self.reply(groups::leave(context, self.decode()?, version).await).await,
            ApiKey::ListGroups => self.reply(groups::list(context, self.decode()?).await).await,
            ApiKey::DescribeGroups => {
                self.reply(groups::describe(context, self.decode()?, version).await).await
            }
            ApiKey::DeleteGroups => self.reply(groups::delete(context, self.decode()?).await).await,
            ApiKey::OffsetCommit => self.reply(offsets::commit(context, self.decode()?, version).await).await,
            ApiKey::OffsetFetch => self.reply(offsets::fetch(context, self.decode()?, version).await).await,
            ApiKey::OffsetDelete => self.reply(offsets::delete(context, self.decode()?).await).await,
            ApiKey::AddOffsetsToTxn => {
                self.reply(offsets::add_to_transaction(context, self.decode()?, version).await).await
            }
            ApiKey::TxnOffsetCommit => {
                self.reply(offsets::commit_in_transaction(context, self.decode()?, version).await).await
            }
            _ => Err(self.invalid("not supported")),
        }
    }

    /// Replies once `message` is ready. A rebalance can take minutes, so the request's memory is released first.
    async fn reply_later(
        &mut self,
        message: impl Future<Output: Encodable + HeaderVersion>,
        reservation: Reservation<'a>,
    ) -> io::Result<Response<'a>> {
        drop((std::mem::take(&mut self.frame), reservation));
        self.reply(message.await).await
    }

    /// Returns the sender of the request, with only the first 255 characters of its client id.
    fn client(&self) -> Client {
        let id = self.frame.get(client_id_range(&self.frame)).unwrap_or_default();
        Client { id: String::from_utf8_lossy(id).chars().take(255).collect(), host: self.peer }
    }

    /// Handles Fetch. A long poll must not hold memory that other requests wait for, so its reservation moves to the
    /// budget for long polls. If that budget is full, the request is answered without waiting for records.
    async fn fetch(
        &self,
        mut request: FetchRequest,
        reservation: Reservation<'a>,
    ) -> io::Result<Response<'a>> {
        let _long_poll = if reservation.is_some() {
            let bytes = self.frame.len() + fetch::shrink(&mut request);
            let long_poll = self.context.long_polls.try_reserve(bytes);
            if long_poll.is_some() {
                drop(reservation);
            } else {
                request.max_wait_ms = 0;
            }
            long_poll
        } else {
            // A small request has no reservation to move.
            None
        };
        let frame = fetch::fetch(self.context, request, self.version).await;

        let size = frame.size(self.version)?;
        let extra_bytes = 0;
        let _reservation = self.context.responses.reserve(size, extra_bytes).await;
        let copied_bytes = size - frame.uncopied_bytes();
        let (encoded, records) =
            run_by_size(copied_bytes, || frame.encode(self.version, self.correlation_id))?;
        Ok(Response { encoded, records, _reservation })
    }

    async fn produce(&self, request: ProduceRequest) -> io::Result<Response<'a>> {
        let response = produce::produce(self.context, &request, self.version).await;
        if request.acks != 0 {
            return self.reply(response).await;
        }
        // With acks=0 there is no response to carry an error. Closing the connection is the only way to make the client
        // refresh its metadata.
        let mut results = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        match results.find(|result| result.error_code != 0) {
            Some(failed) => Err(self.invalid(&format!("error {} with acks=0", failed.error_code))),
            None => Ok(Response::default()),
        }
    }

    fn decode<M: Decodable + HeaderVersion>(&self) -> io::Result<M> {
        let mut input = self.frame.clone();
        redrive_wire::decode::<RequestHeader>(&mut input, M::header_version(self.version), HEADER_FIELDS_MAX)
            .and_then(|_| redrive_wire::decode(&mut input, self.version, FIELDS_MAX))
            .map_err(|error| self.invalid(&error.to_string()))
    }

    async fn reply(&self, message: impl Encodable + HeaderVersion) -> io::Result<Response<'a>> {
        let size = message.compute_size(self.version).map_err(io::Error::other)?;
        let extra_bytes = 0;
        let _reservation = self.context.responses.reserve(size, extra_bytes).await;
        let encode = || redrive_wire::encode_response(&message, self.version, self.correlation_id);
        let encoded = run_by_size(size, encode).map_err(io::Error::other)?;
        Ok(Response { encoded, records: Vec::new(), _reservation })
    }

    fn invalid(&self, reason: &str) -> io::Error {
        let api = ApiKey::try_from(self.key)
            .map_or_else(|()| format!("API {}", self.key), |api| format!("{api:?}"));
        invalid(format!("{api} v{}: {reason}", self.version))
    }
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
