//! `--out` on a freshly formatted volume, which has only `lost+found`.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};

use redrive_tests::corpus;
use redrive_tests::scale::scratch_dir;

use crate::common::redrive;

#[test]
fn a_directory_with_only_lost_and_found_is_filled_in_place() {
    let case = corpus::case("txn-state-v0");
    let input = case.data_dirs[0].to_str().unwrap();
    for (args, expected) in [
        (&["generate", "update-heavy", "--ids", "20", "--partitions", "2"][..], "__transaction_state-1"),
        (&["compact", input], "__transaction_state-0"),
        (&["checkpoint", input], "__transaction_state-0"),
        (&["profile", input], "report.html"),
        (&["man"], "redrive.1"),
    ] {
        let volume = scratch_dir().unwrap();
        let lost = volume.path().join("lost+found");
        let out = ["--out", volume.path().to_str().unwrap()];
        fs::DirBuilder::new().mode(0o000).create(&lost).unwrap();
        let inodes = || [volume.path(), &lost].map(|path| fs::metadata(path).unwrap().ino());
        let before = inodes();

        redrive(args.iter().chain(&out)).expect(0);
        let names =
            fs::read_dir(&volume).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let names: Vec<_> = names.collect();
        assert!(names.iter().any(|name| name.starts_with(expected)), "{args:?}: {names:?}");
        let has_staging_directory = names.iter().any(|name| name.contains("ing-"));
        assert!(inodes() == before && !has_staging_directory, "{args:?}: {names:?}");

        if matches!(args[0], "generate" | "compact") {
            redrive(["replay", out[1]]).expect(0);
            redrive(args.iter().chain(&out)).expect(3).warns("not an empty directory");
        }
        fs::remove_dir(lost).unwrap();
    }
}
