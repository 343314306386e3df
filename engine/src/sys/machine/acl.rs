//! Detects POSIX access control lists, which make a file's mode bits misleading.
#![expect(unsafe_code, reason = "getxattr has no safe form here")]

use std::path::Path;
use std::ptr;

use nix::{NixPath, libc};

/// Whether a file has an ACL. Its group bits are then the ACL's mask, and not the permissions of its group.
pub fn has_acl(path: &Path) -> bool {
    let size = path.with_nix_path(|path| {
        // SAFETY: Both strings end with NUL. With a size of 0, the call only returns the attribute's size.
        unsafe { libc::getxattr(path.as_ptr(), c"system.posix_acl_access".as_ptr(), ptr::null_mut(), 0) }
    });
    size.is_ok_and(|size| size > 0)
}
