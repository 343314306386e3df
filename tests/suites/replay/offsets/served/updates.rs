//! Updates of the offsets checkpoint, which append blocks and a header to the file, and then point a link at that header.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use std::{io, thread};

use redrive::io::Storage;
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::testing::CrashStorage;
use redrive_tests::scale::scaled;
use redrive_tests::thread_probe::eventually;

use super::logs::{HISTORY_END, is_replayed, put_checkpoint, short_history, written, written_in_blocks};
use super::replica::{ALWAYS, CHECKPOINT, NEVER, Outcome, Replica};
use crate::offsets::writer::{COMMIT, NO_PRODUCER, Written, commits, end_of, marker};

/// The bytes of the link to the newest header.
const LINK: Range<usize> = 20..36;
/// A producer that no prepared history has.
const PRODUCER: i64 = 5;
/// One before the link is written, and one after it.
const SYNCS_PER_UPDATE: usize = 2;

fn checkpoint_len(disk: &CrashStorage) -> usize {
    disk.content(CHECKPOINT).map_or(0, |bytes| bytes.len())
}

/// Replicates a transaction that commits `count` offsets of a group.
fn commit(replica: &Replica, history: &mut Vec<Written>, group: &str, count: i32) -> Outcome {
    let end = end_of(history);
    let offsets = Vec::from_iter((0..count).map(|partition| (partition, end)));
    history.push(commits(end, PRODUCER, group, &offsets));
    history.push(marker(end_of(history), PRODUCER, COMMIT));
    replica.replicate(&history[history.len() - 2..])
}

/// Makes the checkpoint's name durable. A store leaves that to the log's next sync of its directory.
fn sync_checkpoint_name(disk: &CrashStorage) -> io::Result<()> {
    disk.sync_directory(Path::new(CHECKPOINT).parent().expect("a partition"))
}

#[test]
fn a_small_change_reads_and_appends_a_few_blocks() -> Outcome {
    let (disk, mut history) = written_in_blocks(600)?;
    let before = checkpoint_len(&disk);
    let replica = Replica::open_warm(&disk, ALWAYS)?;
    commit(&replica, &mut history, "group-300", 10)?;
    replica.store.close()?;

    assert_eq!(replica.observed.checkpoints.load(SeqCst), 0);
    assert!((1000..16_000).contains(&(checkpoint_len(&disk) - before)));
    assert!(replica.observed.checkpoint_bytes_read.load(SeqCst) < 20_000);
    assert!(!is_replayed(&disk, &history, "after an update")?);
    Ok(())
}

#[test]
fn a_running_store_updates_the_file_and_replaces_it_once_it_is_mostly_dead() -> Outcome {
    let (disk, mut history) = written_in_blocks(80)?;
    let live_bytes = checkpoint_len(&disk);
    let replica = Replica::open_warm(&disk, ALWAYS)?;
    let update_syncs = || replica.observed.update_syncs.load(SeqCst);
    let replacements = || replica.observed.checkpoints.load(SeqCst);

    for round in 1..=7 {
        commit(&replica, &mut history, "large", 400)?;
        eventually(|| update_syncs() / SYNCS_PER_UPDATE + replacements() >= round);
        assert!(checkpoint_len(&disk) < 2 * live_bytes + 2000);
    }

    // Each update has a third of the size of the live data, so the seven rounds make five updates and two new files.
    assert_eq!(update_syncs(), 5 * SYNCS_PER_UPDATE);
    assert_eq!(replacements(), 2);

    replica.partition.log().sync()?;
    sync_checkpoint_name(&disk)?;
    replica.lose_power(&disk, 0);
    assert!(!is_replayed(&disk, &history, "after a power loss")?);
    Ok(())
}

#[test]
fn a_power_loss_during_an_update_leaves_the_right_offsets() -> Outcome {
    const STEPS: [&str; 5] = ["blocks", "header", "first sync", "link", "second sync"];
    // With this minimum, only the close writes the update.
    const CHECKPOINT_BYTES_MIN: i64 = 300;
    for (step, name) in STEPS.into_iter().enumerate() {
        for seed in 0..scaled(2, 20) {
            let (disk, mut history) = written_in_blocks(50)?;
            sync_checkpoint_name(&disk)?;
            let replica = Replica::open(&disk, CHECKPOINT_BYTES_MIN)?;
            replica.observed.crash.get_or_init(|| (disk.clone(), step));
            replica.wait_until_warm();

            commit(&replica, &mut history, "group-7", 10)?;
            replica.partition.log().sync()?;
            drop(replica.store.close());
            assert_eq!(replica.observed.update_steps.load(SeqCst), step + 1, "{name}");

            replica.lose_power(&disk, seed);
            let has_replayed = is_replayed(&disk, &history, &format!("{name}, seed {seed}"))?;
            // The simulated disk may keep any prefix of the interrupted write, which can tear the link.
            assert!(name == "link" || !has_replayed, "{name}, seed {seed}");
        }
    }
    Ok(())
}

#[test]
fn a_torn_link_gives_a_replay_and_the_right_offsets() -> Outcome {
    let (disk, mut history) = written_in_blocks(50)?;
    let old = disk.content(CHECKPOINT).ok_or("no checkpoint")?;
    let replica = Replica::open_warm(&disk, ALWAYS)?;
    commit(&replica, &mut history, "group-7", 10)?;
    replica.store.close()?;
    let new = disk.content(CHECKPOINT).ok_or("no checkpoint")?;
    assert_ne!(old[LINK], new[LINK]);

    for end in LINK.start..=LINK.end {
        let mut torn = new.clone();
        torn[end..LINK.end].copy_from_slice(&old[end..LINK.end]);
        put_checkpoint(&disk, &torn)?;
        let is_whole = torn[LINK] == old[LINK] || torn[LINK] == new[LINK];
        assert_eq!(is_replayed(&disk, &history, &format!("torn at {end}"))?, !is_whole, "torn at {end}");
    }
    Ok(())
}

#[test]
fn a_close_or_a_deletion_ends_a_throttled_merge() -> Outcome {
    for deletes in [false, true] {
        let (disk, mut history) = written_in_blocks(80)?;
        // At this rate, one block takes an hour.
        let replica = Replica::open_throttled(&disk, ALWAYS, 1)?;
        replica.wait_until_warm();
        commit(&replica, &mut history, "large", 400)?;
        // Without the throttle, the update would follow within a tick of 100 ms.
        thread::sleep(Duration::from_millis(400));
        commit(&replica, &mut history, "large", 200)?;
        replica.check(&history, "during the merge")?;
        assert_eq!(replica.observed.update_syncs.load(SeqCst), 0);

        if deletes {
            replica.store.delete_topic(CONSUMER_OFFSETS_TOPIC)?;
            replica.store.close()?;
        } else {
            replica.store.close()?;
            assert_eq!(replica.observed.update_syncs.load(SeqCst), SYNCS_PER_UPDATE);
            assert!(!is_replayed(&disk, &history, "after the close")?);
        }
    }
    Ok(())
}

#[test]
fn a_transaction_of_a_whole_group_does_not_replace_a_later_plain_commit() -> Outcome {
    let replica = Replica::open_warm(&written(ALWAYS)?, NEVER)?;
    let all = Vec::from_iter((0..8).map(|partition| (partition, 50)));
    let tail = vec![
        commits(HISTORY_END, PRODUCER, "g", &all),
        commits(HISTORY_END + 8, NO_PRODUCER, "g", &[(3, 60)]),
        marker(HISTORY_END + 9, PRODUCER, COMMIT),
    ];
    replica.append(&tail)?;
    replica.check(&[short_history(), tail].concat(), "after the marker")
}
