//! Finds the old entries of the ids that have changed since a checkpoint or an earlier load. The caller subtracts those
//! entries from the old counts by state.
//!
//! A checkpoint stores only a part of each id's hash, so only a record's key in the log can confirm a match. One lookup
//! after another would wait for memory or the disk twice per id. So the checkpoint is first searched for all ids, and
//! then all matching records are read in log order. Both steps then know what to fetch ahead.

use std::collections::HashSet;
use std::ops::ControlFlow;

use crate::format::error::Error;
use crate::replay::transactions::checkpoint::{IdLocation, Image};
use crate::replay::transactions::query::{EntryRef, IdLayer, LogAccess, REPLACED, ReadCursor, canonical};
use crate::runtime::checkpoint::Mismatch;

/// A list of canonical ids, which may repeat.
#[derive(Debug, Default)]
pub(super) struct ChangedIds {
    bytes: Vec<u8>,
    /// Where each id ends in `bytes`.
    ends: Vec<usize>,
}

impl ChangedIds {
    pub(super) fn push(&mut self, id: &[u8]) {
        self.bytes.extend_from_slice(id);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn append(&mut self, other: Self) {
        if self.ends.is_empty() {
            *self = other;
        } else {
            other.iter().for_each(|id| self.push(id));
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.ends.len()).map(|number| self.get(number))
    }

    fn get(&self, number: usize) -> &[u8] {
        let start = number.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[number]]
    }

    /// Visits each entry of a layer that has one of the ids, once.
    pub(super) fn find_in_layer(
        &self,
        layer: &IdLayer,
        visit: &mut dyn FnMut(EntryRef<'_>),
    ) -> Result<(), Error> {
        let cursor = &mut ReadCursor::default();
        for id in self.iter().collect::<HashSet<_>>() {
            if let Some(entry) = layer.get(id, cursor)? {
                visit(entry.as_ref());
            }
        }
        Ok(())
    }

    /// Visits each entry of a checkpoint that has one of the ids, once. `top`, the index that this load has scanned,
    /// supplies the reader of the log.
    pub(super) fn find_in_checkpoint(
        &self,
        image: &Image,
        top: &IdLayer,
        access: LogAccess,
        visit: &mut dyn FnMut(EntryRef<'_>),
    ) -> Result<(), Mismatch> {
        let ids: Vec<_> = self.iter().collect();
        let mut matches = image.candidates_of_all(top.cpu(), &ids)?;
        sort_by_location(&mut matches);
        // Each match is a location, and the index in `ids` of the id that led to it. A record is a match more
        // than once if an id repeats, or if tags collide. So group the matches by record, and read each record once.
        let by_record = || matches.chunk_by(|(one, _), (other, _)| one == other);
        let location_of = |group: &[(IdLocation, usize)]| {
            let (location, _) = group[0];
            location
        };
        let wanted: Vec<_> = by_record().map(location_of).collect();

        let mut unread = by_record();
        let mut checked = Ok(());
        top.records.read(top.cpu(), &mut ReadCursor::scattered(access), &wanted, &mut |entry| {
            let Some(group) = unread.next() else { return ControlFlow::Break(()) };
            let found = canonical(entry.stored_id());
            if group.iter().any(|(_, number)| *ids[*number] == *found) {
                visit(entry);
            } else {
                checked = check_collision(image, top, &found, location_of(group));
            }
            if checked.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        checked
    }
}

/// Sorts matches into log order.
fn sort_by_location(matches: &mut Vec<(IdLocation, usize)>) {
    const DIGIT_BITS: u32 = 10;
    /// A batch with a record has at least 64 bytes, so the sort can ignore this many low bits of its position.
    const LOW_BITS: u32 = 6;
    // A radix sort orders the batches three times as fast as comparisons do.
    if matches.len() >= 1 << DIGIT_BITS {
        // Sort only by the digits up to the highest bit in which any two positions differ.
        let (first, _) = matches[0];
        let different = matches.iter().fold(0, |bits, (location, _)| bits | (location.batch ^ first.batch));
        let significant_bits = u64::BITS - different.leading_zeros();
        let mut sorted = matches.clone();
        for shift in (LOW_BITS..significant_bits).step_by(DIGIT_BITS as usize) {
            let digit = |location: &IdLocation| (location.batch >> shift) as usize % (1 << DIGIT_BITS);
            let mut next = [0_usize; 1 << DIGIT_BITS];
            let mut total = 0;
            matches.iter().for_each(|(location, _)| next[digit(location)] += 1);
            // Turn the count of each digit into the index at which that digit starts.
            for place in &mut next {
                let count = *place;
                *place = total;
                total += count;
            }
            for &(location, number) in matches.iter() {
                let place = &mut next[digit(&location)];
                sorted[*place] = (location, number);
                *place += 1;
            }
            std::mem::swap(matches, &mut sorted);
        }
    }
    // Finish by comparison, which also orders the records of one batch. This takes one pass if they are in order
    // already.
    matches.sort_unstable_by_key(|(location, _)| (location.batch, location.ordinal));
}

/// Checks a record whose id, `found`, is not the one that was looked up. That is a harmless tag collision if `found`
/// hashes to the same slot. Otherwise the log has changed.
pub(super) fn check_collision(
    image: &Image,
    top: &IdLayer,
    found: &[u8],
    location: IdLocation,
) -> Result<(), Mismatch> {
    if image.candidates(top.cpu(), found)?.contains(&location) {
        Ok(())
    } else {
        Err(top.records.changed(location.batch, REPLACED).into())
    }
}
