//! Fills the index of transactional ids, and decides its size and its [`Form`].
//!
//! The index's slots hold no ids. So when two hashes match, it needs something to compare the new id with. The form
//! says what that is:
//!
//! - `InLog`: the key of the older record, in the mapped log.
//! - `Listed`: a copy of the id, which is found by searching a list by the record's address.
//! - `Arena`: a copy of the id in the arena. The slot's note points to it, which saves the search.
//! - `ByHash`: a digest of the id, which is the slot's note. It replaces `Arena` if the load's hasher makes digests.
//!
//! The two forms with notes are faster, but need memory for a note beside each slot.
//!
//! - If the log stays mapped, the index starts as `InLog`. Notes are then *optional*: it adds them if most records are
//!   updates, and gives them up if they take too much memory.
//! - If the log does not stay mapped, the index starts as `Listed`. It adds notes once the searches of the list have
//!   cost more than writing the notes would. With little memory, or with digests, it has notes from the start.
//!
//! Candidates arrive in a `CandidateList`, whatever the form. The *free budget* is the memory that the load may still
//! use.
//!
//! A log stays mapped for this purpose only if its partition has at most 256 segments. An unmapped load could read the
//! older keys from the files instead, but that would take a random read for every updated id.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::memory;
use crate::format::error::Error;
use crate::log::LogListing;
use crate::replay::key_index::{Growing, InsertAccess};
use crate::replay::scan::{LoadContext, MapBuilder, PartitionContext, ScanStart, ScannedChunk};
use crate::replay::transactions::batches::candidates::IdCandidates;
use crate::replay::transactions::batches::sizes::BatchSizes;
use crate::replay::transactions::index::{ApplyContext, CandidateList, Form, IdIndex, Side};
use crate::sys::cold::ColdSort;
use crate::sys::machine::sync::Mutex;

/// The initial table has capacity for one id per this many bytes of log.
const BYTES_PER_INITIAL_ID: u64 = 8 << 10;
/// The limit of that capacity. A huge log often has few ids.
const INITIAL_IDS_MAX: u64 = 1 << 19;
/// A load that resumes from a checkpoint scans only the log's tail. For the first `SHORT_TAIL_BYTES` of the tail, the
/// table gets capacity for one id per `BYTES_PER_TAIL_ID`, which is about one batch.
const SHORT_TAIL_BYTES: u64 = 4 << 20;
const BYTES_PER_TAIL_ID: u64 = 192;
/// An index gets optional notes only after this many candidates. Fewer do not pay for changing the form.
const NOTES_FROM: usize = 1 << 10;
/// The limits of an index with optional copies of ids. Beyond them, reading a copy would miss the CPU cache and the TLB
/// as reading the log does.
const COPIED_IDS_MAX: usize = 1 << 20;
const COPIED_BYTES_MAX: usize = 128 << 20;
/// Optional notes are kept only while each thread's share of the free budget is this many times the size of the index.
const FREE_PER_INDEX_BYTE: u64 = 8;
/// An index that starts as a list ends up larger than one that starts with notes. So it starts as a list only if each
/// thread's share of the free budget is this many times the size of the log.
const FREE_PER_LISTED_BYTE: u64 = 2;
/// Sorting a candidate takes about as long as writing this many notes.
const NOTES_PER_SORTED: usize = 4;

/// The index of a partition of `__transaction_state` while it loads.
#[derive(Debug)]
pub(crate) struct IndexBuilder {
    index: Growing<IdIndex>,
    /// The entries of compressed and multi-record batches, which an address alone cannot locate.
    side: Side,
    /// The sizes of the scanned batches, from which the live bytes are counted after the load.
    sizes: Mutex<BatchSizes>,
    /// The number of candidates that were applied so far.
    applied: AtomicUsize,
    /// Whether optional notes were too large, or could not be allocated.
    has_given_up: AtomicBool,
}

/// The index of a partition whose whole log was applied.
pub(crate) struct BuiltIndex {
    pub(crate) index: IdIndex,
    pub(crate) side: Side,
    pub(crate) sizes: BatchSizes,
}

impl MapBuilder for IndexBuilder {
    type Candidates = IdCandidates;
    type Built = BuiltIndex;
    type Input = ();

    fn keeps_mappings(log: &LogListing, context: &LoadContext<'_>) -> bool {
        context.can_keep_mappings(log)
    }

    fn new(partition: &PartitionContext<'_>, (): &()) -> Result<Self, Error> {
        let PartitionContext { listing, context, start, .. } = *partition;
        let capacity =
            initial_capacity(listing, start).max(context.budget.likely_keys(start.remaining(listing)));

        let form = initial_form(listing, start, context);

        let index = memory::new_index(&partition.charge, form, capacity)?;
        Ok(Self {
            index: Growing::new(index, context.pool()),
            side: Side::default(),
            sizes: Mutex::default(),
            applied: AtomicUsize::new(0),
            has_given_up: AtomicBool::new(false),
        })
    }

    /// Applies one thread's candidates. Grows the table and changes its form as needed.
    fn apply(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut IdCandidates,
        scanned: ScannedChunk<'_>,
    ) -> Result<(), Error> {
        let has_side_entries = found.flush_side_entries(&self.side);
        self.prepare_for_list(partition, &mut found.list, has_side_entries)?;

        let PartitionContext { context, charge, mappings, .. } = partition;
        let list = found.list.candidates();
        let long_ids = &found.list.long_ids[..];
        let applied_before = self.applied.fetch_add(list.len(), Ordering::Relaxed);
        let apply = |access: InsertAccess<'_, IdIndex>, left: &[_]| {
            let with = ApplyContext {
                hasher: context.hasher,
                long_ids,
                keys: mappings,
                side: &self.side,
                extent: &mut found.extent,
            };
            Ok(match access {
                InsertAccess::Exclusive(index) => index.apply_exclusive(left, with),
                InsertAccess::Shared(index) => index.apply_shared(left, with),
            })
        };
        // This is called when the table or the arena is too full for the remaining candidates.
        let grow = |index: &mut IdIndex| {
            let grown = if index.is_arena_full() {
                memory::grow_arena(charge, index)
            } else {
                memory::grow(charge, index, partition.expected_keys(index.len()))
            };
            grown.or_else(|error| self.do_without_notes(index, partition, error))
        };
        self.index.apply_all(list, scanned.is_alone, apply, grow)?;

        let index = self.index.read();
        partition.keys.store(index.len(), Ordering::Relaxed);
        if context.config.keeps_sizes {
            self.sizes.lock().take_from(&mut found.sizes, index.len());
        }
        memory::charge_for(charge, &index, &self.side)?;

        // Notes are optional only while the log stays mapped. Changing them takes the write lock, so first check under
        // the read lock whether there is anything to change.
        let wants_notes = self.wants_notes(&index, applied_before, context);
        if !mappings.are_kept() {
            return Ok(());
        }
        let has_wanted_form = wants_notes == has_notes(&index);
        if has_wanted_form && !index.is_arena_full() {
            return Ok(());
        }
        drop(index);
        self.index.change(|index| self.adjust_optional_notes(index, partition, applied_before))
    }

    fn finish(mut self, partition: &PartitionContext<'_>) -> Result<BuiltIndex, Error> {
        let index = memory::trim(&partition.charge, self.index.into_inner(), &mut self.side)?;
        // Tell the budget how many ids this much log had, to help it size the tables of later partitions.
        partition.context.budget.loaded(index.len(), partition.start.remaining(partition.listing));
        // A resumed load takes the live bytes from its checkpoint.
        let sizes =
            if partition.start.is_resumed() { BatchSizes::default() } else { self.sizes.into_inner() };
        Ok(BuiltIndex { index, side: self.side, sizes })
    }
}

impl IndexBuilder {
    /// Does nothing unless the index is in [`Form::Listed`]. Ends that form if it no longer pays. Otherwise sorts the
    /// candidates into log order, which the list requires.
    fn prepare_for_list(
        &self,
        partition: &PartitionContext<'_>,
        list: &mut CandidateList,
        has_side_entries: bool,
    ) -> Result<(), Error> {
        let is_listed = || self.index.read().form() == Form::Listed;
        if !is_listed() {
            return Ok(());
        }

        let candidates = &mut list.slots[..list.len];
        // Candidates are in log order, unless the scan has merged a record into an earlier candidate of its id.
        let is_sorted = !list.may_have_merged || candidates.is_sorted_by_key(|candidate| candidate.newest);
        // The index stays `Listed` until the work that notes would have avoided exceeds the cost of writing them.
        // Sorting is such work, so it is added to that total.
        //
        // Candidates with side entries never search the list, and may need no sorting. A log of such batches would add
        // nothing to the total, so the list would stay, and grow with the number of records instead of ids. To prevent
        // that, they are charged as if they had to be sorted.
        let cost = if is_sorted && !has_side_entries { 0 } else { NOTES_PER_SORTED * candidates.len() };
        let needs_notes = {
            let index = self.index.read();
            index.add_list_cost(cost);
            index.needs_notes()
        };
        if needs_notes {
            self.index.change(|index| {
                if index.form() == Form::Listed {
                    let notes = memory::new_notes(&partition.charge, index)?;
                    index.end_list(partition.context.hasher.cpu(), notes, partition.charge.threads());
                }
                Ok(())
            })?;
        }

        // The index may still be a list, because `change` does nothing while another thread grows it.
        if !is_sorted && is_listed() {
            candidates.cold_sort_by_key(|candidate| candidate.newest);
        }
        Ok(())
    }

    /// Starts or gives up the optional notes, or grows their full arena. It decides again under the write lock, because
    /// another thread may have made the change already. `applied` is the number of candidates so far.
    fn adjust_optional_notes(
        &self,
        index: &mut IdIndex,
        partition: &PartitionContext<'_>,
        applied: usize,
    ) -> Result<(), Error> {
        let PartitionContext { context, charge, .. } = partition;
        if !self.wants_notes(index, applied, context) {
            return if has_notes(index) { self.give_up_notes(index, partition) } else { Ok(()) };
        }

        let changed = if !has_notes(index) {
            memory::start_notes(charge, index, form_with_notes(context))
        } else if index.is_arena_full() {
            memory::grow_arena(charge, index)
        } else {
            Ok(())
        };
        changed.or_else(|error| self.do_without_notes(index, partition, error))
    }

    /// Whether an index whose log is mapped should have notes, after `applied` candidates. Notes are faster than
    /// comparing with keys in the log if most candidates are updates. But they are optional, so they may take only a
    /// small part of the free budget.
    fn wants_notes(&self, index: &IdIndex, applied: usize, context: &LoadContext<'_>) -> bool {
        // Once the index has notes, they stay useful. Before that, there must be over two candidates for each id.
        let is_useful = has_notes(index) || applied > NOTES_FROM.max(2 * index.len());
        let is_small = index.len() <= COPIED_IDS_MAX && index.bytes() <= COPIED_BYTES_MAX;
        // The next chunk can add its own size in copies.
        let next_bytes = (index.bytes() as u64).saturating_add(context.chunk_bytes as u64);
        let fits = next_bytes <= context.budget.free() / FREE_PER_INDEX_BYTE / context.threads as u64;
        is_useful
            && (is_small || context.hasher.has_digests())
            && fits
            && !self.has_given_up.load(Ordering::Relaxed)
    }

    fn give_up_notes(&self, index: &mut IdIndex, partition: &PartitionContext<'_>) -> Result<(), Error> {
        self.has_given_up.store(true, Ordering::Relaxed);
        index.end_notes();
        memory::charge_for(&partition.charge, index, &self.side)
    }

    /// Recovers from a failed allocation by giving up the optional notes. Returns `error` if the notes are required, or
    /// were already given up.
    fn do_without_notes(
        &self,
        index: &mut IdIndex,
        partition: &PartitionContext<'_>,
        error: Error,
    ) -> Result<(), Error> {
        let may_give_up = partition.mappings.are_kept() && !self.has_given_up.load(Ordering::Relaxed);
        if may_give_up { self.give_up_notes(index, partition) } else { Err(error) }
    }
}

/// The form in which an index starts, by the rules at the top of this file.
fn initial_form(listing: &LogListing, start: &ScanStart, context: &LoadContext<'_>) -> Form {
    let log_bytes = start.remaining(listing);
    if log_bytes == 0 || context.can_keep_mappings(listing) {
        return Form::InLog;
    }
    if context.hasher.has_digests() {
        return Form::ByHash;
    }
    let listed_bytes_max = context.budget.free() / FREE_PER_LISTED_BYTE / context.threads as u64;
    if log_bytes <= listed_bytes_max { Form::Listed } else { Form::Arena }
}

/// Whether an index whose log is mapped has notes. Such an index is never a list.
fn has_notes(index: &IdIndex) -> bool {
    index.form() != Form::InLog
}

fn form_with_notes(context: &LoadContext<'_>) -> Form {
    if context.hasher.has_digests() { Form::ByHash } else { Form::Arena }
}

/// The minimum initial capacity in ids. It is low: a fully compacted log grows the table several times.
fn initial_capacity(listing: &LogListing, start: &ScanStart) -> usize {
    let bytes = start.remaining(listing);
    // Give a short tail enough capacity at once, because the system calls of growing would cost more than its scan.
    let short = if start.is_resumed() { bytes.min(SHORT_TAIL_BYTES) / BYTES_PER_TAIL_ID } else { 0 };
    short.max(bytes / BYTES_PER_INITIAL_ID).min(INITIAL_IDS_MAX) as usize
}
