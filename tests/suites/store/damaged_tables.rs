//! Damage to a record under an open table gives the right answer or an error.

use std::fs;

use redrive::{Durability, Store, StoreError, Table, Topic};
use redrive_tests::scale::scratch_dir;

use super::support::{Outcome, flip_in_file, text};
use super::tables::{get, many, one_partition, show, write};

/// Where the table has the key's latest record when that is damaged.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    FirstLayer,
    Checkpoint,
    RecentRecords,
    LaterLayer,
}

/// Checks each way to read `apples`, and returns whether any has failed.
fn check_reads(store: &Store, table: &Table, expected: Option<&str>, case: &str) -> Outcome<bool> {
    let as_text = |value: Option<redrive::Region>| value.map(|value| text(Some(&value)));
    let in_iteration = || -> Result<_, StoreError> {
        let entries = show(table.iter()?)?;
        Ok(entries.iter().find_map(|entry| entry.strip_prefix("apples=").map(str::to_owned)))
    };
    let answers = [
        get(table, "apples"),
        table.record("apples").map(|record| record.map(|record| text(record.value()))),
        store.producer("reader")?.begin()?.get(table, "apples").map(as_text),
        table.snapshot_all().and_then(|snapshot| snapshot.get("apples")).map(as_text),
        in_iteration(),
    ];
    for (way, answer) in answers.iter().enumerate() {
        assert!(
            answer.is_err() || answer.as_ref().is_ok_and(|found| found.as_deref() == expected),
            "{case}, {way}: {answer:?}"
        );
    }
    Ok(answers.iter().any(Result::is_err))
}

/// Sets `apples` to `old`, makes the change `latest`, and flips a bit in the last occurrence of `damaged`.
fn damage(place: Place, latest: &str, damaged: &str) -> Outcome {
    let directory = scratch_dir()?;
    let open = || -> Outcome<(Store, Topic)> {
        let store = Store::options().durability(Durability::PageCache).open(&directory)?;
        let stock = store.topic("stock", one_partition())?;
        Ok((store, stock))
    };
    let (mut store, mut stock) = open()?;
    write(&store, &stock, 0, &format!("apples=old {}", many("1")))?;
    let is_loaded_first = matches!(place, Place::RecentRecords | Place::LaterLayer);
    let earlier = is_loaded_first.then(|| stock.table()).transpose()?;
    write(&store, &stock, 0, latest)?;
    if place == Place::Checkpoint {
        stock.table()?.checkpoint()?;
        store.close()?;
        (store, stock) = open()?;
    }

    // This read makes all first checks of the record. A snapshot gives it a layer.
    let expected = latest.strip_prefix("apples=");
    let table = earlier.map_or_else(|| stock.table(), Ok)?;
    assert_eq!(get(&table, "apples")?.as_deref(), expected);
    if place == Place::LaterLayer {
        table.snapshot(0)?;
    }

    let path = directory.path().join("stock-0/00000000000000000000.log");
    let is_damaged = |window: &[u8]| window == damaged.as_bytes();
    let at = fs::read(&path)?.windows(damaged.len()).rposition(is_damaged).ok_or("no text")?;
    flip_in_file(&path, at, 1)?;

    let case = format!("{place:?}, {latest}, {damaged}");
    assert!(check_reads(&store, &table, expected, &case)?, "{case}: the damage was not found");
    // A merge of the layers reads their keys again.
    for round in 0..12 {
        write(&store, &stock, 0, &many(&round.to_string()))?;
        check_reads(&store, &table, expected, &format!("{case}, round {round}"))?;
    }
    Ok(())
}

#[test]
fn a_damaged_value_key_or_tombstone_is_never_returned_and_uncovers_no_older_value() -> Outcome {
    for place in [Place::FirstLayer, Place::Checkpoint, Place::RecentRecords, Place::LaterLayer] {
        damage(place, "apples=latest", "latest")?;
        damage(place, "apples=latest", "apples")?;
        damage(place, "apples", "apples")?;
    }
    Ok(())
}
