//! Allocates, grows and trims an index within its partition's share of the memory budget.
//!
//! That share is the partition's [`Charge`]. An index consists of its table, and its `Form` says whether it also has
//! notes and an arena. The `Side` entries count towards the same share.
//!
//! Memory is allocated in whole [lines](crate::replay::key_index). Every function here fails only with [`Error::Memory`].

use std::io;

use crate::format::error::Error;
use crate::replay::key_index::Arena;
use crate::replay::scan::Charge;
use crate::replay::transactions::index::{Form, IdIndex, Side};
use crate::sys::machine::lines::{Line, Lines};

fn bytes_of(lines: usize) -> u64 {
    (lines * size_of::<Line>()) as u64
}

/// Releases the current share and allocates an empty index.
pub(super) fn new_index(charge: &Charge<'_>, form: Form, capacity: usize) -> Result<IdIndex, Error> {
    charge.release();
    // `budget.lines` faults its pages in at once. For a table above the budget, that could get the process killed
    // before `charge_for` refuses it. `Lines::zeroed` leaves the pages untouched.
    let allocate = |count: usize| {
        if bytes_of(count) > charge.budget.free() || capacity == 0 {
            Lines::zeroed(count)
        } else {
            charge.budget.lines(count, charge.threads())
        }
    };

    let no_ids = 0;
    let mut index = IdIndex::new(capacity, allocate).map_err(|fault| charge.cannot_grow(no_ids, &fault))?;
    charge_for(charge, &index, &Side::default())?;
    match form {
        Form::InLog => {}
        Form::Listed => index.start_list(Arena::new(charge.budget.key_buffer())),
        Form::Arena | Form::ByHash => start_notes(charge, &mut index, form)?,
    }
    Ok(index)
}

/// Sets the share to the map's current size.
pub(super) fn charge_for(charge: &Charge<'_>, index: &IdIndex, side: &Side) -> Result<(), Error> {
    charge.set_bytes((index.bytes() + side.bytes()) as u64, index.len())
}

/// Gives an index a form with notes. After an error it is unchanged.
pub(super) fn start_notes(charge: &Charge<'_>, index: &mut IdIndex, form: Form) -> Result<(), Error> {
    let notes = new_notes(charge, index)?;
    index.start_notes(form, notes, || Arena::new(charge.budget.key_buffer()));
    Ok(())
}

/// Allocates a zeroed note for each slot.
pub(super) fn new_notes(charge: &Charge<'_>, index: &IdIndex) -> Result<Lines, Error> {
    charge.add(bytes_of(index.lines()), index.len())?;
    let notes = charge.budget.lines(index.lines(), charge.threads());
    notes.map_err(|source| charge.allocation_failed(index.len(), &source))
}

/// Grows an index to hold `ids`, and at least doubles it. After an error it is unchanged.
pub(super) fn grow(charge: &Charge<'_>, index: &mut IdIndex, ids: usize) -> Result<(), Error> {
    // If the estimate exceeds the budget, only double. `grow_to` always does that, even if it is asked for no ids.
    let only_double = 0;
    grow_to(charge, index, ids).or_else(|_| grow_to(charge, index, only_double))
}

fn grow_to(charge: &Charge<'_>, index: &mut IdIndex, ids: usize) -> Result<(), Error> {
    let bytes = index.bytes_to_grow(ids) as u64;
    charge.add(bytes, index.len())?;
    match index.grow(ids, charge.threads(), |count| charge.budget.lines(count, charge.threads())) {
        Ok(old) => {
            // The old lines leave this partition's share, and the budget keeps them for reuse.
            charge.subtract(old.iter().map(Lines::bytes).sum::<usize>() as u64);
            old.into_iter().for_each(|lines| charge.budget.keep(lines));
            Ok(())
        }
        Err(fault) => {
            charge.subtract(bytes);
            Err(charge.cannot_grow(index.len(), &fault))
        }
    }
}

pub(super) fn grow_arena(charge: &Charge<'_>, index: &mut IdIndex) -> Result<(), Error> {
    index.grow_arena().map_err(|source| charge.allocation_failed(index.len(), &source))
}

/// Reduces a complete map to what lookups need: no copies of ids, and no spare capacity.
pub(super) fn trim(charge: &Charge<'_>, mut index: IdIndex, side: &mut Side) -> Result<IdIndex, Error> {
    // Give the arena and the notes to the budget, which keeps them for reuse.
    let (notes, arena) = index.end_notes();
    if let Some(arena) = arena {
        let resident = arena.bytes() as u64;
        charge.budget.keep_key_buffer(arena.into_lines(), resident);
    }
    side.drop_keys();
    charge_for(charge, &index, side)?;
    charge.budget.keep(notes);

    // Move the entries to a smaller table. If that cannot be allocated, the index keeps its table.
    let ids = index.len();
    let old = index.shrink(charge.threads(), |count| {
        charge.add(bytes_of(count), ids).map_err(|_| io::ErrorKind::OutOfMemory)?;
        charge.budget.lines(count, charge.threads())
    });
    charge_for(charge, &index, side)?;
    old.into_iter().for_each(|lines| charge.budget.keep(lines));
    Ok(index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::types::TopicPartition;
    use crate::replay::scan::MapBudget;
    use crate::runtime::pieces::Threads;

    #[test]
    fn a_grown_table_stays_charged() {
        let partition = TopicPartition { topic: "t".to_owned(), partition: 0 };
        let budget = MapBudget::new(Some(100_000));
        let charge = Charge::new(&budget, &partition, Threads::One);
        let mut index = new_index(&charge, Form::ByHash, 1).unwrap();
        let mut bytes = index.bytes() as u64;
        assert_eq!(budget.used(), bytes);
        // An estimate above the budget falls back to doubling.
        grow(&charge, &mut index, 1_000_000).unwrap();
        assert_eq!(index.bytes() as u64, 2 * bytes);

        assert_eq!(budget.used(), 3 * bytes, "with the old lines, kept");
        bytes *= 2;
        while let Ok(()) = grow(&charge, &mut index, 0) {
            bytes *= 2;
        }
        assert!(bytes <= 100_000 && 3 * bytes > 100_000, "{bytes}: the old and the new table together");
        assert_eq!(index.bytes() as u64, bytes, "as it was");
        let with_index = budget.used();
        drop(charge);
        assert_eq!(with_index - budget.used(), bytes, "the share was the size of the index");
        assert!(budget.peak() <= 100_000);
    }

    #[test]
    #[cfg_attr(miri, ignore = "reads /proc")]
    fn a_first_table_above_the_budget_is_never_resident() {
        let partition = TopicPartition { topic: "t".to_owned(), partition: 0 };
        let budget = MapBudget::new(Some(1000));
        let refused =
            new_index(&Charge::new(&budget, &partition, Threads::One), Form::InLog, 100_000_000).map(drop);
        assert!(matches!(refused, Err(Error::Memory { needed: 0x4000_0000, .. })), "{refused:?}");
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let peak_kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
        assert!(peak_kib.parse::<u64>().unwrap() < 1 << 20, "{peak_kib} KiB");
    }
}
