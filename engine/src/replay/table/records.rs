//! Iteration over a table in offset order.

use std::sync::Arc;
use std::vec;

use super::batches::Cursor;
use super::location::Location;
use super::record::TableRecord;
use super::shadows::shadowed_by;
use super::state::State;
use crate::error::Error;
use crate::types::Offset;

/// Records of a table's snapshot, in offset order. It ends after an error.
///
/// It holds 8 bytes per key, and up to three times that while it is created. It reads only batches with such a record, each once, and checks their CRCs.
#[derive(Debug)]
pub struct TableRecords {
    state: Arc<State>,
    /// Records below this offset are skipped.
    from: Offset,
    /// Locations of different kinds have no order, so their records are merged by offset.
    plain: Run,
    packed: Run,
}

/// The records of one kind.
#[derive(Debug, Default)]
struct Run {
    locations: vec::IntoIter<Location>,
    cursor: Cursor,
    next: Option<TableRecord>,
}

impl Run {
    fn new(locations: Vec<Location>) -> Self {
        Self { locations: locations.into_iter(), ..Self::default() }
    }

    /// Reads the next record, unless it has been read.
    fn fill(&mut self, state: &State, from: Offset) -> Result<(), Error> {
        while self.next.is_none()
            && let Some(location) = self.locations.next()
        {
            let record = TableRecord::new(self.cursor.read(&state.segments, None, location)?);
            self.next = Some(record).filter(|record| record.offset() >= from);
        }
        Ok(())
    }
}

impl TableRecords {
    /// The latest record of each key with a value.
    pub(super) fn live(state: &Arc<State>) -> Result<Self, Error> {
        let mut locations = Vec::new();
        let mut superseded = Vec::new();
        for (number, layer) in state.scanned.layers.iter().enumerate() {
            layer.push_locations(&mut locations)?;
            superseded.extend_from_slice(&shadowed_by(state, number)?.locations);
        }
        locations.sort_unstable();
        superseded.sort_unstable();
        let mut superseded = superseded.into_iter().peekable();
        locations.retain(|location| superseded.next_if_eq(location).is_none() && !location.is_tombstone());
        locations.retain(|location| state.lowest.admits(*location));
        Ok(Self::new(state, locations, Offset(0)))
    }

    /// The entries of all layers from an offset on.
    pub(super) fn changes(state: &Arc<State>, from: Offset) -> Result<Self, Error> {
        Ok(Self::new(state, state.locations_from(from)?, from))
    }

    /// The entries of all layers that are tombstones.
    pub(super) fn tombstones(state: &Arc<State>) -> Result<Self, Error> {
        let mut locations = Vec::new();
        for layer in state.scanned.layers.iter().filter(|layer| layer.tombstones > 0) {
            layer.push_locations(&mut locations)?;
        }
        locations.retain(|location| location.is_tombstone() && state.lowest.admits(*location));
        locations.sort_unstable();
        Ok(Self::new(state, locations, Offset(0)))
    }

    /// The locations must be sorted.
    fn new(state: &Arc<State>, mut locations: Vec<Location>, from: Offset) -> Self {
        let mut packed: Vec<Location> = locations.extract_if(.., |location| location.is_packed()).collect();
        packed.shrink_to_fit();
        locations.shrink_to_fit();
        Self { state: Arc::clone(state), from, plain: Run::new(locations), packed: Run::new(packed) }
    }
}

impl Iterator for TableRecords {
    type Item = Result<TableRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Err(error) =
            self.plain.fill(&self.state, self.from).and_then(|()| self.packed.fill(&self.state, self.from))
        {
            self.plain = Run::default();
            self.packed = Run::default();
            return Some(Err(error));
        }
        let run = match (&self.plain.next, &self.packed.next) {
            (Some(plain), Some(packed)) if packed.offset() < plain.offset() => &mut self.packed,
            (Some(_), _) => &mut self.plain,
            (None, _) => &mut self.packed,
        };
        run.next.take().map(Ok)
    }
}
