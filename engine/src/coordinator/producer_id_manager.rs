//! Hands out producer ids from blocks that the cluster's controller grants (Kafka's RPCProducerIdManager).
//!
//! The next block is requested before the current one runs out, so that clients rarely have to retry.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::producer_ids::ProducerIds;
use super::services::{catch_panic, has_passed};
use crate::format::types::ProducerId;
use crate::sys::clock::Clock;
use crate::sys::machine::sync::Mutex;

/// Backoff after a failed request.
const RETRY_BACKOFF_MS: i64 = 50;

/// A source of unique producer id blocks: the controller (AllocateProducerIds).
pub trait ProducerIdBlocks: Send + Sync {
    /// Requests a block. `response` may be completed immediately or from any thread; dropping it reports a failure.
    fn request(&self, response: BlockResponse);
}

/// The completion handle of a request for producer ids.
#[must_use = "dropping it reports a failed request"]
pub struct BlockResponse(Option<Arc<BlockSupply>>);

impl fmt::Debug for BlockResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockResponse").finish_non_exhaustive()
    }
}

impl BlockResponse {
    /// Grants `count` ids starting at `first`. A block that is invalid or overlaps the previous one counts as a
    /// failure.
    pub fn grant(mut self, first: i64, count: i32) {
        if let Some(shared) = self.0.take() {
            shared.end_request(Some((first, count)));
        }
    }
}

impl Drop for BlockResponse {
    fn drop(&mut self) {
        if let Some(shared) = self.0.take() {
            shared.end_request(None);
        }
    }
}

/// The state that the manager shares with its request in flight.
struct BlockSupply {
    clock: Arc<dyn Clock>,
    state: Mutex<GrantedBlocks>,
}

#[derive(Default)]
struct GrantedBlocks {
    /// The unused ids of the current block.
    current: Range<i64>,
    /// The full size of the current block.
    count: i64,
    /// The prefetched block.
    next: Option<Range<i64>>,
    is_requested: bool,
    /// When the last request failed, if it did.
    failed_ms: Option<i64>,
}

/// Allocates producer ids from blocks that the controller grants. It prefetches the next block at 90% use and never
/// blocks: if no id is available, clients retry.
pub struct ProducerIdManager {
    blocks: Arc<dyn ProducerIdBlocks>,
    shared: Arc<BlockSupply>,
}

impl fmt::Debug for ProducerIdManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerIdManager")
            .field("left", &self.shared.state.lock().current)
            .finish_non_exhaustive()
    }
}

impl ProducerIdManager {
    /// Creates a manager and requests the first block.
    pub fn new(blocks: Arc<dyn ProducerIdBlocks>, clock: Arc<dyn Clock>) -> Self {
        let manager = Self { blocks, shared: Arc::new(BlockSupply { clock, state: Mutex::default() }) };
        manager.request_if_due();
        manager
    }

    /// Requests the next block once at most a tenth of the current one is left.
    fn request_if_due(&self) {
        let now_ms = self.shared.clock.now_ms();
        let mut state = self.shared.state.lock();
        let is_low = (state.current.end - state.current.start) * 10 <= state.count;
        let backs_off = state.failed_ms.is_some_and(|failed| !has_passed(failed, RETRY_BACKOFF_MS, now_ms));
        if !is_low || state.next.is_some() || state.is_requested || backs_off {
            return;
        }

        state.is_requested = true;
        drop(state);

        let response = BlockResponse(Some(Arc::clone(&self.shared)));
        // A panic drops the response, which reports a failure.
        catch_panic("ProducerIdBlocks::request", || self.blocks.request(response));
    }
}

impl ProducerIds for ProducerIdManager {
    fn next(&self) -> Option<ProducerId> {
        let mut state = self.shared.state.lock();
        if state.current.is_empty()
            && let Some(next) = state.next.take()
        {
            assert!(next.start >= state.current.end, "the block {next:?} repeats producer ids");
            state.count = next.end - next.start;
            state.current = next;
        }
        let id = state.current.next();
        drop(state);

        self.request_if_due();
        id.map(ProducerId)
    }
}

impl BlockSupply {
    /// Records the controller's answer: the first id and the size of a block, or `None` for a failure.
    fn end_request(&self, block: Option<(i64, i32)>) {
        let now_ms = self.clock.now_ms();
        let mut state = self.state.lock();
        let block = block.and_then(|(first, count)| Some(first..first.checked_add(count.into())?));
        // Blocks must increase, or ids would be reused.
        state.next = block.filter(|block| !block.is_empty() && block.start >= state.current.end.max(0));
        state.failed_ms = state.next.is_none().then_some(now_ms);
        state.is_requested = false;
    }
}
