//! `redrive checkpoint` and `--checkpoint`.

use std::fs;

use crate::common::{batches, files, redrive, value, write_log};

#[test]
fn commands_give_the_same_output_with_a_checkpoint_and_leave_the_log_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (root, cache) = (dir.path().join("logs"), dir.path().join("cache"));
    let records = [(&b"a"[..], Some(value(2))), (b"b", Some(value(1))), (b"c", Some(value(4))), (b"b", None)];
    write_log(&root, 0, &batches(&records));
    fs::write(root.join("replication-offset-checkpoint"), "0\n1\n__transaction_state 0 3\n").unwrap();
    let (before, log, out) = (files(&root), root.to_str().unwrap(), cache.to_str().unwrap());

    let written = redrive(["checkpoint", log, "--out", out, "--format", "json"]).expect(0).json();
    assert_eq!(written["partitions"][0]["endOffset"], 3, "the last record is not replicated");
    let replay =
        |location| redrive(["replay", log, "--checkpoint", location, "--format", "json"]).expect(0).json();
    let (cached, full) = (&replay(out)["partitions"][0], &replay("off")["partitions"][0]);
    assert_eq!(cached["checkpoint"]["used"], true);
    assert!(full.get("checkpoint").is_none());
    for field in ["ids", "records", "bytes", "byState", "liveBytes", "logEndOffset"] {
        assert_eq!(cached[field], full[field], "{field}");
    }
    assert_eq!(replay("auto")["partitions"][0]["checkpoint"]["rejected"], "there is no checkpoint file");

    for note in ["used 1 of 1 checkpoints", "the file is corrupt"] {
        for command in [&["list", log][..], &["list", log, "--state", "Ongoing"], &["describe", log, "a"]] {
            let run = redrive([command, &["--checkpoint", out]].concat()).expect(0);
            assert_eq!(run.text(), redrive(command).text());
            assert!(run.stderr.contains(note), "{}", run.stderr);
        }
        fs::write(cache.join("__transaction_state-0.checkpoint"), "junk").unwrap();
    }
    redrive(["checkpoint", log, "--out", &format!("{log}/new/cache")]).expect(2);
    redrive(["checkpoint", log, "--out", out, "--lenient"]).expect(2);
    redrive(["list", log, "--checkpoint", &format!("{out}-typo")]).expect(2);
    assert_eq!(files(&root), before);
}
