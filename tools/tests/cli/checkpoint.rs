//! `redrive checkpoint` and `--checkpoint`.

use crate::common::{
    COMPLETE_COMMIT, ONGOING, PREPARE_COMMIT, batches, files, redrive, value, write_file, write_log,
};

#[test]
fn commands_give_the_same_output_with_a_checkpoint_and_leave_the_log_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("logs");
    let cache = dir.path().join("cache");
    let records = [
        (&b"a"[..], Some(value(PREPARE_COMMIT))),
        (b"b", Some(value(ONGOING))),
        (b"c", Some(value(COMPLETE_COMMIT))),
        (b"b", None),
    ];
    write_log(&root, 0, &batches(&records));
    write_file(root.join("replication-offset-checkpoint"), "0\n1\n__transaction_state 0 3\n");
    let before = files(&root);
    let log = root.to_str().unwrap();
    let out = cache.to_str().unwrap();

    let written = redrive(["checkpoint", log, "--out", out, "--format", "json"]).expect(0).json();
    assert_eq!(written["partitions"][0]["endOffset"], 3, "the last record is not replicated");
    let replay =
        |location| redrive(["replay", log, "--checkpoint", location, "--format", "json"]).expect(0).json();
    let cached = &replay(out)["partitions"][0];
    let full = &replay("off")["partitions"][0];
    assert_eq!(cached["checkpoint"]["used"], true);
    assert!(full.get("checkpoint").is_none());

    for field in ["ids", "records", "bytes", "byState", "liveBytes", "logEndOffset"] {
        assert_eq!(cached[field], full[field], "{field}");
    }
    assert_eq!(replay("auto")["partitions"][0]["checkpoint"]["rejected"], "there is no checkpoint file");

    // The first round ends by corrupting the checkpoint, which the second round must ignore.
    for note in ["used 1 of 1 checkpoints", "the file is corrupt"] {
        for command in [&["list", log][..], &["list", log, "--state", "Ongoing"], &["describe", log, "a"]] {
            let run = redrive([command, &["--checkpoint", out]].concat()).expect(0);
            assert_eq!(run.text(), redrive(command).text());
            run.warns(note);
        }
        write_file(cache.join("__transaction_state-0.checkpoint"), "junk");
    }

    // Bad usage: a checkpoint inside the log directory, of a lenient load, or in a directory that does not exist.
    redrive(["checkpoint", log, "--out", &format!("{log}/new/cache")]).expect(2);
    redrive(["checkpoint", log, "--out", out, "--lenient"]).expect(2);
    redrive(["list", log, "--checkpoint", &format!("{out}-typo")]).expect(2);
    assert_eq!(files(&root), before);
}
