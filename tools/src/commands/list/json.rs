//! Writes rows as JSON without allocating.
//!
//! Serializing a [`Row`] with serde is slow, because serde scans all fifteen field names of every row for characters to
//! escape. So this file writes the same bytes by hand. It uses serde only for the rows that have optional fields.

use std::io;

use redrive::replay::EntryRef;
use redrive::transaction_log::TransactionView;

use super::pages::Page;
use super::topics::TopicSorter;
use crate::diagnosis::markers::Markers;
use crate::output::json::write_json;
use crate::output::row::Row;
use crate::output::text::is_plain;

/// Formats a page as lines, or as elements of an array.
pub(super) fn format(page: &Page, markers: &Markers, as_lines: bool, out: &mut Vec<u8>) -> io::Result<()> {
    let mut sorter = TopicSorter::default();
    page.rows().try_for_each(|(partition, entry)| {
        let is_first_row = page.first_row == 0 && out.is_empty();
        if !as_lines && !is_first_row {
            out.push(b',');
        }
        let start = out.len();
        let markers = markers.of(partition, entry.offset().0);
        let view = entry.view().map_err(io::Error::other)?;
        // Try the fast path, which cannot write markers. If the row needs more, discard the attempt and use serde.
        let is_written = markers.is_none() && fast_row(out, partition, entry, &view, &mut sorter);
        if !is_written {
            out.truncate(start);
            write_json(
                out,
                &Row::new(partition, &entry.to_entry()).map_err(io::Error::other)?.with_markers(markers),
            )?;
        }
        if as_lines {
            out.push(b'\n');
        }
        Ok(())
    })
}

/// Writes a row's mandatory fields. Returns false if the row needs optional ones.
fn fast_row<'a>(
    out: &mut Vec<u8>,
    partition: i32,
    entry: EntryRef<'_>,
    view: &TransactionView<'a>,
    sorter: &mut TopicSorter<'a>,
) -> bool {
    let fields = view.fields();
    number(out, r#"{"partition":"#, partition);
    number(out, r#","offset":"#, entry.offset().0);
    number(out, r#","valueVersion":"#, fields.version.code());
    let mut is_utf8 = string(out, r#","transactionalId":"#, entry.stored_id());
    number(out, r#","producerId":"#, fields.producer_id.0);
    number(out, r#","previousProducerId":"#, fields.previous_producer_id.0);
    number(out, r#","nextProducerId":"#, fields.next_producer_id.0);
    number(out, r#","producerEpoch":"#, fields.producer_epoch);
    number(out, r#","nextProducerEpoch":"#, fields.next_producer_epoch);
    number(out, r#","transactionTimeoutMs":"#, fields.transaction_timeout_ms);
    out.extend_from_slice(br#","transactionStatus":""#);
    out.extend_from_slice(view.state().name().as_bytes());

    // Every array element is written with a comma after it, and the last comma is then removed.
    out.extend_from_slice(br#"","transactionPartitions":["#);
    sorter.for_each(view, |topic, ids| {
        is_utf8 &= string(out, r#"{"topic":"#, topic);
        out.extend_from_slice(br#","partitionIds":["#);
        for id in ids {
            number(out, "", *id);
            out.push(b',');
        }
        out.pop_if(|last| *last == b',');
        out.extend_from_slice(b"]},");
    });
    out.pop_if(|last| *last == b',');

    number(out, r#"],"transactionLastUpdateTimestampMs":"#, fields.last_update_timestamp_ms);
    number(out, r#","transactionStartTimestampMs":"#, fields.start_timestamp_ms);
    number(out, r#","clientTransactionVersion":"#, fields.client_transaction_version);
    out.push(b'}');
    is_utf8 && fields.warnings.is_empty() && fields.unknown_tagged_fields().next().is_none()
}

/// Writes `prefix` and a number. It is inlined so that `prefix` is copied with a constant length, and so that each
/// field has its own branch prediction.
#[inline(always)]
fn number(out: &mut Vec<u8>, prefix: &str, number: impl Into<i64>) {
    out.extend_from_slice(prefix.as_bytes());
    match number.into() {
        -1 => out.extend_from_slice(b"-1"),
        digit @ 0..=9 => out.push(b'0' + digit as u8),
        number => out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes()),
    }
}

/// Writes `prefix` and a JSON string. Returns false if `text` is not UTF-8.
#[inline(always)]
fn string(out: &mut Vec<u8>, prefix: &str, text: &[u8]) -> bool {
    out.extend_from_slice(prefix.as_bytes());
    if !is_plain(text) {
        return str::from_utf8(text).is_ok_and(|text| write_json(out, &text).is_ok());
    }
    out.push(b'"');
    out.extend_from_slice(text);
    out.push(b'"');
    true
}
