//! Every ignored test runs in a stage of CI, which selects it by the end of its reason.

use std::fs;

use super::tidy::{code, files, root};

/// Returns the body of a stage's function, if this script of `.ci` runs the stage by default.
fn default_stage<'a>(script: &'a str, stage: &str) -> Option<&'a str> {
    let defaults = script.lines().find_map(|line| line.strip_prefix("run_stages \"")?.split('"').next())?;
    if !defaults.split(' ').any(|name| name == stage) {
        return None;
    }

    let (_, rest) = script.split_once(&format!("\nstage_{}() {{", stage.replace('-', "_")))?;
    // The function ends at a brace in the first column, or with its only line.
    let end = if rest.starts_with('\n') { "\n}" } else { "\n" };
    rest.split(end).next()
}

/// Returns whether a script of `.ci` runs this stage by default, and the stage runs the tests that name it.
fn runs_its_ignored_tests(script: &str, stage: &str) -> bool {
    let Some(body) = default_stage(script, stage) else { return false };

    // With an argument, `ignored_tests` selects the tests of another stage.
    body.contains("ignored_tests |") || body.contains("ignored_tests\n")
}

/// Returns the script and the stage that a well-formed `ignore` attribute names.
fn named_stage(attribute: &str) -> Option<(&str, &str)> {
    let reason = attribute.strip_prefix("#[ignore = \"")?.strip_suffix("\"]")?;
    let (why, command) = reason.split_once("; run by ")?;
    if why.is_empty() {
        return None;
    }
    command.split_once(' ')
}

/// Returns whether a line ignores a test in a run other than Miri's.
fn is_ignore_attribute(line: &str) -> bool {
    let is_conditional = line.starts_with("#[cfg_attr(") && line.contains(", ignore");
    line.starts_with("#[ignore") || (is_conditional && !line.starts_with("#[cfg_attr(miri,"))
}

#[test]
fn every_ignored_test_has_a_reason_and_a_stage_that_runs_it() {
    let mut ignored = 0;
    for (path, text) in files(&[".rs"]) {
        for (number, line) in code(&text) {
            let line = line.trim();
            if !is_ignore_attribute(line) {
                continue;
            }

            let place = format!("{}:{number}", path.display());
            let Some((script, stage)) = named_stage(line) else {
                panic!("{place}: write the reason as \"needs kcat; run by .ci/run external\"");
            };
            let source = fs::read_to_string(root().join(script)).unwrap_or_default();
            assert!(
                runs_its_ignored_tests(&source, stage),
                "{place}: `{script} {stage}` runs no ignored tests"
            );
            ignored += 1;
        }
    }
    assert!(ignored > 50, "only {ignored} ignored tests were found");
}

#[test]
fn a_stage_counts_only_if_it_runs_by_default_and_selects_its_own_tests() {
    let script = "
stage_short() { ignored_tests | run_tests; }
stage_lints() { cargo clippy; }
stage_two_words() {
  need kcat kcat
  ignored_tests | run_tests
}
stage_borrower() { ignored_tests \".ci/run short\" | run_tests; }
stage_optional() { ignored_tests | run_tests; }
run_stages \"short lints two-words borrower undefined\" \"$@\"";
    let stages = ["short", "lints", "two-words", "borrower", "optional", "undefined"];
    let counted = stages.into_iter().filter(|stage| runs_its_ignored_tests(script, stage));
    assert_eq!(Vec::from_iter(counted), ["short", "two-words"]);
}

#[test]
fn the_readme_has_the_test_command_that_ci_runs() {
    let command = "cargo test --workspace";
    let readme = fs::read_to_string(root().join("README.md")).expect("the README");
    assert!(readme.lines().any(|line| line.starts_with(command)));

    // The shell function `readme` runs the README's line that starts with its argument.
    let script = fs::read_to_string(root().join(".ci/run")).expect("the script");
    let stage = default_stage(&script, "tests").expect("a default stage named `tests`");
    assert!(stage.contains(&format!("readme \"{command}\";")), "the stage runs:{stage}");
}

/// These tests are not ignored, so `.ci/deep` selects them by name. A filter that matched nothing would pass.
#[test]
fn each_filter_of_the_long_simulation_matches_one_test() {
    let script = fs::read_to_string(root().join(".ci/deep")).expect("the script");
    let simulation = root().join("tests/simulation");
    let sources = files(&[".rs"]).into_iter().filter(|(path, _)| path.starts_with(&simulation));
    let source: String = sources.map(|(_, text)| text).collect();
    let tests = source.split("#[test]\nfn ").skip(1).filter_map(|rest| rest.split('(').next());
    let names = Vec::from_iter(tests);

    for filter in ["no_history", "no_race", "no_pair", "real_threads"] {
        assert!(script.contains(filter), ".ci/deep no longer uses {filter}");
        assert_eq!(names.iter().filter(|name| name.contains(filter)).count(), 1, "{filter}");
    }
}
