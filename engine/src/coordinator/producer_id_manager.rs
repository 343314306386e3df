//! Producer ids that the controller of a cluster grants (Kafka's RPCProducerIdManager).

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::producer_ids::ProducerIds;
use super::services::{Clock, catch_panic, has_passed};
use crate::types::ProducerId;

/// Time after a request that failed in which there is no other, ms.
const RETRY_BACKOFF_MS: i64 = 50;

/// Grants blocks of producer ids that nobody else has: the controller (AllocateProducerIds).
pub trait ProducerIdBlocks: Send + Sync {
    /// Asks for a block. `response` may be given it at once, or from any thread; dropped, it says that there was none.
    fn request(&self, response: BlockResponse);
}

/// What takes a block of producer ids.
#[must_use = "without a block it says that there was none"]
pub struct BlockResponse(Option<Arc<Shared>>);

impl fmt::Debug for BlockResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockResponse").finish_non_exhaustive()
    }
}

impl BlockResponse {
    /// The block: its first id and how many there are. One that cannot be right, or has ids of the last one, counts as none.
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

struct Shared {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// What is left of the block, and how many it had.
    current: Range<i64>,
    count: i64,
    next: Option<Range<i64>>,
    is_requested: bool,
    /// When the last request failed, if it did.
    failed_ms: Option<i64>,
}

/// Gives out producer ids of blocks that the controller grants. The next block is asked for when nine tenths of the last are used;
/// should it be late, clients try again. Nobody ever waits for the controller.
pub struct ProducerIdManager {
    blocks: Arc<dyn ProducerIdBlocks>,
    shared: Arc<Shared>,
}

impl fmt::Debug for ProducerIdManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerIdManager")
            .field("left", &self.shared.state.lock().current)
            .finish_non_exhaustive()
    }
}

impl ProducerIdManager {
    /// Asks for the first block at once.
    pub fn new(blocks: Arc<dyn ProducerIdBlocks>, clock: Arc<dyn Clock>) -> Self {
        let manager = Self { blocks, shared: Arc::new(Shared { clock, state: Mutex::default() }) };
        manager.request_if_due();
        manager
    }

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
        // One that panics has dropped the response.
        catch_panic("ProducerIdBlocks::request", || self.blocks.request(response));
    }
}

impl ProducerIds for ProducerIdManager {
    fn next(&self) -> Option<ProducerId> {
        let mut state = self.shared.state.lock();
        if state.current.is_empty()
            && let Some(next) = state.next.take()
        {
            (state.count, state.current) = (next.end - next.start, next);
        }
        let id = state.current.next();
        drop(state);
        self.request_if_due();
        id.map(ProducerId)
    }
}

impl Shared {
    fn end_request(&self, block: Option<(i64, i32)>) {
        let now_ms = self.clock.now_ms();
        let mut state = self.state.lock();
        let block = block.and_then(|(first, count)| Some(first..first.checked_add(count.into())?));
        // Blocks rise: one that does not was granted before.
        state.next = block.filter(|block| !block.is_empty() && block.start >= state.current.end.max(0));
        state.failed_ms = state.next.is_none().then_some(now_ms);
        state.is_requested = false;
    }
}
