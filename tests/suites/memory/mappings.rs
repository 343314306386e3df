//! The kernel's limit on the number of mappings.

use std::fs;

use redrive::io::{FileSystem, Storage};
use redrive_tests::isolation::ran_in_child;

#[test]
#[ignore = "needs memory for as many mappings as vm.max_map_count allows; run by .ci/run external"]
fn mapping_too_many_files_fails_with_the_remedy_and_leaves_space_for_threads() {
    if ran_in_child() {
        return;
    }

    let limit: usize = fs::read_to_string("/proc/sys/vm/max_map_count").unwrap().trim().parse().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, b"bytes").unwrap();
    let map = || FileSystem.open(file.path()).unwrap().map();

    let mut regions = Vec::with_capacity(limit);
    let error = loop {
        match map() {
            Ok(region) => regions.push(region),
            Err(error) => break error,
        }
    };

    assert!(error.to_string().contains("vm.max_map_count"), "{error}");
    assert!(regions.len() > limit / 4 * 3, "{} of {limit}", regions.len());

    std::thread::spawn(|| {}).join().unwrap();
    regions.pop();
    assert_eq!(&map().unwrap()[..], b"bytes");
}
