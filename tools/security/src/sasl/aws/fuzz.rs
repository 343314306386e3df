//! The fuzz target for the parsers of AWS's profile files and of the output of a credential process.

use super::credentials::parse_process_output;
use super::profile::Profile;
use crate::encoding::decode;

pub(crate) fn aws(bytes: &[u8]) {
    let text = decode(bytes);
    for is_config in [false, true] {
        let mut profile = Profile::default();
        profile.add(&text, "ops", is_config);
        assert!(profile.is_empty() || text.contains("ops"), "another profile was read");
    }
    if let Some(lease) = parse_process_output(bytes) {
        assert!(!lease.value.secret_access_key.is_empty());
    }
}
