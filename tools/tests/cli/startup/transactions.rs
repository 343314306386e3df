//! Records of `__transaction_state` that Kafka may reject.

use redrive_tests::logs::{TransactionValue, encode_key};

use super::records::Record;

/// Makes the record for a transactional id.
pub(super) type Variant = Box<dyn Fn(&str) -> Record>;

/// Every variant with its name.
pub(super) fn all() -> Vec<(String, Variant)> {
    let mut all: Vec<(String, Variant)> = Vec::new();
    for (name, value) in values() {
        all.push((name, Box::new(move |id| (encode_key(0, id.as_bytes()), Some(value.clone())))));
    }

    for (kind, value) in [("value", Some(TransactionValue::default().encode())), ("tombstone", None)] {
        for version in [-1, 0, 1] {
            let value = value.clone();
            let variant = move |id: &str| (encode_key(version, id.as_bytes()), value.clone());
            all.push((format!("a {kind} has key version {version}"), Box::new(variant)));
        }
        for length in 0..6 {
            let value = value.clone();
            let variant = move |id: &str| (encode_key(0, id.as_bytes())[..length].to_vec(), value.clone());
            all.push((format!("a {kind} has {length} bytes of its key"), Box::new(variant)));
        }
    }
    all
}

fn values() -> Vec<(String, Vec<u8>)> {
    let mut values = Vec::new();
    for version in [-1, 2] {
        let value = TransactionValue { version, ..TransactionValue::default() };
        values.push((format!("version {version}"), value.encode()));
    }

    for version in [0, 1] {
        let valid = TransactionValue { version, ..TransactionValue::default() };
        // The valid states are 0 to 7.
        for status in -1..=8 {
            for (kind, partitions) in [("null", None), ("no", Some(Vec::new()))] {
                let value = TransactionValue { status, partitions, ..valid.clone() };
                values.push((
                    format!("version {version} in state {status} with {kind} partitions"),
                    value.encode(),
                ));
            }
        }

        let bytes = valid.encode();
        for length in 0..bytes.len() {
            values.push((
                format!("version {version} truncated to {length:02} bytes"),
                bytes[..length].to_vec(),
            ));
        }
        values.push((format!("version {version} with a trailing byte"), [&bytes[..], &[0]].concat()));
    }

    // Tags 0 and 1 are producer ids, 2 is the client's transaction version, and 3 is an epoch.
    for tag in [0, 1, 2, 3, 9] {
        for length in [0, 2, 8, 9] {
            let value =
                TransactionValue { tags: vec![(tag, vec![0; length])], ..TransactionValue::default() };
            values.push((format!("tag {tag} of {length} bytes"), value.encode()));
        }
    }
    values
}
