//! A valid checkpoint saves the replay. A damaged, stale or unwritable one changes no answer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{fs, io};

use redrive::internals::verify::Verify;
use redrive::io::Storage;
use redrive::store::{FetchedOffset, block_on};
use redrive::testing::CrashStorage;
use redrive::{Offset, TopicPartition};
use redrive_tests::corpus::fixtures;
use redrive_tests::scale::scaled;

use super::logs::{
    FIRST_SEGMENT_BATCHES, HISTORY_END, OPEN_PRODUCER, after, classic_group, is_replayed, put_checkpoint,
    short_history, single, written, written_in_blocks,
};
use super::replica::{
    ALWAYS, CHECKPOINT, DIR, FIRST_SEGMENT, LEADER_EPOCH, NEVER, Outcome, Replica, STABLE_ONLY,
};
use crate::offsets::model::Step;
use crate::offsets::writer::{COMMIT, NO_PRODUCER, OFFSET_COMMIT, Written, commits, marker, offset_key};

#[test]
fn the_fixture_is_used_and_its_open_transaction_commits() -> Outcome {
    let name = "offsets-checkpoint-v3.bin";
    let disk = written(NEVER)?;
    assert!(is_replayed(&disk, &short_history(), "without a checkpoint")?);

    put_checkpoint(&disk, &fs::read(fixtures().join(name))?)?;
    assert!(!is_replayed(&disk, &short_history(), name)?);

    let tail = vec![marker(HISTORY_END, OPEN_PRODUCER, COMMIT)];
    Replica::open(&disk, NEVER)?.replicate(&tail)?;
    assert!(!is_replayed(&disk, &[short_history(), tail].concat(), "with a tail")?);
    Ok(())
}

#[test]
fn earlier_versions_are_replaced_without_an_append() -> Outcome {
    for name in ["offsets-checkpoint-v1.bin", "offsets-checkpoint-v2.bin"] {
        let disk = written(NEVER)?;
        put_checkpoint(&disk, &fs::read(fixtures().join(name))?)?;

        let replica = Replica::open(&disk, ALWAYS)?;
        replica.check(&short_history(), name)?;
        replica.store.close()?;

        // The format version follows eight bytes of magic.
        let version = &disk.content(CHECKPOINT).ok_or("no checkpoint")?[8..12];
        assert_eq!(version, 3_u32.to_be_bytes());
    }
    Ok(())
}

#[test]
fn a_load_and_a_fetch_each_read_a_few_pages_of_a_large_checkpoint() -> Outcome {
    let (disk, _) = written_in_blocks(1000)?;
    assert!(disk.content(CHECKPOINT).ok_or("no checkpoint")?.len() > 800_000);

    let replica = Replica::open(&disk, NEVER)?;
    replica.replicate(&[])?;
    let served = replica.lead(1)?;
    let bytes_read = || replica.observed.checkpoint_bytes_read.swap(0, SeqCst);
    assert!(bytes_read() < 4096);

    for (group, partition, expected) in [("group-500", 3, 500), ("large", 7771, 777)] {
        let fetched =
            block_on(served.fetch(group, Some(&[TopicPartition::new("orders", partition)]), STABLE_ONLY))?;
        assert!(matches!(&fetched[0].1, FetchedOffset::Committed(commit) if commit.offset == expected));
        assert!((1..15_000).contains(&bytes_read()));
    }
    assert_eq!(block_on(served.fetch("large", None, STABLE_ONLY))?.len(), 10_000);
    assert!(!replica.observed.has_read_first_segment.load(SeqCst));
    Ok(())
}

#[test]
fn damage_that_a_request_finds_in_any_block_gives_a_replay_and_the_right_answer() -> Outcome {
    let (disk, history) = written_in_blocks(50)?;
    let intact = disk.content(CHECKPOINT).ok_or("no checkpoint")?;

    // The headers are at both ends.
    for (position, number) in (100..intact.len() - 1000).step_by(scaled(4001, 499)).zip(0..) {
        let mut damaged = intact.clone();
        damaged[position] ^= 1;
        put_checkpoint(&disk, &damaged)?;

        let replica = Replica::open(&disk, NEVER)?;
        replica.replicate(&[])?;
        replica.wait_until_warm();
        let bytes_read = replica.observed.checkpoint_bytes_read.load(SeqCst);
        assert!(bytes_read < 1000, "the load has not read the damage");

        // In every second round, a listing of the groups meets the damage before a fetch does.
        if number % 2 == 0 {
            let served = replica.lead(LEADER_EPOCH)?;
            assert_eq!(block_on(served.groups())?.len(), 52, "50 groups, `large` and `last`");
            replica.partition.become_follower()?;
        }
        replica.check(&history, &format!("byte {position}"))?;
        assert_eq!(replica.observed.loads.load(SeqCst), 1, "the damaged file is not opened again");
        replica.store.close()?;
    }
    Ok(())
}

#[test]
fn damage_that_a_new_record_or_a_close_finds_is_replaced_by_an_intact_checkpoint() -> Outcome {
    // Both groups are in the damaged blocks. A commit reads its block at once, but new metadata only in the merge.
    let changes = [commits(0, NO_PRODUCER, "group-2", &[(0, 99)]), classic_group(0, "group-1")];
    for change in changes {
        let (disk, mut history) = written_in_blocks(50)?;
        let mut damaged = disk.content(CHECKPOINT).ok_or("no checkpoint")?;
        damaged[1000..9000].fill(0);
        put_checkpoint(&disk, &damaged)?;

        let replica = Replica::open_warm(&disk, ALWAYS)?;
        history.push(after(&history, change));
        replica.replicate(&history[history.len() - 1..])?;
        replica.store.close()?;
        assert_eq!(replica.observed.checkpoints.load(SeqCst), 1);

        let replica = Replica::open(&disk, NEVER)?;
        replica.check(&history, "after the damage")?;
        let size = disk.content(CHECKPOINT).ok_or("no checkpoint")?.len();
        assert_eq!(replica.observed.checkpoint_bytes_read.load(SeqCst), size, "all of it was used");
    }
    Ok(())
}

#[test]
fn a_damaged_checkpoint_gives_a_replay() -> Outcome {
    let disk = written(ALWAYS)?;
    let intact = disk.content(CHECKPOINT).ok_or("no checkpoint")?;
    assert!(!is_replayed(&disk, &short_history(), "intact")?);

    for position in (0..intact.len()).step_by(scaled(23, 1)) {
        let mut flipped = intact.clone();
        flipped[position] ^= 1;
        for damaged in [&flipped[..], &intact[..position]] {
            put_checkpoint(&disk, damaged)?;
            assert!(is_replayed(&disk, &short_history(), "damaged")?, "byte {position}");
        }
    }
    Ok(())
}

#[test]
fn a_checkpoint_of_records_that_were_replaced_is_not_used() -> Outcome {
    let disk = written(ALWAYS)?;
    let mut history = short_history();
    history[5] = commits(7, NO_PRODUCER, "g", &[(1, 41)]);

    let replica = Replica::open_warm(&disk, NEVER)?;
    replica.partition.truncate_to(Offset(7))?;
    replica.append(&history[5..])?;
    replica.check(&history, "after the truncation")?;
    replica.store.close()?;
    assert!(is_replayed(&disk, &history, "after a restart")?);
    Ok(())
}

/// Replaces the first segment of a closed store, as a broker's compaction does. That leaves no valid manifest.
fn rewrite_first_segment(disk: &CrashStorage, batches: &[Written]) -> io::Result<()> {
    let bytes = Vec::from_iter(batches.iter().flat_map(|(batch, _)| batch.encode()));
    disk.remove_file(&Path::new(FIRST_SEGMENT).with_file_name("redrive-manifest"))?;
    disk.remove_file(Path::new(FIRST_SEGMENT))?;
    disk.create_file(Path::new(FIRST_SEGMENT))?.write_at(0, &bytes)
}

#[test]
fn a_checkpoint_outlasts_the_compaction_of_earlier_segments() -> Outcome {
    let disk = written(ALWAYS)?;
    let mut kept = short_history();
    // A later commit supersedes the first batch's second record.
    kept[0] = commits(0, NO_PRODUCER, "g", &[(0, 10)]);
    rewrite_first_segment(&disk, &kept[..FIRST_SEGMENT_BATCHES])?;
    assert!(!is_replayed(&disk, &short_history(), "after the compaction")?);
    Ok(())
}

#[test]
fn a_tombstone_that_was_compacted_away_after_the_checkpoint_still_deletes() -> Outcome {
    let disk = written(ALWAYS)?;
    let key = offset_key(OFFSET_COMMIT, b"g", "orders", 0);
    let tombstone = single(HISTORY_END, key, None, Step::Offset(("g".into(), "orders".into(), 0), None));
    let tail = vec![tombstone, commits(HISTORY_END + 1, NO_PRODUCER, "h", &[(0, 21)])];

    // Compaction has removed the tombstone, and the commit that it deletes.
    Replica::open(&disk, NEVER)?.replicate(&tail[1..])?;
    rewrite_first_segment(&disk, &short_history()[1..FIRST_SEGMENT_BATCHES])?;
    assert!(is_replayed(&disk, &[short_history(), tail].concat(), "after the compaction")?);
    Ok(())
}

#[test]
fn a_checkpoint_whose_segment_is_compacted_is_written_again_and_passes_verify() -> Outcome {
    let disk = written(ALWAYS)?;
    let replica = Replica::open(&disk, ALWAYS)?;
    let tail = vec![marker(HISTORY_END, OPEN_PRODUCER, COMMIT)];
    replica.append(&tail)?;
    let history = [short_history(), tail].concat();
    replica.check(&history, "before the compaction")?;
    replica.store.close()?;

    let replica = Replica::open_warm(&disk, ALWAYS)?;
    replica.topic.compact()?;
    replica.check(&history, "after the compaction")?;
    replica.store.close()?;
    assert_eq!(replica.observed.loads.load(SeqCst), 1);
    assert_eq!(replica.observed.checkpoints.load(SeqCst), 1);

    // The log has one segment now. A store that had replayed it would write another checkpoint.
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.check(&history, "after a restart")?;
    replica.store.close()?;
    assert_eq!(replica.observed.checkpoints.load(SeqCst), 0);

    let report = Verify::open(Arc::new(disk), [DIR])?.run(&AtomicBool::new(false), &mut |_| {})?;
    let findings = format!("{:?}", Vec::from_iter(report.all_findings()));
    assert!(!findings.contains("redrive-offsets"), "{findings}");
    Ok(())
}

#[test]
fn a_checkpoint_that_cannot_be_written_leaves_no_file_and_fails_nothing() -> Outcome {
    let disk = CrashStorage::new(0);
    let replica = Replica::open(&disk, ALWAYS)?;
    replica.observed.fails_checkpoints.store(true, SeqCst);
    replica.append(&short_history())?;
    replica.check(&short_history(), "on a full disk")?;
    replica.store.close()?;
    assert_eq!([disk.content(CHECKPOINT), disk.content(format!("{CHECKPOINT}.tmp"))], [None, None]);
    Ok(())
}
