//! The versions of the journal's format. The fixtures of version 3 are read in [`damage`](super::damage).

use std::sync::Arc;

use redrive::Store;
use redrive::internals::{Overlay, parse_journal, replace_file, salvage};
use redrive::io::{FileSystem, Storage};
use redrive_tests::corpus;

use super::image::{Image, is_journal};
use super::journal::{closed, crashed, numbers, read_orders};
use super::support::Outcome;

// Positions in the journal's header.
const VERSION_LOW_BYTE: usize = 11;
const CHECKSUM_AT: usize = 36;

/// The fixture is a killed store whose segments were then emptied, so all its records are in the journal.
#[test]
fn version_1_is_read() -> Outcome {
    let dir = corpus::fixtures().join("journal-v1");
    let store = Store::options().storage(Arc::new(Overlay::new(Arc::new(FileSystem)))).open(&dir)?;
    assert_eq!(read_orders(&store)?, [numbers(3), numbers(3)]);
    Ok(())
}

/// The fixture is the journal of `journal-v1`, with the checksums that the manual gives for version 2.
#[test]
fn version_2_is_read_and_a_later_one_is_refused() -> Outcome {
    let dir = corpus::fixtures().join("journal-v1").canonicalize()?;
    let mut bytes = std::fs::read(corpus::fixtures().join("journal-v2/redrive-journal-0"))?;
    let storage = Arc::new(Overlay::new(Arc::new(FileSystem)));
    replace_file(&*storage, &dir.join("redrive-journal-0"), &bytes).map_err(|error| error.source)?;

    let store = Store::options().storage(storage).open(&dir)?;
    assert_eq!(read_orders(&store)?, [numbers(3), numbers(3)]);

    bytes[VERSION_LOW_BYTE] = 4;
    let crc = crc32c::crc32c(&bytes[..CHECKSUM_AT]);
    bytes[CHECKSUM_AT..][..4].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(parse_journal(&bytes), Err("it has version 4, which needs a newer release".to_owned()));

    // That journal is intact, so a salvage must not give its records up.
    let storage: Arc<dyn Storage> = Arc::new(Overlay::new(Arc::new(FileSystem)));
    replace_file(&*storage, &dir.join("redrive-journal-0"), &bytes).map_err(|error| error.source)?;
    let refusal = salvage(&storage, &dir).expect_err("a refusal").to_string();
    assert!(refusal.contains("version 4, which needs a newer release"), "{refusal}");
    Ok(())
}

#[test]
fn a_running_store_writes_version_3_and_a_closed_one_version_1_which_the_last_release_reads() -> Outcome {
    let versions = |image: Image| {
        let valid =
            image.into_iter().filter(|(path, bytes)| is_journal(path) && bytes.starts_with(b"redriveJ"));
        Vec::from_iter(valid.map(|(_, bytes)| bytes[VERSION_LOW_BYTE]))
    };

    assert_eq!(versions(crashed(1)?), [3]);
    assert_eq!(versions(closed(1)?), [1]);
    Ok(())
}
