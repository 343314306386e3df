//! Finds the entries of a table's older layers that a newer layer supersedes, or *shadows*.
//!
//! That takes a lookup of each of the newer layer's keys. Only counting and iterating need the result, so it is
//! computed on first use, and catching up reads no older key.

use std::ops::Range;

use super::batches::{NO_CACHE, RecordCursor};
use super::layer::Shadowed;
use super::location::KeyLocation;
use super::state::SnapshotState;
use crate::format::error::Error;
use crate::sys::threshold::Threshold;

/// The number of keys that are looked up together. Each such group may read the whole log, so a large table gets larger
/// groups, and at most [`GROUPS_MAX`] of them.
const GROUP_KEYS: Threshold<usize> = Threshold::new(1 << 16, &[1, 3]);
const GROUPS_MAX: usize = 8;
/// Bounds the memory of long keys: a group of at most n keys also ends once its copies take n times this many bytes.
const GROUP_BYTES_PER_KEY: usize = 64;

/// A key whose older record has not been found yet.
struct Sought {
    hash: u64,
    /// The range of the key in the buffer of copied keys.
    key: Range<usize>,
    is_found: bool,
}

/// The entries that layer `number` supersedes. The first call computes them, and the layer keeps the result.
pub(super) fn shadowed_by(state: &SnapshotState, number: usize) -> Result<&Shadowed, Error> {
    let layer = &state.scanned.layers[number];
    if let Some(shadowed) = layer.shadowed.get() {
        return Ok(shadowed);
    }

    let mut shadowed = Shadowed::default();
    // The first layer has nothing below it.
    let locations = if number == 0 { Vec::new() } else { layer.sorted_locations()? };
    let keys_max = GROUP_KEYS.get().max(state.entries() / GROUPS_MAX);
    let mut cursor = RecordCursor::default();
    let mut sought = Vec::new();
    let mut copies = Vec::new();

    for (done, location) in locations.iter().enumerate() {
        let key = cursor.key(&state.segments, NO_CACHE, *location)?;
        let hash = state.lineage.hasher.hash(key);
        state.confirm_key(layer, *location, hash)?;
        sought.push(Sought { hash, key: copies.len()..copies.len() + key.len(), is_found: false });
        copies.extend_from_slice(key);
        let is_full = sought.len() >= keys_max || copies.len() >= keys_max * GROUP_BYTES_PER_KEY;
        let is_last = done + 1 == locations.len();
        if is_full || is_last {
            find_below(state, number, &mut sought, &copies, &mut shadowed.locations)?;
            sought.clear();
            copies.clear();
        }
    }

    shadowed.locations.shrink_to_fit();
    shadowed.values = shadowed.locations.iter().filter(|location| !location.is_tombstone()).count();
    Ok(layer.shadowed.get_or_init(|| shadowed))
}

/// Looks up each key in the layers below layer `number`, and appends its latest location to `found`.
fn find_below(
    state: &SnapshotState,
    number: usize,
    sought: &mut Vec<Sought>,
    copies: &[u8],
    found: &mut Vec<KeyLocation>,
) -> Result<(), Error> {
    let mut cursor = RecordCursor::default();
    for layer in state.scanned.layers[..number].iter().rev() {
        // Collect the slots whose hash matches, and then compare their keys in log order, which decompresses each batch
        // once.
        let mut matches = Vec::new();
        layer.prepare_searches(sought.len());
        for (at, key) in sought.iter().enumerate() {
            layer.find(state.lineage.hasher.cpu(), key.hash, |location| {
                matches.push((location, at));
                // Reject the slot, so that the search goes on and offers every match.
                false
            })?;
        }

        matches.sort_unstable();
        matches.dedup();
        for (location, at) in matches {
            let wanted = &mut sought[at];
            if cursor.has_key(
                &state.segments,
                Some(&state.lineage.cache),
                location,
                &copies[wanted.key.clone()],
            )? {
                wanted.is_found = true;
                found.push(location);
            }
        }
        sought.retain(|key| !key.is_found);
    }
    Ok(())
}
