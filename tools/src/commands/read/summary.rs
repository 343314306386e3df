//! `read --latest --summary`: the counts and sizes of a partition's table, and its largest records. The table has the
//! latest record of each key. Those records are live, and the others are dead.

use std::cmp::Reverse;
use std::io::{self, Write};

use redrive::Error;
use redrive::internals::{ColdSort, TableSnapshot};
use serde::{Serialize, Serializer};

use crate::output::json::base64;
use crate::output::text::{aligned, count, percent, quoted, size};

const LARGEST_COUNT: usize = 10;
/// The text output shows at most this many characters of a key.
const KEY_CHARS_MAX: usize = 80;

/// The summary of one partition, or the sum of several.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Summary {
    #[serde(flatten)]
    pub(super) totals: Totals,
    /// By the size of the key and the value, descending.
    largest_keys: Vec<LargeKey>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Totals {
    live_keys: u64,
    records: u64,
    tombstones: u64,
    keyless_records: u64,
    aborted_records: u64,
    live_bytes: u64,
    dead_bytes: u64,
    key_bytes: u64,
    value_bytes: u64,
    scanned_bytes: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LargeKey {
    partition: i32,
    offset: i64,
    #[serde(serialize_with = "as_base64")]
    key: Vec<u8>,
    value_bytes: u64,
}

fn as_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&base64(bytes))
}

impl Summary {
    /// Reads every live record.
    pub(super) fn of(table: &TableSnapshot, partition: i32) -> Result<Self, Error> {
        let summary = table.summary(LARGEST_COUNT)?;
        let totals = Totals {
            live_keys: summary.live_keys,
            records: summary.counts.records,
            tombstones: summary.counts.tombstones,
            keyless_records: summary.counts.keyless_records,
            aborted_records: summary.counts.aborted_records,
            live_bytes: summary.live_bytes,
            dead_bytes: summary.dead_bytes,
            key_bytes: summary.key_bytes,
            value_bytes: summary.value_bytes,
            scanned_bytes: table.scanned_bytes(),
        };
        let largest = summary.largest.iter().map(|record| LargeKey {
            partition,
            offset: record.offset().0,
            key: record.key().to_vec(),
            value_bytes: record.value().len() as u64,
        });
        let mut summary = Self { totals, largest_keys: largest.collect() };
        summary.keep_largest();
        Ok(summary)
    }

    pub(super) fn add(&mut self, other: Self) {
        let totals = &mut self.totals;
        totals.live_keys += other.totals.live_keys;
        totals.records += other.totals.records;
        totals.tombstones += other.totals.tombstones;
        totals.keyless_records += other.totals.keyless_records;
        totals.aborted_records += other.totals.aborted_records;
        totals.live_bytes += other.totals.live_bytes;
        totals.dead_bytes += other.totals.dead_bytes;
        totals.key_bytes += other.totals.key_bytes;
        totals.value_bytes += other.totals.value_bytes;
        totals.scanned_bytes += other.totals.scanned_bytes;
        self.largest_keys.extend(other.largest_keys);
        self.keep_largest();
    }

    fn keep_largest(&mut self) {
        let order =
            |one: &LargeKey| (Reverse(one.key.len() as u64 + one.value_bytes), one.partition, one.offset);
        self.largest_keys.cold_sort_by_key(order);
        self.largest_keys.truncate(LARGEST_COUNT);
    }

    /// Writes a row for each of `partitions`, whose sum this is, and then the largest keys.
    pub(super) fn write_text(&self, out: &mut dyn Write, partitions: &[(i32, Totals)]) -> io::Result<()> {
        let names =
            ["PARTITION", "LIVE KEYS", "RECORDS", "TOMBSTONES", "NO KEY", "LIVE BYTES", "DEAD BYTES", "DEAD"];
        let rows = partitions.iter().map(|(number, totals)| totals.row(number.to_string()));
        let total = (partitions.len() > 1).then(|| self.totals.row("total".to_owned()));
        writeln!(out, "{}", aligned(&names, &[], rows.chain(total)))?;
        if self.largest_keys.is_empty() {
            return Ok(());
        }
        let rows = self.largest_keys.iter().map(|one| {
            let key = quoted(&one.key, KEY_CHARS_MAX);
            [one.partition.to_string(), one.offset.to_string(), size(one.value_bytes), key]
        });
        let names = ["PARTITION", "OFFSET", "VALUE", "LARGEST KEYS"];
        writeln!(out, "\n{}", aligned(&names, &["LARGEST KEYS"], rows))
    }
}

impl Totals {
    fn row(&self, name: String) -> [String; 8] {
        [
            name,
            count(self.live_keys),
            count(self.records),
            count(self.tombstones),
            count(self.keyless_records),
            size(self.live_bytes),
            size(self.dead_bytes),
            percent(self.dead_bytes, self.live_bytes + self.dead_bytes),
        ]
    }
}
