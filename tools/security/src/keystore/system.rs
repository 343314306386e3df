//! The system's CAs, and directories of CAs. As in OpenSSL, a file that cannot be read is skipped.

use std::path::Path;
use std::{env, fs};

use rustls::pki_types::CertificateDer;

use super::pem;
use crate::encoding::decode;
use crate::properties::read_file;

pub(crate) fn system_cas() -> Vec<CertificateDer<'static>> {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    // That crate reads the user's files too, but misses a certificate that is not in plain ASCII.
    if let Some(file) = env::var_os("SSL_CERT_FILE") {
        certificates.extend(in_file(Path::new(&file)));
    }
    if let Some(directories) = env::var_os("SSL_CERT_DIR") {
        certificates.extend(env::split_paths(&directories).flat_map(|path| in_directory(&path)));
    }
    distinct(certificates)
}

pub(super) fn in_directory(path: &Path) -> Vec<CertificateDer<'static>> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    distinct(entries.flat_map(|entry| in_file(&entry.path())).collect())
}

fn in_file(path: &Path) -> Vec<CertificateDer<'static>> {
    // Opening a pipe would block.
    if !path.is_file() {
        return Vec::new();
    }
    let text = decode(&read_file(path).unwrap_or_default());
    pem::parse(&text).unwrap_or_default().certificates
}

/// A directory usually has each CA under its name, under its hash and in a bundle.
fn distinct(mut certificates: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    certificates.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
    certificates.dedup();
    certificates
}
