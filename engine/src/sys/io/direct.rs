//! The public handle of a file that is read with direct I/O. It hides the io_uring reader's own type.

use std::io;
use std::path::Path;

use crate::sys::machine::uring;

/// A file that is open for direct I/O (`O_DIRECT`).
#[derive(Debug)]
pub struct DirectFile(uring::DirectFile);

impl DirectFile {
    /// Opens a regular file. Cost: two system calls.
    ///
    /// # Errors
    /// `Unsupported` if the file system has no direct I/O, or any I/O error.
    pub fn open(path: &Path) -> io::Result<Self> {
        match uring::DirectFile::open(path) {
            Ok(file) => Ok(Self(file)),
            Err(uring::OpenError::Io(error)) => Err(error),
            Err(refused @ uring::OpenError::Refused) => {
                Err(io::Error::new(io::ErrorKind::Unsupported, refused))
            }
        }
    }

    pub(crate) fn into_inner(self) -> uring::DirectFile {
        self.0
    }
}
