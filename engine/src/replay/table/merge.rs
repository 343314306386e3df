//! Merges consecutive layers, so that a lookup has few to search.
//!
//! A layer stores no keys, so a merge reads them from the log, in log order. The later layers are applied to a copy of
//! the first. That reads all keys of the later layers, but from the first layer only the keys that they update. If the
//! copy becomes full, the merge starts again, and reads all keys into a new table.
//!
//! A `Filler` builds the new hash table, with the layers' records as its candidates. A `Charge` is a share of the
//! memory budget.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::batches::RecordCursor;
use super::candidates::{KeyCandidate, KeyCandidates};
use super::filler::{CandidateChunk, Filler, unknown_key_count};
use super::layer::TableLayer;
use super::shadows::shadowed_by;
use super::state::SnapshotState;
use crate::format::error::Error;
use crate::replay::scan::{Candidates, Charge, MapBudget};
use crate::runtime::pieces::Threads;
use crate::sys::machine::mapping::Pattern;
use crate::sys::threshold::Threshold;

/// Merges keep each layer at more than this many times the entries of all layers above it. So 100 million keys take at
/// most 12 layers, and an entry is merged a few times for each of them.
const RATIO: usize = 4;
/// The number of candidates that are applied together.
const GROUP_CANDIDATES: Threshold<usize> = Threshold::new(2048, &[1, 5]);
/// The most memory that a table takes for each entry of its capacity.
const ENTRY_BYTES_MAX: u64 = 20;
/// A merge with more updates than this sorts them by the locations of the records that they replace. If the log is not
/// in the page cache, the sort costs less than the random reads that it avoids.
const UNSORTED_UPDATES_MAX: Threshold<usize> = Threshold::new(4096, &[0, 3]);
/// If the keys to read are further apart than this, read-ahead would mostly bring pages without one.
const READ_AHEAD_DISTANCE_MAX: Threshold<u64> = Threshold::new(64 << 10, &[100]);

/// Merges the newest layers, until [`RATIO`] holds again.
pub(super) fn merge_top_layers(state: &mut SnapshotState, budget: &MapBudget) -> Result<(), Error> {
    let due = due_layers(&state.scanned.layers, usize::MAX);
    if !due.is_empty() {
        let merged = merge(state, &state.scanned.layers[due.clone()], budget)?;
        state.scanned.layers.splice(due, [Arc::new(merged)]);
    }
    Ok(())
}

/// The newest layers whose merge restores [`RATIO`]. The range may be empty. It stops at a layer that another merge has
/// claimed, and has at most `entries_max` entries.
pub(super) fn due_layers(layers: &[Arc<TableLayer>], entries_max: usize) -> Range<usize> {
    let mut first = layers.len();
    let mut entries_above = 0;
    for (number, layer) in layers.iter().enumerate().rev() {
        if layer.is_claimed.load(Ordering::Relaxed) || entries_above + layer.entries > entries_max {
            break;
        }
        if layer.entries <= RATIO * entries_above {
            first = number;
        }
        entries_above += layer.entries;
    }
    first..layers.len()
}

/// A claim on consecutive layers. Until it is dropped, other merges leave them alone, so that later snapshots still
/// have them.
#[derive(Debug)]
pub(crate) struct Merge {
    state: Arc<SnapshotState>,
    numbers: Range<usize>,
}

/// The result of a merge: the new layer, and the claim on the layers that it replaces.
#[derive(Debug)]
pub(crate) struct Merged {
    claim: Merge,
    layer: Arc<TableLayer>,
}

impl Merge {
    /// Claims layers. Returns `None` for fewer than two, or if one is already claimed.
    pub(super) fn claim(state: &Arc<SnapshotState>, numbers: Range<usize>) -> Option<Self> {
        let layers = &state.stable_layers()[numbers.clone()];
        if layers.len() < 2 || layers.iter().any(|layer| layer.is_claimed.load(Ordering::Relaxed)) {
            return None;
        }
        for layer in layers {
            let was_claimed = layer.is_claimed.swap(true, Ordering::Relaxed);
            debug_assert!(!was_claimed, "one thread at a time claims layers");
        }
        Some(Self { state: Arc::clone(state), numbers })
    }

    /// Merges the layers, with at most `memory_budget` bytes for the new one.
    pub(crate) fn run(self, memory_budget: Option<u64>) -> Result<Merged, Error> {
        let layer = Arc::new(merge(&self.state, self.layers(), &MapBudget::new(memory_budget))?);
        let merged = Merged { claim: self, layer };
        let claim = &merged.claim;
        // A layer finds the entries that it supersedes only when the table's keys are counted or iterated over. If one
        // of the old layers has done so, the keys will probably be counted again. So find those entries for the new
        // layer now, or the next count would have to look up all its keys.
        let were_keys_counted = claim.layers()[1..].iter().any(|layer| layer.shadowed.get().is_some());
        if were_keys_counted && let Some(state) = merged.applied_to(&claim.state) {
            shadowed_by(&state, claim.numbers.start)?;
        }
        Ok(merged)
    }

    fn layers(&self) -> &[Arc<TableLayer>] {
        &self.state.scanned.layers[self.numbers.clone()]
    }
}

impl Drop for Merge {
    fn drop(&mut self) {
        self.layers().iter().for_each(|layer| layer.is_claimed.store(false, Ordering::Relaxed));
    }
}

impl Merged {
    /// A copy of a state with the new layer. `None` if the state is from another load.
    pub(super) fn applied_to(&self, state: &SnapshotState) -> Option<SnapshotState> {
        let old = self.claim.layers();
        let first = state.stable_layers().iter().position(|layer| Arc::ptr_eq(layer, &old[0]))?;
        let numbers = first..first + old.len();
        let found = &state.stable_layers()[numbers.clone()];
        assert!(
            found.iter().map(Arc::as_ptr).eq(old.iter().map(Arc::as_ptr)),
            "claimed layers stay together"
        );
        let mut state = SnapshotState { scanned_bytes: 0, ..state.clone() };
        state.scanned.layers.splice(numbers, [Arc::clone(&self.layer)]);
        Some(state)
    }
}

/// One layer with the latest entry of each key in some consecutive layers.
pub(super) fn merge(
    state: &SnapshotState,
    layers: &[Arc<TableLayer>],
    budget: &MapBudget,
) -> Result<TableLayer, Error> {
    let charge = Charge::new(budget, &state.lineage.partition, Threads::One);
    let filler = match apply_to_copy(state, layers, &charge)? {
        Some(filler) => filler,
        None => apply_to_new_table(state, layers, &charge)?,
    };
    let mut merged = filler.finish(&charge)?;
    merged.end_offset = layers.last().map_or(merged.end_offset, |last| last.end_offset);
    debug_assert!(layers.iter().all(|layer| layer.entries <= merged.entries), "a merge loses no key");
    Ok(merged)
}

/// Applies the later layers to a copy of the first. Returns `None` if their keys do not fit.
fn apply_to_copy(
    state: &SnapshotState,
    layers: &[Arc<TableLayer>],
    charge: &Charge<'_>,
) -> Result<Option<Filler>, Error> {
    let [first, later @ ..] = layers else { return Ok(None) };
    if later.iter().any(|layer| layer.entries > first.entries) {
        return Ok(None);
    }

    // Estimate how far apart the updated keys of the first layer are in the log, to decide on read-ahead.
    let updates_max: usize = later.iter().map(|layer| layer.entries).sum();
    let last_part = state.segments.last();
    let bytes_per_entry = (last_part.address + last_part.len) / state.entries() as u64;
    let entries_per_update = (first.entries / updates_max.max(1)) as u64;
    let distance = bytes_per_entry.saturating_mul(entries_per_update);
    let pattern = if distance > READ_AHEAD_DISTANCE_MAX.get() { Pattern::Lookup } else { Pattern::Scan };

    let filler = Filler::copy_of(first, state.source(), pattern, charge)?;
    if updates_max > UNSORTED_UPDATES_MAX.get() {
        filler.defer_all_updates();
    }
    match apply_layers(state, later, &filler, charge) {
        Err(_) if filler.has_overflowed() => Ok(None),
        Err(error) => Err(error),
        Ok(()) => Ok(Some(filler)),
    }
}

/// Applies all layers to a new table.
fn apply_to_new_table(
    state: &SnapshotState,
    layers: &[Arc<TableLayer>],
    charge: &Charge<'_>,
) -> Result<Filler, Error> {
    charge.release();
    let entries = layers.iter().map(|layer| layer.entries);
    let mut capacity: usize = entries.clone().sum();
    if capacity as u64 > charge.budget.free() / ENTRY_BYTES_MAX {
        // The budget is too small for the sum. The largest layer's size is enough if the other layers only update its
        // keys. If they add keys, the table grows.
        capacity = entries.max().unwrap_or(0);
    }
    let filler = Filler::new(state.source(), capacity, charge)?;
    apply_layers(state, layers, &filler, charge)?;
    Ok(filler)
}

/// Applies every entry of some layers, which are later than those that the filler has.
fn apply_layers(
    state: &SnapshotState,
    layers: &[Arc<TableLayer>],
    filler: &Filler,
    charge: &Charge<'_>,
) -> Result<(), Error> {
    let mut found = KeyCandidates::default();
    let mut cursor = RecordCursor::default();

    for layer in layers {
        for location in layer.sorted_locations()? {
            let (bytes, span) = cursor.fields(&state.segments, Some(&state.lineage.cache), location)?;
            if found.len() >= GROUP_CANDIDATES.get() || found.is_full() || !found.has_room(span.key_len) {
                apply_group(&mut found, filler, charge)?;
            }
            let from_key = &bytes[span.key_at..];
            let hash = state.lineage.hasher.dispatch_hash_prefix(from_key, span.key_len);
            // Under a damaged key, the record would no longer hide the older values of its real key.
            state.confirm_key(layer, location, hash)?;
            let key_at = found.copy_key(from_key, span.key_len);
            // The layers come in log order and have each key once, so a candidate is later than any entry of its key.
            // If one of the two records is in place and the other compressed, the filler lets the rank decide which is
            // later. The highest rank makes the candidate win.
            found.list.push(KeyCandidate {
                hash,
                location,
                rank: u64::MAX,
                key_at,
                key_len: span.key_len as u32,
            });
        }
        apply_group(&mut found, filler, charge)?;
    }
    filler.apply_deferred(charge)
}

/// Applies a group of candidates, and clears it.
fn apply_group(found: &mut KeyCandidates, filler: &Filler, charge: &Charge<'_>) -> Result<(), Error> {
    let has_compressed = found.list.iter().any(|candidate| candidate.location.is_compressed());
    if has_compressed {
        // Layers usually share keys. So copy the keys of compressed records at once, instead of decompressing them for
        // each comparison.
        filler.copy_keys(charge)?;
        // All candidates of a merge have the highest rank, so of an in-place and a compressed record, the one that is
        // applied last wins. An earlier in-place update that was still deferred would thus replace a later compressed
        // one. So finish the deferred updates first.
        filler.apply_deferred(charge)?;
    }
    // All keys were copied into `found`, so the chunk has no bytes of the log.
    let chunk = CandidateChunk { window: &[], compressed_batches: 0, is_alone: true };
    filler.apply(found, chunk, charge, &unknown_key_count)?;
    found.clear();
    Ok(())
}
