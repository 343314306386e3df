//! Each file of a crashed directory is damaged in turn. With its [journal](super::journal), the store then opens complete
//! or not at all.

use std::path::Path;

use redrive::batch::BatchFrame;
use redrive::testing::CrashStorage;
use redrive::{Store, TopicConfig};
use redrive_tests::scale::scaled;

use super::image::{Image, capture, is_journal, is_segment, kill, lose_power, restore};
use super::journal::{check_refusal, commit_numbers, numbers, read_orders};
use super::support::{DIR, Outcome, quiet, values};

/// The commits that must survive. One more follows them, whose damage may be taken for a torn tail.
const ACKNOWLEDGED: usize = 40;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Damage {
    Flip,
    Truncate,
    Delete,
    /// The file gets its contents from [`Crashed::earlier`].
    RollBack,
}

/// A linear congruential generator.
struct Random(u64);

impl Random {
    /// A limit of 0, as for an empty file, gives 0.
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit.max(1)
    }
}

/// A crashed directory, before any damage.
struct Crashed {
    image: Image,
    /// The files after the first `earlier_commits`.
    earlier: Image,
    earlier_commits: usize,
    /// Whether the topic `other` was added after those commits. It has a batch that bypassed the journal,
    /// and a compacted segment.
    has_other_topic: bool,
}

impl Crashed {
    /// Any four seeds in a row combine both journal sizes with a kill and with a power loss.
    fn new(seed: u64, random: &mut Random) -> Outcome<Self> {
        let journal_bytes = [4 << 20, 6000, 6000, 4 << 20][seed as usize % 4];
        let loses_power = seed % 2 == 1;
        let has_other_topic = seed % 3 == 1;

        let storage = CrashStorage::new(seed);
        let store = quiet(&storage)
            .set("redrive.journal.file.bytes", journal_bytes)
            .set("transaction.state.log.segment.bytes", 8000)
            .set("log.cleaner.threads", 0)
            .open(DIR)?;
        let orders = store.topic("orders", TopicConfig::partitions(2).set("segment.bytes", 2500))?;

        let earlier_commits = 1 + random.below(ACKNOWLEDGED - 1);
        commit_numbers(&store, &orders, 0..earlier_commits)?;
        let earlier = capture(&storage);

        if has_other_topic {
            let other = store.topic("other", TopicConfig::partitions(1).compacted())?;
            other.append(0, "key", vec![1; 70_000])?;
            other.append(0, "key", [1])?;
            other.compact()?;
            other.append(0, "key", vec![1; 70_000])?;
        }
        commit_numbers(&store, &orders, earlier_commits..ACKNOWLEDGED + 1)?;

        if loses_power {
            lose_power(&storage, &store, seed);
        } else {
            kill(&storage, &store);
        }
        let mut image = capture(&storage);
        image.remove(Path::new("redrive-reserve"));
        Ok(Self { image, earlier, earlier_commits, has_other_topic })
    }

    /// The contents of a file after some damage, or `None` if it is gone.
    fn damaged_file(&self, path: &Path, damage: Damage, random: &mut Random) -> Option<Vec<u8>> {
        let mut bytes = self.image[path].clone();
        // Trailing zeros are unused space.
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |last| last + 1);

        match damage {
            Damage::Flip => {
                if let Some(byte) = bytes.get_mut(random.below(used)) {
                    *byte ^= 1 << random.below(8);
                }
            }
            Damage::Truncate => bytes.truncate(random.below(used)),
            Damage::Delete => return None,
            Damage::RollBack => return self.earlier.get(path).cloned(),
        }
        Some(bytes)
    }

    /// Whether any segment continues with an intact batch after its earlier end.
    fn has_later_batch(&self) -> bool {
        self.image.iter().filter(|(path, _)| is_segment(path)).any(|(path, bytes)| {
            let earlier_end = self.earlier.get(path).map_or(0, Vec::len);
            let later = bytes.get(earlier_end..).unwrap_or_default();
            BatchFrame::parse(later).is_ok_and(|(frame, _)| frame.verify().is_ok())
        })
    }

    /// Checks a store that has opened despite damage to `path`.
    fn check_complete(&self, store: &Store, path: &Path, damage: Damage, case: &str) -> Outcome {
        // Without a second sync for each commit, nothing can show that such a directory had a later state.
        let looks_earlier = damage == Damage::RollBack && is_journal(path) && !self.has_later_batch();
        let commits_min = if looks_earlier { self.earlier_commits } else { ACKNOWLEDGED };

        let found = read_orders(store).map_err(|error| format!("{case}: {error}"))?;
        let has_commits = |count| found == [numbers(count), numbers(count)];
        assert!(has_commits(commits_min) || has_commits(ACKNOWLEDGED + 1), "{case}: {found:?}");

        let other_records = store.get_topic("other").map(|other| values(&other, 0).len());
        if !looks_earlier {
            assert_eq!(other_records, self.has_other_topic.then_some(2), "{case}");
        }
        Ok(())
    }
}

#[test]
fn each_damaged_file_of_a_crashed_directory_loses_nothing_or_is_refused() -> Outcome {
    let mut opened = 0;
    let mut refused = 0;
    for seed in 0..scaled(2, 60) {
        let mut random = Random(seed);
        let crashed = Crashed::new(seed, &mut random)?;

        for (path, bytes) in &crashed.image {
            for damage in [Damage::Flip, Damage::Truncate, Damage::Delete, Damage::RollBack] {
                let damaged = crashed.damaged_file(path, damage, &mut random);
                if damaged.as_ref() == Some(bytes) {
                    continue;
                }

                let mut image = crashed.image.clone();
                image.remove(path);
                image.extend(damaged.map(|bytes| (path.clone(), bytes)));
                let storage = restore(&image);

                let case = format!("seed {seed}, {damage:?} {}", path.display());
                match quiet(&storage).open(DIR) {
                    Ok(store) => {
                        crashed.check_complete(&store, path, damage, &case)?;
                        opened += 1;
                    }
                    Err(error) => {
                        check_refusal(&storage, &image, &error)
                            .map_err(|failure| format!("{case}: {failure}"))?;
                        refused += 1;
                    }
                }
            }
        }
    }

    println!("{opened} directories opened complete, {refused} were refused");
    assert!(opened > 50);
    assert!(refused > 30);
    Ok(())
}
