//! Rules of style. They read the code as rustfmt lays it out.

use std::path::{Path, PathBuf};

use super::tidy::{files, root};

/// The places, as `path:line`, that `find` returns for the files in a directory of the repository. `find` gets each
/// path relative to that directory.
fn offenders(directory: &str, find: impl Fn(&Path, &str) -> Vec<usize>) -> Vec<String> {
    let top = root().join(directory);
    let inside = |(path, text): (PathBuf, String)| Some((path.strip_prefix(&top).ok()?.to_owned(), text));
    let sources: Vec<_> = files(&[".rs"]).into_iter().filter_map(inside).collect();
    assert!(sources.len() > 50, "{} files found in {directory}", sources.len());

    let mut places = Vec::new();
    for (path, text) in sources {
        places.extend(find(&path, &text).iter().map(|line| format!("{directory}/{}:{line}", path.display())));
    }
    places
}

/// If `text` starts with a tuple or array of several elements, returns what follows it.
fn after_list(text: &str) -> Option<&str> {
    if !text.starts_with(['(', '[']) {
        return None;
    }

    let mut depth = 0;
    let mut has_comma = false;
    let mut is_in_string = false;
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        // Brackets and commas do not count inside a string, or in a character literal such as `')'`.
        let is_character = text[..at].ends_with('\'') && text[at..].chars().nth(1) == Some('\'');
        match c {
            '\\' => _ = chars.next(),
            _ if is_character && !is_in_string => {}
            '"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            ',' if depth == 1 => has_comma = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth == 1 => return has_comma.then(|| &text[at + 1..]),
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// The lines that build a tuple or array only to take it apart, in a `let` or an assignment.
/// `let … else` and `if let` test a pattern, and pass.
fn parallel_bindings(text: &str) -> Vec<usize> {
    let is_parallel = |statement: &str| {
        let after_pattern = after_list(statement.strip_prefix("let ").unwrap_or(statement))?;
        let value = match after_pattern.strip_prefix(':') {
            Some(typed) => typed.split_once('=')?.1,
            None => after_pattern.strip_prefix(" =")?,
        };
        Some(after_list(value.trim_start())?.starts_with(';'))
    };

    let mut found = Vec::new();
    let mut start = 0;
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        // A statement may span lines, so the search gets all the remaining text.
        if is_parallel(text[start..].trim_start_matches(' ')) == Some(true) {
            found.push(number);
        }
        start += line.len();
    }
    found
}

#[test]
fn the_engine_binds_one_value_per_line() {
    let places = offenders("engine", |_, text| parallel_bindings(text));
    assert!(places.is_empty(), "give each value a statement of its own: {places:#?}");
}

#[test]
fn the_tools_and_the_benchmarks_bind_one_value_per_line() {
    let outside_tests = |path: &Path, text: &str| {
        if path.ends_with("tests.rs") || path.iter().any(|name| name == "tests") {
            return Vec::new();
        }
        parallel_bindings(text.split_once("mod tests {").map_or(text, |(source, _)| source))
    };
    let places = [offenders("tools", outside_tests), offenders("bench-harness", outside_tests)].concat();
    assert!(places.is_empty(), "give each value a statement of its own: {places:#?}");
}

#[test]
fn only_a_list_that_is_taken_apart_at_once_is_a_parallel_binding() {
    for (statement, is_found) in [
        ("let (a, b) = (x, y);", true),
        ("let (mut a, b): (u8, u8) = (f(x, z), y);", true),
        ("let (a, b) =\n    (\"a \\\" )\", ')');", true),
        ("let [a, b] = [x, y];", true),
        ("(self.a, b) = (x, y);", true),
        ("(a, b) => (x, y),", false),
        ("let (a, b) = f(x, y);", false),
        ("let (a, b) = (x + y).split(1, 2);", false),
        ("let [a, b] = [x, y].map(f);", false),
        ("let (Some(a), Some(b)) = (x, y) else { return };", false),
        ("let pair = (x, y);", false),
        ("// let (a, b) = (x, y);", false),
    ] {
        let text = format!("fn f() {{\n    {statement}\n}}\n");
        assert_eq!(parallel_bindings(&text), Vec::from_iter(is_found.then_some(2)), "{statement}");
    }
}
