//! `redrive compact`: refusals and interruptions, which must leave no files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_tests::logs::{BatchSpec, RecordSpec, SegmentFile, TransactionValue, write_partition};
use redrive_tests::scale::scratch_dir;
use serde_json::{Value, json};

use crate::common::{
    EMPTY, ONGOING, batches, command, finish, hold, listing, mark_clean_shutdown, states, topic_partitions,
    value, wait_for, write_file, write_log, write_topic,
};
use crate::compact::{compact, figures, state, text};
use crate::read_latest::batch;

/// Checks that a command fails with `code` and a message containing `part`, and changes nothing in `dir`.
#[track_caller]
fn assert_refused(dir: &Path, command: &mut Command, code: i32, part: &str) {
    let before = state(dir);
    let run = finish(command);
    run.warns(part);
    run.expect(code);
    assert!(before == state(dir), "{command:?} changed something");
}

#[test]
fn an_output_that_is_occupied_or_inside_the_input_is_refused() {
    let dir = scratch_dir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let root = path("data");
    write_log(&root, 0, &states(&[("a", EMPTY)]));
    fs::create_dir(path("full")).unwrap();
    write_file(path("full/file"), "x");
    fs::create_dir(root.join("empty")).unwrap();
    symlink(&root, path("link")).expect("a link");
    symlink(root.join("__transaction_state-0"), path("deep")).expect("a link");
    symlink(path("absent"), path("nowhere")).expect("a link");

    // The target of a symlinked partition counts as inside.
    fs::create_dir(path("elsewhere")).unwrap();
    symlink(path("elsewhere"), root.join("orders-0")).expect("a link");

    let into = |out: &Path| {
        let mut command = command();
        command.args(["compact", text(&root), "--out", text(out)]).current_dir(&root);
        command
    };
    for out in [
        root.clone(),
        root.join("copy"),
        root.join("empty"),
        root.join("__transaction_state-0/copy"),
        path("link/copy"),
        path("deep/copy"),
        path("elsewhere/copy"),
        path("full/../data/copy"),
        PathBuf::from("copy"),
        PathBuf::from("/proc/self/cwd/copy"),
    ] {
        assert_refused(dir.path(), &mut into(&out), 2, "choose a path outside it");
    }

    for out in ["full", "full/file", "nowhere", "absent/copy"] {
        assert_refused(dir.path(), &mut into(&path(out)), 3, "redrive: ");
    }
    let mut partition = command();
    partition.args(["compact", "--dry-run", text(&root.join("__transaction_state-0"))]);
    assert_refused(dir.path(), &mut partition, 2, "is the directory of one partition");

    for (args, code, part) in [
        (&["--dry-run", "--out", "x"][..], 2, "cannot be used with"),
        (&[], 2, "required"),
        (&["--dry-run", "--partition", "7"], 3, "no partition 7 of topic"),
        (&["--dry-run", "--topic", "payments"], 3, "\"payments\""),
    ] {
        assert_refused(dir.path(), command().args(["compact", text(&root)]).args(args), code, part);
    }

    // A running broker allows only a dry run.
    let lock = hold(&root);
    assert_refused(dir.path(), &mut into(&path("copy")), 3, "stop it before making a copy");
    compact(&root, &["--dry-run"]).expect(0);
    drop(lock);
}

#[test]
#[ignore = "needs user namespaces; run by .ci/run external"]
fn a_bind_mount_of_the_input_is_refused_and_other_mounts_are_accepted() {
    let probe = "--map-root-user --mount mount -t tmpfs none /tmp";
    let may_mount = Command::new("unshare").args(probe.split(' ')).output();
    assert!(may_mount.is_ok_and(|run| run.status.success()), "this test needs to mount in a namespace");

    let dir = scratch_dir().unwrap();
    let root = dir.path().join("data");
    write_log(&root, 0, &states(&[("a", EMPTY)]));
    let mount_point = dir.path().join("mount");
    fs::create_dir(&mount_point).unwrap();

    // The script mounts and then compacts. In it, $1 is the input, $2 the mount point and $3 the command.
    let mounted = |mount: &str, out: &str| {
        let script = format!("mount {mount} && exec \"$3\" compact \"$1\" --out \"$2{out}\"");
        let mut unshare = Command::new("unshare");
        unshare.args([
            "--map-root-user",
            "--mount",
            "sh",
            "-c",
            &script,
            "sh",
            text(&root),
            text(&mount_point),
        ]);
        unshare.arg(env!("CARGO_BIN_EXE_redrive"));
        unshare
    };

    for bound in ["\"$1\" \"$2\"", "\"$1/__transaction_state-0\" \"$2\""] {
        let mut unshare = mounted(&format!("--bind {bound}"), "/copy");
        assert_refused(dir.path(), &mut unshare, 2, "choose a path outside it");
    }
    for mount in ["-t tmpfs none \"$2\"", "-t tmpfs none \"$2\" && mkdir -m 0 \"$2/lost+found\""] {
        finish(&mut mounted(mount, "")).expect(0);
        finish(&mut mounted(mount, "/copy")).expect(0);
    }

    // A bind mount has the device number of its parent.
    finish(&mut mounted("--bind \"$2\" \"$2\"", "")).expect(0);
    assert!(mount_point.join("__transaction_state-0").is_dir());
}

/// Checks that one partition is refused with its reason, the others are reported, and no copy is made.
#[track_caller]
fn uncleanable(dir: &Path, args: &[&str], kind: &str, part: &str) -> Value {
    let root = dir.join("data");
    // A limit is no problem in the data.
    let code = if kind == "config" { 3 } else { 1 };
    let before = state(dir);
    let run = compact(&root, &[args, &["--dry-run"]].concat()).expect(code);
    run.prints("  refused: ");
    run.prints(part);

    let dry = compact(&root, &[args, &["--dry-run", "--format", "json"]].concat()).expect(code).json();
    let out = dir.join("out");
    let run =
        compact(&root, &[args, &["--out", text(&out), "--accept-data-loss", "--format", "json"]].concat())
            .expect(code);
    run.warns("no copy was made");
    assert!(before == state(dir), "something was changed");
    assert_eq!(figures(&run.json()), figures(&dry));

    let partitions = figures(&dry);
    let refused: Vec<_> = partitions.iter().filter(|one| one["outcome"] == "refused").collect();
    let [refused] = refused[..] else { panic!("{dry}") };
    assert_eq!(refused["error"]["kind"], json!(kind), "{dry}");
    assert_eq!(dry["partitionsRefused"], 1, "{dry}");
    refused["error"].clone()
}

#[test]
fn a_corrupt_keyless_or_oversized_partition_is_refused() {
    let dir = scratch_dir().unwrap();
    let root = dir.path().join("data");
    let log = states(&[("a", ONGOING), ("b", EMPTY), ("a", EMPTY)]);
    write_log(&root, 0, &log);
    let mut damaged = log.clone();
    damaged[1].crc_flip = 1;
    write_log(&root, 1, &damaged);
    let error = uncleanable(dir.path(), &[], "corrupt", "CRC");
    assert_eq!(error["offset"], 1);
    assert_eq!(error["position"], json!(log[0].encode().len()));

    // A valid record whose value a coordinator cannot decode.
    let mut undecodable = log.clone();
    undecodable[1].records[0].value = Some(vec![0, 0, 7]);
    write_log(&root, 1, &undecodable);
    uncleanable(dir.path(), &[], "corrupt", "value of the record at offset 1");
    fs::remove_dir_all(root.join("__transaction_state-1")).expect("removed");

    // A data topic with a record that has no key.
    let no_key = RecordSpec { key: None, value: Some(b"x".to_vec()), ..RecordSpec::default() };
    let keyed = batch(0, None, "k=x k=y");
    let no_key = BatchSpec { base_offset: 2, records: vec![no_key], ..BatchSpec::default() };
    write_topic(&root, "orders-0", &[keyed.clone(), no_key]);
    write_topic(&root, "orders-1", std::slice::from_ref(&keyed));
    uncleanable(dir.path(), &["--topic", "orders"], "corrupt", "record at offset 2 has no key");
    compact(&root, &["--topic", "orders", "--partition", "1", "--dry-run"]).expect(0);

    // Corruption in a data partition, which replay does not read.
    let segment = |base_offset: i64, batch: &BatchSpec| SegmentFile {
        base_offset,
        bytes: BatchSpec { base_offset, ..batch.clone() }.encode(),
    };
    let damaged = BatchSpec { crc_flip: 1, ..keyed.clone() };
    write_partition(&root.join("sums-0"), &[segment(0, &damaged), segment(2, &keyed)]).expect("written");
    uncleanable(dir.path(), &["--topic", "sums"], "needs-recovery", "recover");
    mark_clean_shutdown(&root);

    // Two keys exceed the load factor of a map with two slots.
    write_topic(&root, "keys-0", &log);
    uncleanable(
        dir.path(),
        &["--topic", "keys", "--dedupe-buffer-size", "43"],
        "config",
        "--dedupe-buffer-size",
    );
    compact(&root, &["--topic", "keys", "--dry-run", "--dedupe-buffer-size", "100"]).expect(0);
}

#[test]
fn symlinks_in_the_input_are_not_written_through() {
    let dir = scratch_dir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let log = states(&[("a", ONGOING), ("b", EMPTY), ("a", EMPTY)]);
    let segment = write_log(&path("data"), 0, &log);

    // A symlinked segment, with its target inside or outside the log directory.
    for target in [path("data/moved"), path("moved")] {
        fs::rename(&segment, &target).expect("renamed");
        symlink(&target, &segment).expect("a link");
        uncleanable(dir.path(), &[], "not-read", "belongs to the log");
        fs::rename(&target, &segment).expect("renamed");
    }

    // A symlinked partition is copied as a plain directory.
    fs::remove_dir_all(path("data/__transaction_state-0")).expect("removed");
    write_log(&path("data"), 2, &log);
    write_log(&path("outside"), 1, &log);
    symlink(path("outside/__transaction_state-1"), path("data/__transaction_state-1")).expect("a link");
    let before = state(&path("outside"));
    compact(&path("data"), &["--out", text(&path("copy"))]).expect(0);
    assert!(before == state(&path("outside")) && !path("copy/__transaction_state-1").is_symlink());

    fs::remove_file(path("data/__transaction_state-1")).expect("removed");

    // Files other than segments.
    for name in
        ["meta.properties", "replication-offset-checkpoint", "__transaction_state-2/partition.metadata"]
    {
        write_file(path("outside.txt"), "0\n0\n");
        symlink(path("outside.txt"), path("data").join(name)).expect("a link");
        let mut command = command();
        command.args(["compact", text(&path("data")), "--out", text(&path("new"))]);
        assert_refused(dir.path(), &mut command, 1, "not a regular file");

        fs::remove_file(path("data").join(name)).expect("removed");
    }
    // A symlinked output is followed.
    fs::create_dir(path("empty")).unwrap();
    symlink(path("empty"), path("link")).expect("a link");
    compact(&path("data"), &["--out", text(&path("link"))]).expect(0);
    assert!(path("link").is_symlink() && path("empty/__transaction_state-2").is_dir());
}

/// Writes a log of few, large records, so that planning its compaction is short and copying it is long.
fn write_slow_to_copy(root: &Path) {
    let topic = topic_partitions(&[b'x'; 4_000], [0]);
    let value = TransactionValue { partitions: Some(vec![topic]), ..value(ONGOING) };
    let ids: Vec<Vec<u8>> = (0..4_000).map(|id| format!("id-{id}").into_bytes()).collect();
    let records: Vec<_> = ids.iter().map(|id| (&id[..], Some(value.clone()))).collect();
    let segment = write_log(root, 0, &batches(&records));

    for partition in 1..redrive_tests::scale::scaled(6, 16) {
        let copy = root.join(format!("__transaction_state-{partition}"));
        fs::create_dir(&copy).unwrap();
        fs::hard_link(&segment, copy.join(segment.file_name().expect("a name"))).expect("a link");
    }
    write_file(root.join(".lock"), "");
}

#[test]
fn an_interrupted_copy_leaves_no_files() {
    // On disk, so that the copy lasts long enough to be interrupted.
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("data");
    write_slow_to_copy(&root);

    let entries = || fs::read_dir(dir.path()).unwrap().count();
    let out = dir.path().join("out");
    let new_file = root.join("recovery-point-offset-checkpoint.tmp");
    let held = Mutex::new(None);

    // Starts a copy, disturbs it once its staging directory exists, and undoes the disturbance. Returns the output, or
    // `None` if the copy finished anyway.
    let attempt = |interrupt: &dyn Fn(Pid)| {
        let child = command()
            .args(["compact", text(&root), "--threads", "1", "--out", text(&out)])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("a process");
        wait_for("work in progress", || entries() > 1);
        interrupt(Pid::from_raw(child.id().cast_signed()));
        let output = child.wait_with_output().expect("an end");

        drop(held.lock().expect("no panic").take());
        let _ = fs::remove_file(&new_file);
        let has_finished = fs::remove_dir_all(&out).is_ok();
        (!has_finished).then_some(output)
    };
    let interrupt_with = |interrupt: &dyn Fn(Pid)| {
        // On a busy machine, the copy can finish before this thread interrupts it.
        let output = (0..5).find_map(|_| attempt(interrupt)).expect("a copy that has left no output");
        assert_eq!(entries(), 1);
        (output.status.code(), String::from_utf8(output.stderr).expect("text"))
    };

    let before = listing(dir.path());
    let interrupted = interrupt_with(&|process| {
        // Repeated interrupts must not skip the cleanup.
        for _ in 0..20 {
            let _ = kill(process, Signal::SIGINT);
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    assert_eq!(interrupted, (Some(130), "redrive: interrupted\n".to_owned()));
    assert!(before == listing(dir.path()), "something was changed");

    // A broker starts during the copy: it either still holds the lock, or has created a file.
    let takes_lock = || *held.lock().expect("no panic") = Some(hold(&root));
    let creates_file = || fs::write(&new_file, "").expect("a file");
    for starts in [&takes_lock as &dyn Fn(), &creates_file] {
        let (code, stderr) = interrupt_with(&|_| starts());
        assert!(code == Some(3) && stderr.contains("changed during the copy"), "{code:?}, {stderr}");
    }
}
