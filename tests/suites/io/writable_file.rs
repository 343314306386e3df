//! Writable files and borrowed regions, in memory and on the file system.

use std::io::ErrorKind;
use std::path::Path;

use redrive::io::{FileSystem, Storage};
use redrive::testing::{Fault, MemoryStorage, Operation};
use redrive_tests::isolation::ran_in_child;

const DIRECTORY: &str = "/log/data-0";

fn memory() -> MemoryStorage {
    let memory = MemoryStorage::new();
    memory.create_directory(DIRECTORY);
    memory
}

#[test]
fn borrowed_bytes_cannot_be_truncated_and_outlive_their_file() {
    let temp = tempfile::tempdir().expect("a directory");
    let memory = memory();
    let disk = FileSystem;
    for (storage, directory) in [(&memory as &dyn Storage, Path::new(DIRECTORY)), (&disk, temp.path())] {
        let file = storage.create_file(&directory.join("file")).expect("created");
        assert_eq!(
            storage.create_file(&directory.join("file")).expect_err("there").kind(),
            ErrorKind::AlreadyExists
        );

        // Only written bytes can be borrowed.
        file.reserve(1 << 30);
        file.set_len(1 << 20).expect("lengthened");
        assert_eq!(file.written(), 0);
        assert_eq!(file.region(0..1).expect_err("not written").kind(), ErrorKind::InvalidInput);
        file.write_at(0, &[1; 100]).expect("written");
        file.set_len(50).expect("nothing is shared yet");
        assert_eq!(file.written(), 50);
        assert_eq!(file.size().expect("a size"), 50);
        file.write_at(50, &[2; 5000]).expect("written");

        // A borrowed region keeps the file from becoming shorter.
        let region = file.region(40..5050).expect("a region");
        assert_eq!(file.set_len(5049).expect_err("shared").kind(), ErrorKind::InvalidInput);
        file.set_len(6000).expect("lengthened");
        file.set_len(5050).expect("as far as it is written");
        assert_eq!(file.region(5000..5051).expect_err("not written").kind(), ErrorKind::InvalidInput);

        // The handle and the region outlive the file's name.
        storage.rename(&directory.join("file"), &directory.join("other")).expect("renamed");
        file.write_at(5050, &[3; 10]).expect("written under its new name");
        storage.remove_file(&directory.join("other")).expect("removed");
        file.write_at(5060, &[4; 10]).expect("written without a name");
        assert_eq!(
            *file.region(5045..5070).expect("a region"),
            [vec![2; 5], vec![3; 10], vec![4; 10]].concat()
        );
        drop(file);
        assert_eq!(*region, [vec![1; 10], vec![2; 5000]].concat());
    }
}

#[test]
fn copy_start_copies_a_prefix_into_a_new_file() {
    const MIB: u64 = 1 << 20;
    let temp = tempfile::tempdir().expect("a directory");
    let memory = memory();
    let disk = FileSystem;
    let bytes: Vec<u8> = (0..3 * MIB as usize).map(|at| (at / 1000) as u8).collect();
    for (storage, directory) in [(&memory as &dyn Storage, Path::new(DIRECTORY)), (&disk, temp.path())] {
        let from = directory.join("from");
        let to = directory.join("to");
        let file = storage.create_file(&from).expect("created");
        file.write_at(0, &bytes).expect("written");

        for len in [0, 1, MIB, 2 * MIB + 5, 3 * MIB] {
            let copy = storage.copy_start(&from, &to, len).expect("copied");
            assert_eq!(copy.written(), len);
            assert_eq!(copy.size().expect("a size"), len);
            assert!(*copy.region(0..len).expect("a region") == bytes[..len as usize]);
            copy.write_at(len, b"more").expect("it can be written to");
            let again = storage.copy_start(&from, &to, len);
            assert_eq!(again.expect_err("it is there").kind(), ErrorKind::AlreadyExists);
            storage.remove_file(&to).expect("removed");
        }

        let too_long = storage.copy_start(&from, &to, 3 * MIB + 1);
        assert_eq!(too_long.expect_err("too few bytes").kind(), ErrorKind::UnexpectedEof);
        let missing = storage.copy_start(&to, &from, 0);
        assert_eq!(missing.expect_err("nothing to copy").kind(), ErrorKind::NotFound);
        assert!(*file.region(0..3 * MIB).expect("a region") == bytes);
    }

    // A copy is made of ordinary writes, and fails like them.
    let from = Path::new(DIRECTORY).join("from");
    let to = Path::new(DIRECTORY).join("to");
    let begun = memory.operations().len();
    memory.copy_start(&from, &to, 2 * MIB + 5).expect("copied");
    let write = |position, len| Operation::Write { path: to.clone(), position, len };
    let expected = [Operation::CreateFile(to.clone()), write(0, MIB), write(MIB, MIB), write(2 * MIB, 5)];
    assert_eq!(memory.operations()[begun..], expected);

    memory.remove(&to);
    memory.inject(&to, Fault::WriteAt(MIB + 7));
    memory.copy_start(&from, &to, 2 * MIB).expect_err("a write error");
    assert!(memory.content(&to).expect("a part") == bytes[..MIB as usize + 7]);
}

#[test]
fn a_file_grows_beyond_what_was_reserved() {
    let temp = tempfile::tempdir().expect("a directory");
    let file = FileSystem.create_file(&temp.path().join("file")).expect("created");
    file.reserve(1);
    let mut regions = Vec::new();
    let mut end = 0;
    for piece in 0..40u8 {
        let len = 10_000 + usize::from(piece) * 1000;
        file.write_at(end, &vec![piece; len]).expect("written");
        regions.push((piece, file.region(end..end + len as u64).expect("a region")));
        end += len as u64;
    }

    assert!(end > 16 * (64 << 10), "longer than several doublings");
    regions.push((0, file.region(0..10_000).expect("a region")));
    for (piece, region) in regions {
        assert!(region.iter().all(|byte| *byte == piece));
    }
}

#[test]
fn a_lock_keeps_others_out_until_it_is_dropped() {
    let temp = tempfile::tempdir().expect("a directory");
    let memory = memory();
    let disk = FileSystem;
    for (storage, directory) in [(&memory as &dyn Storage, Path::new(DIRECTORY)), (&disk, temp.path())] {
        let path = directory.join(".lock");
        assert!(!storage.is_locked(&path).expect("a check"));
        let lock = storage.lock_file(&path).expect("a lock");
        assert!(storage.is_locked(&path).expect("a check"));
        assert_eq!(storage.lock_file(&path).expect_err("locked").kind(), ErrorKind::WouldBlock);

        // Closing another descriptor does not release the lock.
        drop(storage.open(&path).expect("opened"));
        assert!(storage.is_locked(&path).expect("a check"));

        drop(lock);
        assert!(!storage.is_locked(&path).expect("a check"));
        drop(storage.lock_file(&path).expect("a lock again"));
    }
}

#[test]
fn a_small_file_is_replaced_atomically() {
    let storage = memory();
    let path = Path::new(DIRECTORY).join("checkpoint");
    redrive::internals::replace_file(&storage, &path, b"old").expect("written");
    let steps = storage.operations().len();

    // Fail the replacement at each of its operations in turn.
    for step in 0..=steps {
        storage.refuse_from(storage.operations().len() + step, ErrorKind::Other);
        let result = redrive::internals::replace_file(&storage, &path, b"new");
        storage.refuse_from(usize::MAX, ErrorKind::Other);

        let content = storage.content(&path).expect("a file");
        assert!(content == b"old" || content == b"new");
        assert!(result.is_err() || content == b"new");
        assert_eq!(result.is_ok(), step == steps, "step {step}");
        if step < steps {
            redrive::internals::replace_file(&storage, &path, b"old").expect("written");
        }
    }
}

/// The handle from which a region is borrowed.
enum Lender {
    ReaderOfHardLink,
    OtherWriter,
    SameWriter,
}

#[test]
fn no_handle_can_change_borrowed_bytes() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("file");
    let link = directory.path().join("link");
    let writer = FileSystem.create_file(&path)?;
    std::fs::hard_link(&path, &link)?;

    for lender in [Lender::ReaderOfHardLink, Lender::OtherWriter, Lender::SameWriter] {
        writer.write_at(0, &[b'a'; 8192])?;
        let region = match lender {
            Lender::ReaderOfHardLink => FileSystem.open(&link)?.map()?,
            Lender::OtherWriter => FileSystem.open_writable(&path)?.map()?,
            Lender::SameWriter => writer.region(0..8192)?,
        };

        for file in [&writer, &FileSystem.open_writable(&link)?] {
            for refused in [file.write_at(8191, b"bb"), file.set_len(8191), file.set_len(0)] {
                assert_eq!(refused.map_err(|e| e.kind()), Err(ErrorKind::InvalidInput));
            }
            file.write_at(file.size()?, b"appended")?;
        }
        assert_eq!(region[..8192], [b'a'; 8192]);
    }
    Ok(())
}

#[test]
fn bytes_that_a_file_no_longer_has_cannot_be_borrowed() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let memory = memory();
    for (storage, directory) in
        [(&memory as &dyn Storage, Path::new(DIRECTORY)), (&FileSystem, directory.path())]
    {
        let file = storage.create_file(&directory.join("file"))?;
        file.write_at(0, &[1; 8192])?;
        storage.open_writable(&directory.join("file"))?.set_len(0)?;
        assert!(file.region(0..8192).is_err());
    }

    let file = FileSystem.create_file(&directory.path().join("empty"))?;
    file.write_at(8192, &[])?;
    assert!(file.region(0..8192).is_err());
    Ok(())
}

#[test]
fn mapping_preallocated_space_does_not_stop_its_writer() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("file");
    let file = FileSystem.create_file(&path)?;
    file.set_len(1 << 20)?;
    file.write_at(0, b"aa")?;

    let whole = FileSystem.open(&path)?.map()?;
    file.write_at(2, b"bb")?;
    file.set_len(4)?;
    assert_eq!(&whole[..4], &b"aa\0\0"[..]);
    assert_eq!(whole[(1 << 20) - 1], 0);
    Ok(())
}

#[test]
fn a_region_that_races_with_writes_and_truncations_never_changes() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("file");
    let file = FileSystem.create_file(&path)?;
    let writer = std::thread::spawn(move || {
        for byte in (0..=255).cycle().take(2000) {
            // Both calls are refused while the reader has a region.
            let _ = file.set_len(0);
            let _ = file.write_at(0, &[byte; 8192]);
        }
    });

    loop {
        let is_finished = writer.is_finished();
        if let Ok(region) = FileSystem.open(&path)?.map() {
            assert!(region.iter().all(|byte| *byte == region[0]));
        }
        if is_finished {
            return Ok(());
        }
    }
}

#[test]
fn a_file_in_the_working_directory_is_replaced_by_its_bare_name() {
    if ran_in_child() {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    std::env::set_current_dir(&dir).expect("a working directory");

    redrive::internals::replace_file(&FileSystem, Path::new("state"), b"new").expect("replaced and synced");

    assert_eq!(std::fs::read("state").expect("the file"), b"new");
}
