//! Keeps the repository in ordinary technical English, with tests named after their condition and result.

use super::tidy::{files, root};

/// Terms to avoid, separated by commas, and their replacement.
const TERMS: [(&str, &str); 19] = [
    ("folder, folders, subfolder, subfolders", "directory"),
    ("twin, twins", "reference model"),
    ("judge, judges, judged, judging", "check, or oracle"),
    ("anew", "again, rebuild or recreate"),
    ("mend, mends, mended, mending", "repair"),
    ("meanwhile", "concurrently"),
    ("nobody, somebody, whoever", "the subject, such as \"no reader\" or \"the caller\""),
    ("patience, impatient", "timeout"),
    ("forgive, forgives, forgiven, forgiving, forgivable", "tolerate"),
    ("border, borders", "boundary"),
    ("stretch, stretches", "range"),
    ("a cleaning", "a compaction pass"),
    ("the short way", "the fast path"),
    ("the long way, the slow way", "the slow path"),
    ("on the device, to the device", "durable, or sync"),
    ("passed over, passing over", "skipped"),
    ("hold against, holds against, held against", "check against"),
    ("lies in, lie in", "is in"),
    ("clean stop, unclean stop", "clean or unclean shutdown"),
];

/// The prefixes of case numbers, which refer to no document in the repository.
const CASE_PREFIXES: [&str; 12] =
    ["FC-", "T-", "R-", "H-", "fc_", "c02_t", "c02_h", "c03_r", "c03_e", "c03_h", "Chapter ", "chapter "];

/// Files that must spell the terms: old names that were released, their test, and this file.
const EXEMPT_FILES: [&str; 3] = ["compat.rs", "compatibility.rs", "wording.rs"];

/// Whether a word starts or ends at this position. With `camel_case`, `HTTPServerName` is three words.
fn is_boundary(text: &[u8], at: usize, camel_case: bool) -> bool {
    let (Some(before), Some(after)) = (text[..at].last(), text.get(at)) else { return true };
    let starts_hump = after.is_ascii_uppercase()
        && (!before.is_ascii_uppercase() || text.get(at + 1).is_some_and(u8::is_ascii_lowercase));
    !before.is_ascii_alphanumeric() || !after.is_ascii_alphanumeric() || camel_case && starts_hump
}

/// Returns the position of each term or case number in prose and identifiers, with advice.
fn problems(text: &str) -> Vec<(usize, String)> {
    let bytes = text.as_bytes();
    // Neither change moves a byte, so a position in `prose` is also one in `text`.
    let prose = text.to_ascii_lowercase().replace('_', " ");

    let mut problems = Vec::new();
    for (terms, replacement) in TERMS {
        for (at, term) in terms.split(", ").flat_map(|term| prose.match_indices(term)) {
            // "a CleaningReport" is not the phrase.
            let camel_case = !term.contains(' ');
            if is_boundary(bytes, at, camel_case) && is_boundary(bytes, at + term.len(), camel_case) {
                problems.push((at, format!("\"{term}\": write {replacement}")));
            }
        }
    }

    for (at, prefix) in CASE_PREFIXES.iter().flat_map(|prefix| text.match_indices(prefix)) {
        if is_boundary(bytes, at, false) && bytes.get(at + prefix.len()).is_some_and(u8::is_ascii_digit) {
            problems.push((at, "a case number: describe the condition and the result".to_owned()));
        }
    }
    problems
}

#[test]
fn sources_file_names_case_data_and_docs_use_standard_terms() {
    let root = root();
    let sources = files(&[".rs", ".java", ".sh", ".toml", ".xml", ".md", "run", "deep"]);
    let case_data =
        files(&[".json"]).into_iter().filter(|(path, _)| path.starts_with(root.join("tests/fixtures/cases")));

    let mut found = Vec::new();
    for (path, text) in sources.into_iter().chain(case_data) {
        if EXEMPT_FILES.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        let name = path.strip_prefix(&root).expect("a file of the repository").to_string_lossy();
        // Line 0 is the file's name. The type of another crate is exempt.
        let text = format!("{name}\n{text}").replace("inferno::collapse::perf::Folder", "");
        for (at, advice) in problems(&text) {
            found.push(format!("{name}:{}: {advice}", text[..at].matches('\n').count()));
        }
    }
    assert!(found.is_empty(), "{} problems:\n{}", found.len(), found.join("\n"));
}

#[test]
fn the_word_list_matches_whole_words_in_prose_and_identifiers() {
    for line in [
        "a Folder.",
        "twin_dir",
        "IoTwinDir",
        "MAX_PATIENCE",
        "after_a_cleaning",
        "FC-12",
        "c03_r122_x",
        "(T-004)",
    ] {
        assert_eq!(problems(line).len(), 1, "{line}");
    }
    for line in ["recommend", "a `CleaningReport`", "t-10", "UTF-16", "unclean-stop"] {
        assert_eq!(problems(line), [], "{line}");
    }
}

/// A name needs at least a subject, a verb and a result. A question word hides the subject.
fn is_good_test_name(name: &str) -> bool {
    let first = name.split('_').next().unwrap_or_default();
    name.split('_').count() >= 3 && !["what", "who", "where", "whose", "how", "test"].contains(&first)
}

#[test]
fn tests_are_named_after_their_condition_and_result() {
    let mut tests = 0;
    let mut found = Vec::new();
    for (path, text) in files(&[".rs"]) {
        let mut lines = text.lines().map(str::trim_start);
        while lines.any(|line| line == "#[test]" || line.starts_with("#[tokio::test")) {
            let name =
                lines.find_map(|line| line.trim_start_matches("async ").strip_prefix("fn ")).expect("a test");
            let name = name.split('(').next().unwrap_or_default();
            if !is_good_test_name(name) {
                found.push(format!("{}: {name}", path.display()));
            }
            tests += 1;
        }
    }

    assert!(tests > 1000, "only {tests} tests were found");
    assert!(found.is_empty(), "name these like `a_torn_tail_is_truncated`:\n{}", found.join("\n"));
}
