//! Scans a producer snapshot for `dump`. For an invalid snapshot, it also works out the message that `kafka-dump-log`
//! would print.

use std::path::Path;

use redrive::producer_state::{ProducerSnapshot, SnapshotError};

use super::event::{DumpEvent, ScanError, Sink};
use super::input::read_whole;

/// Shows every producer in file order, or why the file cannot be used.
///
/// # Errors
/// [`ScanError`].
pub(super) fn walk(path: &Path, sink: &mut dyn Sink) -> Result<(), ScanError> {
    let file = read_whole(path)?;
    match ProducerSnapshot::parse(&file) {
        Ok(snapshot) => snapshot.entries.iter().try_for_each(|entry| sink.event(DumpEvent::Producer(entry))),
        Err(fault) => {
            let reason = fault.to_string();
            sink.event(DumpEvent::BadSnapshot { kafka: kafka_reason(&file, &fault), reason })
        }
    }
}

/// Kafka's message for an invalid snapshot. Kafka checks the version, then the structure, and then the CRC. For missing
/// bytes, its message is "null".
fn kafka_reason(file: &[u8], fault: &SnapshotError) -> String {
    // The header has a version, a CRC and the number of entries.
    const ENTRIES_AT: usize = 10;
    const ENTRY_BYTES: u64 = 46;
    let schema = |reason: &str| format!("Snapshot failed schema validation: {reason}");
    if let Some(version) = file.first_chunk().copied().map(i16::from_be_bytes)
        && version != 1
    {
        return schema(&format!("Snapshot contained an unknown file version {version}"));
    }

    let count =
        file.first_chunk::<ENTRIES_AT>().map(|&[.., n0, n1, n2, n3]| i32::from_be_bytes([n0, n1, n2, n3]));
    // Kafka gets as far as the CRC only if the file has all the entries that its header counts.
    let has_entries =
        |count: i32| u64::from(count.unsigned_abs()) * ENTRY_BYTES <= (file.len() - ENTRIES_AT) as u64;
    match (count, fault) {
        (Some(count), _) if count < 0 => schema("non-nullable field producerEntries was serialized as null"),
        (Some(count), SnapshotError::Crc { stored, computed }) if has_entries(count) => {
            format!(
                "Snapshot is corrupt (CRC is no longer valid). Stored crc: {stored}. Computed crc: {computed}"
            )
        }
        _ => schema("null"),
    }
}
