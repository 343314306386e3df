//! `redrive generate` as a command: output, exit status, Ctrl-C.

use std::fs;

use redrive_tests::scale::scratch_dir;

use crate::common::{redrive, redrive_in, write_file};

#[test]
fn the_summary_equals_the_counts_of_a_replay() {
    let root = scratch_dir().unwrap();
    let out = root.path().join("out");
    let out = out.to_str().unwrap();
    let shape = "--ids 300 --partitions 4 --now 1700000000000 --gaps 0.2";
    let run = redrive_in(&root, &format!("generate update-heavy --out out {shape} --format json")).expect(0);
    let summary = run.json();
    let found = redrive(["replay", out, "--format", "json"]).expect(0).json();
    assert!(run.stderr.is_empty(), "{}", run.stderr);

    for field in ["topic", "bytes", "batches", "records", "ids", "tombstones", "byState"] {
        assert_eq!(summary[field], found[field], "{field}");
    }
    assert_eq!(summary["seed"], 1);
    assert_eq!(summary["nowMs"], 1_700_000_000_000u64);

    for (summary, found) in
        summary["partitions"].as_array().unwrap().iter().zip(found["partitions"].as_array().unwrap())
    {
        for field in ["partition", "logEndOffset", "segments", "records", "gaps", "gapOffsets", "liveBytes"] {
            assert_eq!(summary[field], found[field], "{field}");
        }
    }

    // `--into` detects the partition count.
    let into = |options: &str| {
        let start = ["generate", "--accept-data-loss", "--into", out];
        redrive(start.into_iter().chain(options.split(' '))).expect(0)
    };
    let lines = into("flink --ids 50 --seed 9 --format ndjson").lines();
    assert_eq!(lines.len(), 4);

    let text = into("streams --ids 5 --transactions 3");
    text.prints("streams · seed 1 · 4 partitions");
}

#[test]
fn bad_usage_exits_with_2_and_an_unusable_directory_with_3() {
    let root = scratch_dir().unwrap();
    let here = root.path().to_str().unwrap();
    for args in [
        vec!["generate", "streams"],
        vec!["generate", "streams", "--out", here, "--into", here],
        vec!["generate", "unknown", "--out", here],
        vec!["generate", "streams", "--out", here, "--ids", "1", "--bytes", "1M"],
        vec!["generate", "streams", "--out", here, "--partitions", "201"],
        vec!["generate", "streams", "--out", here, "--gaps", "2"],
        vec!["generate", "flink", "--out", here, "--transactions", "2"],
        vec!["generate", "streams", "--out", here, "--segment-bytes", "2G"],
    ] {
        let run = redrive(&args).expect(2);
        assert!(run.stdout.is_empty() && !run.stderr.is_empty(), "{args:?}");
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);

    let absent = root.path().join("absent");
    redrive(["generate", "streams", "--into", absent.to_str().unwrap()]).expect(3);
    redrive(["generate", "streams", "--into", here]).expect(3);
    write_file(root.path().join("x"), "x");
    let run = redrive(["generate", "streams", "--out", here]).expect(3);
    assert_eq!(run.stderr.lines().count(), 1, "{}", run.stderr);
}

/// Runs `generate --coordinator group` at a fixed time, and returns its JSON.
fn generate_offsets(options: &str, target: [&str; 2]) -> serde_json::Value {
    let common = ["generate", "--coordinator=group", "--now=1700000000000", "--format=json"];
    redrive(common.into_iter().chain(options.split(' ')).chain(target)).expect(0).json()
}

#[test]
fn generated_offsets_verify_and_equal_the_counts_of_a_replay() {
    for (options, keys) in [
        ("update-heavy --ids=1234 --tombstones=0.2 --segment-bytes=20k", 1234),
        ("streams --ids=700 --transactions=3 --window=5 --no-topic-ids --segment-bytes=20k", 700),
        ("flink --ids=3 --transactional=0.5 --metadata-bytes=200 --group-keys=2", 3),
        ("distinct --ids=1", 1),
    ] {
        let root = scratch_dir().unwrap();
        let out = root.path().join("out");
        let summary =
            generate_offsets(&format!("{options} --partitions=3"), ["--out", out.to_str().unwrap()]);
        assert_eq!(summary["topic"], "__consumer_offsets");
        assert_eq!(summary["ids"].as_u64().unwrap() + summary["tombstones"].as_u64().unwrap(), keys);

        let loaded = redrive::replay(&out).unwrap().run_offsets().unwrap();
        for (number, (found, written)) in
            (0..).zip(loaded.partitions.iter().zip(summary["partitions"].as_array().unwrap()))
        {
            let (map, stats) = found.result.as_ref().unwrap();
            let counts = [stats.bytes, stats.batches, stats.records, stats.tombstones, map.counts().offsets];
            assert_eq!(
                counts,
                ["bytes", "batches", "records", "tombstones", "ids"]
                    .map(|name| written[name].as_u64().unwrap())
            );
            assert!(map.open_transactions().is_empty());
            assert!(!options.starts_with("streams") || map.counts().transactional_records == stats.records);
            let home = |id: &str| redrive::offsets_log::partition_for(id.as_bytes(), 3.try_into().unwrap());
            assert!(map.groups().all(|group| home(&group.id) == number));
        }
        redrive(["verify", out.to_str().unwrap()]).expect(0);
    }
}

#[test]
fn a_generated_group_reads_topics_of_the_given_number_of_partitions() {
    let root = scratch_dir().unwrap();
    let out = root.path().join("out");
    let options = "distinct --ids=3 --topic-partitions=2 --partitions=1";
    generate_offsets(options, ["--out", out.to_str().unwrap()]);
    let loaded = redrive::replay(&out).unwrap().run_offsets().unwrap();
    let group = loaded.maps().flat_map(|map| map.groups()).next().unwrap();
    let keys = Vec::from_iter(group.offsets.iter().map(|offset| (&offset.topic[..], offset.partition)));
    assert_eq!(keys, [("events-0000", 0), ("events-0000", 1), ("events-0001", 0)]);
}

#[test]
fn generated_offsets_have_the_requested_size_on_any_number_of_threads() {
    let root = scratch_dir().unwrap();
    let [one, three] = [1, 3].map(|threads| {
        let out = root.path().join(format!("out-{threads}"));
        let options = format!("streams --bytes=1000000 --partitions=4 --threads={threads}");
        let bytes = generate_offsets(&options, ["--out", out.to_str().unwrap()])["bytes"].as_u64().unwrap();
        assert!((970_000..1_030_000).contains(&bytes), "{bytes}");
        Vec::from_iter(crate::common::files(&out).into_values())
    });
    assert!(one == three);
}

#[test]
fn generating_offsets_into_a_broker_replaces_its_groups_and_keeps_a_backup() {
    let root = scratch_dir().unwrap();
    let data = redrive_tests::corpus::offsets_cases()[1].copy_to(root.path()).unwrap().remove(0);
    let offsets = |dir| -> u64 {
        let loaded = redrive::replay(dir).unwrap().run_offsets().unwrap();
        loaded.maps().map(|map| map.counts().offsets).sum()
    };
    generate_offsets("streams --ids=500 --accept-data-loss", ["--into", data.to_str().unwrap()]);

    // The backup has the 286 offsets of the corpus case.
    assert_eq!([data, root.path().join("data.redrive-backup.1")].map(offsets), [500, 286]);
}

#[test]
fn an_option_of_the_other_log_is_refused() {
    let root = scratch_dir().unwrap();
    for (options, message) in [
        ("--coordinator=group --aborts=0.1", "--aborts needs --coordinator transaction"),
        ("--batch-records=5", "--batch-records needs --coordinator group"),
        ("--coordinator=both", "generate writes one log"),
        ("--coordinator=group --transactional=2", "a share must be from 0 to 1"),
        ("--coordinator=group --batch-records=10001", "at most 10000 records"),
    ] {
        let common = ["generate", "streams", "--out", root.path().to_str().unwrap()];
        redrive(common.into_iter().chain(options.split(' '))).expect(2).warns(message);
    }
}
