//! Reads the system's CA certificates, and directories of CA certificates. As in OpenSSL, a file that cannot be read is
//! skipped.

use std::path::Path;
use std::{env, fs};

use rustls::pki_types::CertificateDer;

use super::pem;
use crate::properties::read_file;

pub(crate) fn system_cas() -> Vec<CertificateDer<'static>> {
    let file = env::var_os("SSL_CERT_FILE");
    let directories = env::var_os("SSL_CERT_DIR").filter(|list| !list.is_empty());
    // Use `rustls_native_certs` only if neither variable is set. For the paths in those variables, it would accept only
    // plain ASCII files, and would read every file of a directory, unlike OpenSSL.
    if file.is_none() && directories.is_none() {
        return rustls_native_certs::load_native_certs().certs;
    }

    let mut certificates = file.map(|file| in_file(Path::new(&file))).unwrap_or_default();
    certificates.extend(directories.iter().flat_map(env::split_paths).flat_map(|path| in_directory(&path)));
    certificates
}

/// Like OpenSSL, reads only the names that `openssl rehash` creates, such as `5ed36f99.0`.
pub(super) fn in_directory(path: &Path) -> Vec<CertificateDer<'static>> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let hashed = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_hashed_name));
    hashed.flat_map(|entry| in_file(&entry.path())).collect()
}

fn is_hashed_name(name: &str) -> bool {
    let Some((hash, number)) = name.split_once('.') else { return false };
    hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()) && number.parse::<u32>().is_ok()
}

fn in_file(path: &Path) -> Vec<CertificateDer<'static>> {
    // Opening a pipe would block.
    if !path.is_file() {
        return Vec::new();
    }
    pem::parse_file(&read_file(path).unwrap_or_default()).unwrap_or_default().certificates
}
