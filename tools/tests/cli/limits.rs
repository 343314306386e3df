//! Every command reports a limit as a limit, and lets the user raise that of decompression.

use std::fs;

use redrive_tests::logs::Codec;

use crate::common::{EMPTY, batches, redrive, states, value, write_file, write_log};

#[test]
fn a_batch_over_the_limit_is_not_corruption() {
    let root = tempfile::tempdir().unwrap();
    let mut log = batches(&[(b"a", Some(value(EMPTY))), (&[b'b'; 2000], Some(value(EMPTY)))]);
    log[1].codec = Codec::Gzip;
    write_log(root.path(), 0, &log);

    let mut wrong = Vec::new();
    for command in [
        "replay",
        "replay --lenient",
        "list",
        "profile",
        "profile --lenient",
        "list --lenient",
        "describe a --history",
        "read __transaction_state-0",
        "verify",
        "compact --dry-run",
        "dump --deep-iteration",
        "dump --deep-iteration --format kafka",
    ] {
        // The large batch decompresses to a little over 2,000 bytes.
        for (limit, is_over) in [("1K", true), ("4k", false)] {
            let mut args = Vec::from_iter(command.split(' '));
            args.insert(1, root.path().to_str().unwrap());
            let run = redrive([&args[..], &["--max-decompressed-message-bytes", limit]].concat());
            let text = format!("{}{}", run.text(), run.stderr).to_lowercase();

            // `verify` reports unchecked batches as notes, and withholds its verdict.
            let is_incomplete = match command {
                "verify" => {
                    run.code == Some(3)
                        && text.contains("batches were not checked")
                        && !text.contains("no errors")
                }
                _ => run.code == Some(3),
            };

            let advises_raising = text.contains("raise max.decompressed.message.bytes");
            let blames_the_log = ["corrupt", "damage", "torn"].iter().any(|word| text.contains(word));
            let is_expected = if is_over {
                advises_raising && is_incomplete
            } else {
                !advises_raising && run.code == Some(0)
            };
            if !is_expected || blames_the_log {
                wrong.push(format!("{command}, {limit}: exit {:?}\n{text}", run.code));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn recovery_keeps_a_batch_over_the_default_limit() {
    let root = tempfile::tempdir().unwrap();
    let mut log = states(&[("a", EMPTY), ("b", EMPTY)]);
    // Concatenated frames that decompress to 257 MiB.
    log[0].codec = Codec::Zstd;
    log[0].payload = Some(Codec::Zstd.compress(&vec![0; 1 << 20]).repeat(257));
    let segment = write_log(root.path(), 0, &log);
    let before = fs::read(&segment).unwrap();
    redrive(["recover", root.path().to_str().unwrap(), "--in-place"]).expect(0);
    assert_eq!(fs::read(&segment).unwrap(), before);
}

#[test]
fn an_input_over_a_limit_is_refused_with_that_limit() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("server.properties");
    write_file(&path, format!("log.dirs=data\n{}", "#\n".repeat(1 << 20)));
    let path = path.to_str().unwrap();
    redrive(["replay", path]).expect(3).warns("more than the limit of 1048576");
    redrive(["replay", path, "--partition=0-200000"]).expect(2).warns("at most 100000 partitions");
}
