//! Loads a coordinator's state, and reports the refused partitions:
//! `cargo run --example replay tests/fixtures/txn-state-50`

use std::error::Error;
use std::io::{Write, stdout};
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let path =
        std::env::args_os().nth(1).ok_or("pass a log directory, such as tests/fixtures/txn-state-50")?;
    report(path.as_ref(), &mut stdout())
}

/// Describes every partition, and then fails if one was refused.
pub(crate) fn report(path: &Path, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    // Without `skip_refused`, one corrupt partition would fail `run`. A broker can still serve the others.
    let loaded = redrive::replay(path)?.skip_refused().run()?;
    for partition in &loaded.partitions {
        let name = &partition.topic_partition;
        match &partition.result {
            Ok((map, _)) => writeln!(out, "{name} has {} ids", map.len()?)?,
            // Its ids are unknown, not absent. Serve none of them, and load another replica.
            Err(error) => writeln!(out, "{name} was refused: {error}")?,
        }
    }

    // These are the decided transactions of the loaded partitions only.
    for pending in loaded.pending_completion() {
        writeln!(out, "{:?} waits for its markers", pending?.id())?;
    }

    // A partition is absent, or lacks its newest records.
    if let Some(omission) = loaded.omissions.first() {
        return Err(omission.cause.to_string().into());
    }
    if !loaded.is_complete() {
        return Err(format!(
            "refused {} of {} partitions",
            loaded.refused().count(),
            loaded.partitions.len()
        )
        .into());
    }
    Ok(())
}
