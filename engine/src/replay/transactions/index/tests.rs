//! Every form of the index against a reference model, on one thread and on several.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

use super::entry::ADDRESS_BITS;
use super::*;
use crate::format::transaction_log::TransactionState::{self, CompleteCommit, Ongoing};
use crate::replay::key_index::{Arena, ArenaExtent, GrowError, ProbeResult, ProbedSlot, SlotTable};
use crate::runtime::pieces::Threads;
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::{CpuKind, CpuPath};
use crate::sys::machine::lines::Lines;

/// A log of ids, in which an address is a record number.
struct IdLog {
    ids: Vec<Vec<u8>>,
}

impl LogKeys for &IdLog {
    fn from(&self, _: u64) -> &[u8] {
        &[]
    }

    fn is(&self, address: u64, id: &[u8]) -> bool {
        self.ids[address as usize] == id
    }
}

fn lines(count: usize) -> io::Result<Lines> {
    Lines::zeroed(count)
}

/// A seeded random number generator.
struct Numbers(u64);

impl Numbers {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) as usize) % end
    }
}

fn log(records: usize, ids: usize, seed: u64) -> IdLog {
    let mut numbers = Numbers(seed);
    let id = |number: usize| match number % 7 {
        0 => format!("{number}").into_bytes(),
        1 => format!("payments-{number:060}").into_bytes(),
        2 => vec![0; number % 90],
        _ => format!("id-{number}").into_bytes(),
    };
    IdLog { ids: (0..records).map(|_| id(numbers.below(ids))).collect() }
}

/// Every record as a candidate, and the long ids.
fn candidates(log: &IdLog, hasher: &IdHasher) -> (Vec<IdCandidate>, Vec<u8>) {
    let mut list = CandidateList::default();
    for (address, id) in log.ids.iter().enumerate() {
        let state = if address % 3 == 0 { Ongoing } else { CompleteCommit };
        list.push(id, id.len(), hasher.hash(id), NewestRecord::new(address as u64, RecordKind::State(state)))
            .expect("space");
    }
    (list.candidates().to_vec(), list.long_ids)
}

fn start_notes(index: &mut IdIndex, form: Form) {
    if form == Form::Listed {
        index.start_list(Arena::default());
    } else if form != Form::InLog {
        index.start_notes(form, lines(index.lines()).expect("memory"), Arena::default);
    }
}

fn index(form: Form, capacity: usize) -> IdIndex {
    let mut index = IdIndex::new(capacity, lines).expect("memory");
    start_notes(&mut index, form);
    index
}

fn newest(log: &IdLog) -> HashMap<&[u8], u64> {
    log.ids.iter().enumerate().map(|(address, id)| (&id[..], address as u64)).collect()
}

const FORMS: [Form; 4] = [Form::InLog, Form::Listed, Form::Arena, Form::ByHash];

fn get(index: &IdIndex, hasher: &IdHasher, id: &[u8], keys: &impl LogKeys) -> Option<NewestRecord> {
    index.find(hasher.cpu(), hasher.hash(id), &mut |entry| keys.is(entry.address(), id))
}

/// Finishes an index, and checks that it has exactly the newest record of each id in the log.
#[track_caller]
fn assert_is(mut index: IdIndex, log: &IdLog, hasher: &IdHasher) {
    let expected = newest(log);
    let index = &mut index;
    index.end_notes();
    index.shrink(Threads::One, lines);
    assert_eq!(index.len(), expected.len());

    // With digests, the hash is linear. About one seed in a thousand then crowds numbered ids, so that the table cannot shrink.
    if !hasher.has_digests() {
        assert!(index.bytes() <= (22 * expected.len()).max(2048), "{} bytes", index.bytes());
    }

    for (id, address) in &expected {
        let found = get(index, hasher, id, &log).expect("every id is there");
        assert_eq!(found.address(), *address);
        let state = if address % 3 == 0 { Ongoing } else { CompleteCommit };
        assert_eq!(found.kind(), RecordKind::State(state));
    }

    let mut all = Vec::new();
    index.for_each(|newest| all.push(newest.address()));
    all.sort_unstable();
    let mut addresses: Vec<u64> = expected.into_values().collect();
    addresses.sort_unstable();
    assert_eq!(all, addresses);

    let mut ongoing = index.with_kinds([RecordKind::State(Ongoing)]);
    sort_by_address(&mut ongoing);
    assert!(
        ongoing.iter().map(|entry| entry.address()).eq(all.into_iter().filter(|address| address % 3 == 0))
    );
    assert_eq!(index.counts()[RecordKind::State(Ongoing).code()], ongoing.len());
    assert_eq!(index.counts()[RecordKind::State(CompleteCommit).code()], index.len() - ongoing.len());

    for absent in [&b"absent"[..], b"id-", &[0; 91]] {
        assert!(get(index, hasher, absent, &log).is_none());
    }
}

/// Applies candidates on one thread, and grows the index as needed. A large table grows on two threads.
fn apply_all(
    index: &mut IdIndex,
    candidates: &[IdCandidate],
    long_ids: &[u8],
    log: &IdLog,
    hasher: &IdHasher,
    expected: usize,
) {
    let side = Side::default();
    let mut extent = ArenaExtent::default();
    let mut left = candidates;
    while !left.is_empty() {
        let with = ApplyContext { hasher, long_ids, keys: &log, side: &side, extent: &mut extent };
        left = &left[index.apply_exclusive(left, with)..];
        if index.is_arena_full() {
            index.grow_arena().expect("memory");
        } else if !left.is_empty() {
            if cfg!(miri) {
                index.grow(expected, Threads::One, lines).expect("capacity");
            } else {
                let grow = || _ = index.grow(expected, Threads::Pool, lines).expect("capacity");
                crate::runtime::pool::run_on_pool(2, Box::new(grow), &mut || {}).expect("threads");
            }
        }
    }
}

#[test]
fn notes_that_begin_during_a_load_find_the_earlier_ids() {
    let (records, ids) = if cfg!(miri) { (40, 9) } else { (20_000, 3_000) };
    for (form, cpu) in FORMS[2..].iter().flat_map(|form| CpuKind::all().into_iter().map(|cpu| (*form, cpu))) {
        let hasher = IdHasher::new(form == Form::ByHash, cpu);
        let log = log(records, ids, 3);
        let (candidates, long_ids) = candidates(&log, &hasher);
        let (early, late) = candidates.split_at(ids / 2);
        let mut index = index(Form::InLog, 0);
        apply_all(&mut index, early, &long_ids, &log, &hasher, 0);
        start_notes(&mut index, form);
        apply_all(&mut index, late, &long_ids, &log, &hasher, 0);
        // Every id has a note after one more round, so the log is no longer needed.
        apply_all(&mut index, &candidates, &long_ids, &log, &hasher, 0);
        apply_all(&mut index, &candidates, &long_ids, &IdLog { ids: Vec::new() }, &hasher, 0);
        assert_is(index, &log, &hasher);
    }
}

#[test]
fn every_form_keeps_the_newest_record_of_each_id_in_any_order() {
    let (records, ids) = if cfg!(miri) { (24, 9) } else { (20_000, 6_000) };
    for (seed, form) in FORMS.into_iter().enumerate() {
        let hasher = IdHasher::new(form == Form::ByHash, CpuKind::detect());
        let log = log(records, ids, seed as u64);
        let (mut candidates, extra) = candidates(&log, &hasher);
        let mut numbers = Numbers(seed as u64 + 100);
        for is_shuffled in [false, true] {
            if is_shuffled && form == Form::Listed {
                // A list needs each part in log order. Another test applies whole parts in any order.
                continue;
            } else if is_shuffled {
                for at in (1..candidates.len()).rev() {
                    candidates.swap(at, numbers.below(at + 1));
                }
            }
            // From the smallest table, by doublings; and with a guess that is right at once.
            for expected in [0, ids] {
                let mut index = index(form, 0);
                apply_all(&mut index, &candidates, &extra, &log, &hasher, expected);
                assert_is(index, &log, &hasher);
            }
        }
    }
}

#[test]
fn a_list_that_gets_notes_at_any_point_needs_no_log() {
    let (records, ids) = if cfg!(miri) { (40, 19) } else { (4_000, 2_000) };
    let no_log = IdLog { ids: Vec::new() };
    for (cpu, listed_parts) in
        CpuKind::all().into_iter().flat_map(|cpu| [0, 1, 3, 4].map(|parts| (cpu, parts)))
    {
        let hasher = IdHasher::new(false, cpu);
        let log = log(records, ids, 5);
        let (candidates, long_ids) = candidates(&log, &hasher);
        let parts = Vec::from_iter(candidates.chunks(records / 4));
        let mut index = index(Form::Listed, 0);
        for (step, part) in [2, 0, 3, 1].into_iter().enumerate() {
            if step == listed_parts {
                index.end_list(cpu, lines(index.lines()).expect("memory"), Threads::One);
            }
            apply_all(&mut index, parts[part], &long_ids, &no_log, &hasher, 0);
        }
        assert_is(index, &log, &hasher);
    }
}

#[test]
fn a_list_asks_for_notes_after_updates_but_not_after_distinct_ids() {
    let hasher = IdHasher::new(false, CpuKind::detect());
    let log = IdLog { ids: (0..220).map(|number| format!("id-{}", number % 200).into_bytes()).collect() };
    let (candidates, long_ids) = candidates(&log, &hasher);
    let mut index = index(Form::Listed, 1000);
    apply_all(&mut index, &candidates[..200], &long_ids, &log, &hasher, 0);
    assert!(!index.needs_notes());
    apply_all(&mut index, &candidates[200..], &long_ids, &log, &hasher, 0);
    assert!(index.needs_notes());
}

#[test]
fn threads_that_insert_the_same_ids_leave_one_entry_each() {
    let (records, ids) = if cfg!(miri) { (30, 10) } else { (6_000, 1_500) };
    for form in FORMS {
        let rounds = if cfg!(miri) { 1 } else { 8 };
        for round in 0..rounds {
            let hasher = IdHasher::new(form == Form::ByHash, CpuKind::detect());
            let log = log(records, ids, round);
            let (candidates, extra) = candidates(&log, &hasher);

            // Enough capacity that the table never grows.
            let mut index = index(form, 2 * ids);
            (0..7).for_each(|_| index.grow_arena().expect("memory"));
            let side = Side::default();
            let next = AtomicUsize::new(0);
            let chunks: Vec<&[IdCandidate]> = candidates.chunks(10).collect();

            thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        let mut extent = ArenaExtent::default();
                        while let Some(chunk) = chunks.get(next.fetch_add(1, Ordering::Relaxed)) {
                            let hasher = &hasher;
                            let long_ids = &extra[..];
                            let keys = &&log;
                            let with =
                                ApplyContext { hasher, long_ids, keys, side: &side, extent: &mut extent };
                            assert_eq!(index.apply_shared(chunk, with), chunk.len());
                        }
                    });
                }
            });

            assert_is(index, &log, &hasher);
        }
    }
}

/// The side entries of a compressed or multi-record batch are freed when its last record is superseded.
#[test]
fn side_entries_are_distinguished_and_freed() {
    let side = Side::default();
    let record = |ordinal| SideRecord { ordinal, kind: RecordKind::Tombstone };
    side.add(100, vec![record(0), record(4)], vec![Box::new(*b"a"), Box::new(*b"b")]);
    side.add(200, vec![record(9)], vec![Box::new(*b"a")]);
    assert!(side.is(100, b"a") && side.is(101, b"b") && side.is(200, b"a"));
    assert!(!side.is(100, b"b") && !side.is(102, b"a") && !side.is(99, b"a") && !side.is(201, b"a"));
    assert_eq!(side.get(101), Some((100, record(4))));
    let bytes = side.bytes();
    let holds = |side: &Side, batch| side.get(batch).is_some();
    side.supersede(NewestRecord::new(100, RecordKind::Side), NewestRecord::new(200, RecordKind::Side));
    side.supersede(NewestRecord::new(200, RecordKind::Side), NewestRecord::new(100, RecordKind::Side));
    assert!(side.is(101, b"b"), "one of two is left");
    side.supersede(NewestRecord::new(300, RecordKind::Tombstone), NewestRecord::new(101, RecordKind::Side));
    assert!(!holds(&side, 100) && holds(&side, 200) && side.bytes() < bytes);
    // A record does not supersede itself.
    side.supersede(NewestRecord::new(200, RecordKind::Side), NewestRecord::new(200, RecordKind::Side));
    assert!(holds(&side, 200));
}

#[test]
fn newest_keeps_address_and_kind_and_sorts_by_address() {
    let kinds = TransactionState::ALL.map(RecordKind::State).into_iter().chain([
        RecordKind::Tombstone,
        RecordKind::BatchedTombstone,
        RecordKind::Side,
    ]);
    let largest = (1 << ADDRESS_BITS) - 1;
    for kind in kinds {
        for address in [0, 1, largest] {
            let newest = NewestRecord::new(address, kind);
            assert_eq!((newest.address(), newest.kind()), (address, kind));
            assert!(newest.0 > 0 && newest.0 < 1 << crate::replay::key_index::CONTENT_BITS);
            assert_eq!(newest.is_side(), kind == RecordKind::Side);
        }
        assert!(
            NewestRecord::new(1, RecordKind::State(TransactionState::Empty)) > NewestRecord::new(0, kind)
        );
    }
}

/// With chosen hashes: entries survive each doubling, and growth fails when the stored bits run out.
#[test]
fn a_table_grows_until_its_bits_run_out() {
    fn grow(doublings: u32) -> Result<(), GrowError> {
        let mut table = SlotTable::with_capacity(1, lines).expect("memory");
        let mut numbers = Numbers(7);
        let mut number = || (numbers.below(1 << 30) as u64) << 34 | (numbers.below(1 << 30) as u64) << 4;
        let hashes: Vec<u64> = (0..40).map(|_| number()).collect();
        for (content, hash) in hashes.iter().enumerate() {
            let shape = table.shape();
            let is_key = |found: ProbedSlot| found.content() == content as u64 + 1;
            let Ok(CpuKind::Portable(cpu)) = CpuKind::select(CpuPath::Portable) else {
                panic!("no portable path")
            };
            let ProbeResult::Vacant(slot) = shape.probe(cpu, &mut table.exclusive().0, *hash, is_key) else {
                panic!("no slot")
            };
            assert!(shape.insert(&mut table.exclusive().0, slot, content as u64 + 1));
        }

        for _ in 0..doublings {
            let bytes_before = table.bytes();
            table.grow(0, Threads::One, lines)?;
            assert_eq!(table.bytes(), 2 * bytes_before);
            for (content, hash) in hashes.iter().enumerate() {
                let found =
                    table.find(CpuKind::detect(), *hash, |found| found.content() == content as u64 + 1);
                assert_eq!(found.expect("still there").content(), content as u64 + 1);
            }
        }
        Ok(())
    }

    let doublings = if cfg!(miri) { 2 } else { 12 };
    grow(doublings).expect("bits are left");
    if !cfg!(miri) {
        assert!(matches!(grow(16), Err(GrowError::Exhausted(15))));
    }

    let mut table = SlotTable::with_capacity(1, lines).expect("memory");
    let refuses = |_| Err(io::ErrorKind::OutOfMemory.into());
    assert!(matches!(table.grow(0, Threads::One, refuses), Err(GrowError::Memory { .. })));
    assert_eq!(table.len(), 0, "as it was");
}

#[test]
fn different_ids_with_equal_hashes_stay_distinct_in_every_form() {
    let ids = [0, 1, 8, 63, 64, 65, 128, 129]
        .into_iter()
        .flat_map(|len| [vec![0; len], [vec![0; len], vec![1]].concat()]);
    let mut ids: Vec<_> = ids.collect();
    ids.extend_from_within(..);
    let log = IdLog { ids };
    for (form, cpu) in
        FORMS.into_iter().flat_map(|form| CpuKind::all().into_iter().map(move |cpu| (form, cpu)))
    {
        let hasher = IdHasher::new(form == Form::ByHash, cpu);
        let mut index = index(form, 0);
        let (mut candidates, long_ids) = candidates(&log, &hasher);
        candidates.iter_mut().for_each(|candidate| candidate.hash = 7);
        apply_all(&mut index, &candidates, &long_ids, &log, &hasher, 0);
        let mut addresses = Vec::new();
        index.for_each(|newest| addresses.push(newest.address()));
        addresses.sort_unstable();
        assert!(addresses.into_iter().eq(16..32), "{form:?}");
    }
}
