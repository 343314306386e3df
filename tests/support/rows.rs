//! Inputs and expected results of the numbered cases, stored in `fixtures/cases`.
//!
//! Most keys of a case are optional, so a misspelled one would silently disable an assertion. Every case is therefore
//! checked against `keys.json` when it is loaded.

use std::sync::LazyLock;

use serde_json::Value;

use crate::corpus;

static KEYS: LazyLock<Value> = LazyLock::new(|| read("keys.json"));

fn read(file: &str) -> Value {
    let path = corpus::fixtures().join("cases").join(file);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn check_keys(file: &str, name: &str, path: &str, value: &Value) {
    for item in value.as_array().into_iter().flatten() {
        check_keys(file, name, path, item);
    }
    for (key, member) in value.as_object().into_iter().flatten() {
        let known = KEYS[file][path].as_str().unwrap_or_default();
        let Some(key) = known.split_whitespace().find(|known| known == key || *known == "*") else {
            panic!("{file}, {name}: unknown key {path}{key}; use one of [{known}], or add it to keys.json");
        };
        check_keys(file, name, &format!("{path}{key}/"), member);
    }
}

/// Returns all cases of a file, by name.
///
/// # Panics
/// If a case has an unknown key.
pub fn all(file: &str) -> Value {
    let all = read(file);
    for (name, case) in all.as_object().expect("cases by name") {
        check_keys(file, name, "/", case);
    }
    all
}

/// Returns one case of a file.
///
/// # Panics
/// If the case is missing or has an unknown key.
pub fn row(file: &str, name: &str) -> Value {
    let case = read(file).get_mut(name).unwrap_or_else(|| panic!("no data for {name}")).take();
    check_keys(file, name, "/", &case);
    case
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
            "cleaner.json",
            "case",
            "/",
            &json!([{ "rounds": [{ "records": [] }, { "recods": [] }] }]),
        );
    }

    #[test]
    #[should_panic(expected = "unknown key /expect/map/*/segments")]
    fn a_key_at_the_wrong_level_fails() {
        check_keys("replay.json", "case", "/", &json!({ "expect": { "map": { "id": { "segments": 1 } } } }));
    }
}
