//! `list`: its row writer, its parallel pages, and the options that it shares with `replay`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use redrive::replay::CpuPath;
use redrive_tests::corpus;
use redrive_tests::logs::TransactionValue;
use redrive_tests::scale::scaled;
use redrive_tools::internals::{Row, write_line};

use crate::common::{
    COMPLETE_ABORT, COMPLETE_COMMIT, EMPTY, ONGOING, PREPARE_ABORT, PREPARE_COMMIT, batches, command, hold,
    redrive, redrive_in, states, topic_partitions, value, write_file, write_log,
};

/// Combines edge cases of each field, which cycle with different periods.
fn record(n: usize) -> (Vec<u8>, TransactionValue) {
    let names: [&[u8]; 7] = [b"z", b"a,", b"", b"\"\\", "é\u{202e}".as_bytes(), b"\x7f", b"\xff"];
    let numbers = [-1, 0, 9, 10, -2, 99, 100_000_000, i64::MIN, i64::MAX, 1_700_000_000_000, 32_767];
    let number = |step: usize| numbers[n / step % numbers.len()];
    let partition_ids = [7, 0, 7, i32::MAX, -1];

    // Up to four topics, of which the fourth repeats the name of the first. Each has a prefix of the partition ids.
    let topics = (0..n % 5).map(|index| {
        let name = names[(n / names.len() + index % 3) % names.len()];
        let partitions = (n / 5 + index) % (partition_ids.len() + 1);
        topic_partitions(name, partition_ids[..partitions].to_vec())
    });

    // Up to three tags: the previous and next producer ids, and for one record in 13 an unknown tag.
    let tag_count = n % 13 / 4;
    let tags =
        [0, 1, 9].into_iter().take(tag_count).map(|tag| (tag, number(3 + tag as usize).to_be_bytes().into()));

    let statuses = [EMPTY, ONGOING, PREPARE_COMMIT, PREPARE_ABORT, COMPLETE_COMMIT, COMPLETE_ABORT];
    let value = TransactionValue {
        producer_id: number(1),
        producer_epoch: number(2) as i16,
        start_timestamp_ms: number(5),
        last_update_timestamp_ms: number(6),
        partitions: Some(topics.collect()),
        tags: tags.collect(),
        ..value(statuses[n % statuses.len()])
    };

    // `n` makes the id unique. The last byte cycles through ASCII, including the control characters.
    let suffix = [b'0' + (n % 3) as u8, (n % 127) as u8];
    let id = [names[n % names.len()], n.to_string().as_bytes(), &suffix].concat();
    (id, value)
}

#[test]
fn rows_match_serde_json_across_pages_threads_and_limits() {
    let root = tempfile::tempdir().unwrap();
    for (partition, rows) in (0..).zip([0, 999, 1, 8500, 0, 700]) {
        let records: Vec<_> = (0..rows).map(record).collect();
        let records: Vec<_> = records.iter().map(|(id, value)| (&id[..], Some(value.clone()))).collect();
        write_log(root.path(), partition, &batches(&records));
    }

    // The expected rows come from serde_json, in the order of partition and id.
    let mut expected = Vec::new();
    for (partition, map) in (0..).zip(redrive::replay(root.path()).unwrap().run().unwrap().maps()) {
        let mut entries: Vec<_> = map.iter().map(Result::unwrap).collect();
        entries.sort_by_cached_key(|entry| entry.id().into_owned());
        for entry in &entries {
            write_line(&mut expected, &Row::new(partition, entry).unwrap()).unwrap();
        }
    }

    let expected: Vec<_> = str::from_utf8(&expected).unwrap().lines().collect();
    assert_eq!(expected.len(), 10_200);
    for (threads, limit) in
        [("1", 10_200), ("3", 10_200), ("2", 1000), ("2", 1001), ("2", 0)].into_iter().skip(scaled(1, 0))
    {
        let line = format!("list . --threads {threads} --limit {limit}");
        let list = |format| redrive_in(&root, &format!("{line} --format {format}")).expect(0);
        let lines = list("ndjson");
        assert_eq!(lines.text().lines().count(), limit);
        lines.text().lines().zip(&expected).for_each(|(line, expected)| assert_eq!(line, *expected));
        assert!(list("json").text().ends_with(&format!(":[{}]}}\n", expected[..limit].join(","))));

        // Each page of 1,000 rows adds a heading and a blank line. The last line has the count.
        assert_eq!(list("text").text().lines().count(), limit + 2 * limit.div_ceil(1000) + 1);
    }
}

#[test]
fn a_printed_range_of_partitions_is_a_filter() {
    let root = tempfile::tempdir().unwrap();
    let on = |name, id| {
        Some(TransactionValue { partitions: Some(vec![topic_partitions(name, [id])]), ..value(ONGOING) })
    };
    let records = [(&b"a"[..], on(b"t", 1)), (b"b", on(b"t", 4)), (b"c", on(b"t", 7)), (b"d", on(b"t-1", 5))];
    write_log(root.path(), 0, &batches(&records));

    // The expected ids are one letter each. `t-1-5` is partition 5 of the topic `t-1`.
    for (filter, expected) in [("t-0-2,7", "ac"), ("t-1,3-5", "ab"), ("t-1-5", "d"), ("t-7 t-1-5", "cd")] {
        let run =
            redrive(["list", root.path().to_str().unwrap(), "--format=ndjson", "--topic-partition", filter]);
        let ids: String =
            run.expect(0).lines().iter().map(|row| row["transactionalId"].as_str().unwrap()).collect();
        assert_eq!(ids, expected, "{filter}");
    }
}

#[test]
fn a_previous_producer_id_points_to_its_transactional_id() {
    let case = corpus::case("txn-state-rotation");
    let run = redrive(["list", case.data_dirs[0].to_str().unwrap(), "--producer-id", "6"]).expect(0);
    run.warns("6 is the previous producer id of rot-commit-done");
}

#[test]
fn each_cpu_path_is_named_or_refused() {
    let case = corpus::case("txn-state-prepared");
    let run = |command, cpu: &str, format| {
        redrive([command, case.data_dirs[0].to_str().unwrap(), "--cpu", cpu, "--format", format])
    };
    let expected = run("list", "AUTO", "json").expect(0).json();
    for path in CpuPath::ALL.into_iter().filter(|path| *path != CpuPath::Auto) {
        let name = path.name();
        if path.is_supported() {
            assert_eq!(run("list", name, "json").expect(0).json(), expected);
            assert_eq!(run("replay", name, "json").expect(0).json()["cpu"], name);
            run("replay", name, "text").expect(0).prints(&format!("cpu: {name}"));
        } else {
            run("replay", name, "text").expect(2).warns("does not support it");
        }
    }
}

#[test]
fn a_partition_that_is_compacted_during_the_output_is_loaded_again() {
    let root = tempfile::tempdir().unwrap();
    let ids: Vec<_> = (0..12_000).map(|n| n.to_string()).collect();
    write_log(
        root.path(),
        0,
        &batches(&ids.iter().map(|id| (id.as_bytes(), Some(value(COMPLETE_COMMIT)))).collect::<Vec<_>>()),
    );
    let log = states(&[("last", ONGOING), ("last", COMPLETE_COMMIT)]);
    let segment = write_log(root.path(), 1, &log);
    let _lock = hold(root.path());

    let args = ["list", root.path().to_str().unwrap(), "--threads=1", "--format=ndjson"];
    let mut child = command().args(args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);

    // The full pipe now blocks the command in partition 0.
    lines.next();
    write_file(segment.with_extension("log.cleaned"), log[1].encode());
    fs::rename(segment.with_extension("log.cleaned"), &segment).unwrap();
    let last = lines.last().unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert!(last.starts_with(r#"{"partition":1,"offset":1,"#), "{last}");
}
