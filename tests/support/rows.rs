//! Inputs and expected results of table-driven tests, stored in `fixtures/cases`.
//!
//! Most keys of a case are optional, so a misspelled one would silently disable an assertion. Every case is therefore
//! checked against the file of the same name in `keys/` when it is loaded. That file lists the keys that the tests read,
//! by path within a case; `*` stands for keys that are data, such as ids and topics.

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::Value;

use crate::corpus;

fn read(file: &str) -> Value {
    let path = corpus::fixtures().join("cases").join(file);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Panics if `value`, which is at `path` in the case `name`, has a key at any depth that `keys` does not declare.
fn check_keys(keys: &Value, name: &str, path: &str, value: &Value) {
    for item in value.as_array().into_iter().flatten() {
        check_keys(keys, name, path, item);
    }
    for (key, member) in value.as_object().into_iter().flatten() {
        let known = keys[path].as_str().unwrap_or_default();
        let Some(key) = known.split_whitespace().find(|known| known == key || *known == "*") else {
            panic!("{name}: unknown key {path}{key}; use one of [{known}], or declare it in cases/keys");
        };
        check_keys(keys, name, &format!("{path}{key}/"), member);
    }
}

/// Returns all cases of a file, by name.
///
/// # Panics
/// If a case has an unknown key.
pub fn all(file: &str) -> Value {
    let all = read(file);
    let keys = read(&format!("keys/{file}"));
    for (name, case) in all.as_object().expect("cases by name") {
        check_keys(&keys, name, "/", case);
    }
    all
}

/// Returns one case of a file.
///
/// # Panics
/// If the case is missing or has an unknown key.
pub fn row(file: &str, name: &str) -> Value {
    let case = read(file).get_mut(name).unwrap_or_else(|| panic!("no data for {name}")).take();
    check_keys(&read(&format!("keys/{file}")), name, "/", &case);
    case
}

/// Runs `check` on the name and data of every case in a group.
///
/// # Panics
/// If the group is empty, or after the last case if any failed. The message names all that did.
pub fn check_group(file: &str, group: &str, check: impl Fn(&str, &Value)) {
    let cases = row(file, group);
    let cases = cases.as_object().filter(|cases| !cases.is_empty()).expect("cases by name");
    let failed =
        cases.iter().filter(|(name, case)| catch_unwind(AssertUnwindSafe(|| check(name, case))).is_err());
    let failed: Vec<_> = failed.map(|(name, _)| name).collect();
    assert!(failed.is_empty(), "failing cases of {group} in {file}: {failed:#?}");
}

/// Reads a number.
///
/// # Panics
/// On any other type, as do [`numbers`] and [`lists`].
pub fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_else(|| panic!("{value} is no number"))
}

/// A list of numbers.
pub fn numbers(value: &Value) -> Vec<i64> {
    value.as_array().unwrap_or_else(|| panic!("{value} is no list")).iter().map(number).collect()
}

/// A list of lists of numbers.
pub fn lists(value: &Value) -> Vec<Vec<i64>> {
    value.as_array().unwrap_or_else(|| panic!("{value} is no list")).iter().map(numbers).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    #[should_panic(expected = "unknown key /rounds/recods")]
    fn a_misspelled_key_fails() {
        check_keys(
            &json!({ "/": "rounds", "/rounds/": "records" }),
            "case",
            "/",
            &json!([{ "rounds": [{ "records": [] }, { "recods": [] }] }]),
        );
    }

    #[test]
    #[should_panic(expected = "unknown key /expect/map/*/segments")]
    fn a_key_at_the_wrong_level_fails() {
        let keys = json!({ "/": "expect segments", "/expect/": "map", "/expect/map/": "*" });
        check_keys(&keys, "case", "/", &json!({ "expect": { "map": { "id": { "segments": 1 } } } }));
    }
}
