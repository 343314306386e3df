//! Merges the layers of a table. It reads one key for each entry, however long their range of the log is.

use std::sync::Arc;

use super::batches::Cursor;
use super::candidates::{Candidate, KeyCandidates};
use super::filler::{Filler, Step};
use super::layer::Layer;
use super::state::State;
use crate::error::Error;
use crate::replay::pieces::Threads;
use crate::replay::scan::{Budget, Candidates, Charge};

/// Each layer has more than this many times the entries of all layers above it. So 100 million keys take at most 12 layers,
/// and an entry is merged a few times for each of them.
const RATIO: usize = 4;
/// The candidates that are applied together.
const STEP: usize = 2048;

/// Merges the newest layers, until [`RATIO`] holds again.
pub(super) fn merge_top_layers(state: &mut State, budget: &Budget) -> Result<(), Error> {
    let layers = &state.scanned.layers;
    let mut first = layers.len();
    let mut entries_above = 0;
    for (number, layer) in layers.iter().enumerate().rev() {
        if layer.entries <= RATIO * entries_above {
            first = number;
        }
        entries_above += layer.entries;
    }
    if first < layers.len() {
        let merged = merge(state, &layers[first..], budget)?;
        state.scanned.layers.truncate(first);
        state.scanned.layers.push(Arc::new(merged));
    }
    Ok(())
}

/// One layer with the latest entry of each key in some consecutive layers.
pub(super) fn merge(state: &State, layers: &[Arc<Layer>], budget: &Budget) -> Result<Layer, Error> {
    let charge = Charge::new(budget, &state.lineage.partition, Threads::One);
    let filler = Filler::new(state.source(), layers.iter().map(|layer| layer.entries).sum(), &charge)?;
    let mut found = KeyCandidates::default();
    let mut cursor = Cursor::default();
    let apply = |found: &mut KeyCandidates| {
        let has_packed = found.list.iter().any(|candidate| candidate.location.is_packed());
        // Layers usually share keys, so those of packed records are copied from the start.
        if has_packed {
            filler.copy_keys(&charge)?;
        }
        filler.apply(found, Step { window: &[], packed_batches: 0, is_alone: true }, &charge, &|_| 0)?;
        found.clear();
        Ok::<(), Error>(())
    };
    for layer in layers {
        for location in layer.sorted_locations() {
            let (bytes, span) = cursor.fields(&state.segments, Some(&state.lineage.cache), location)?;
            if found.len() >= STEP || found.is_full() || !found.has_room(span.key_len) {
                apply(&mut found)?;
            }
            let from_key = &bytes[span.key_at..];
            let hash = state.lineage.hasher.hash_start(from_key, span.key_len);
            let key_at = found.copy_key(from_key, span.key_len);
            // The layers come in log order and have each key once, so a candidate is later than any entry of its key.
            found.list.push(Candidate {
                hash,
                location,
                rank: u64::MAX,
                key_at,
                key_len: span.key_len as u32,
            });
        }
        apply(&mut found)?;
    }
    filler.finish(&charge)
}
