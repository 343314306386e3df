//! Tests of the `bench` command, at the smallest sizes.

#![deny(unsafe_code)]

mod commit;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_bench::scenarios;
use redrive_bench::suite::Results;

fn bench(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_bench")).args(arguments).output().expect("bench starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Prefers tmpfs, because syncs would take most of the time on a disk.
fn scratch_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir_in("/dev/shm").ok().filter(|dir| {
        nix::sys::statvfs::statvfs(dir.path())
            .is_ok_and(|fs| fs.blocks_available() * fs.fragment_size() > 1 << 30)
    });
    dir.unwrap_or_else(|| tempfile::tempdir().expect("a directory"))
}

/// A directory beside the build's output. The temporary directory may refuse direct I/O, or forbid executing files.
fn build_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")
}

#[test]
fn a_hot_path_on_all_threads_reports_one_section() {
    let dir = scratch_dir();
    let path = dir.path().to_str().expect("a path in UTF-8");
    // The last one reads the transaction log of the table's store.
    for name in ["commit", "table-updates", "profile-command"] {
        let output = bench(&["hot-path", name, "1", path]);
        assert!(output.status.success(), "{name}: {}", text(&output.stderr));
        let [[start, end]]: [[f64; 2]; 1] = serde_json::from_slice(&output.stdout).expect("one section");
        assert!(start < end, "{name}");
    }
}

fn in_harness(path: &str) -> String {
    format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))
}

/// Runs `bench all --smoke` with `dir/out` and `dir/data`, and checks that it cleans up.
fn smoke(dir: &Path, more: &[&str]) -> (Option<i32>, String) {
    smoke_of("all", dir, more)
}

fn smoke_of(command: &str, dir: &Path, more: &[&str]) -> (Option<i32>, String) {
    let [out, data] = ["out", "data"].map(|name| format!("--{name}={}/{name}", dir.display()));
    let output = bench(&[&[command, "--smoke", &out, &data], more].concat());
    assert_eq!(fs::read_dir(dir.join("data")).map_or(0, Iterator::count), 0);
    (output.status.code(), text(&[output.stdout, output.stderr].concat()))
}

/// Checks that `dir/out` has the results and the report of these scenarios, and of no others. Counts the charts.
fn check_report(dir: &Path, names: &[&str]) -> usize {
    let html = fs::read_to_string(dir.join("out/report.html")).expect("a report");
    assert!(!html.contains("NaN"));
    for benchmark in scenarios::ALL {
        let is_linked = html.contains(&format!("/{}.json", benchmark.name));
        assert_eq!(is_linked, names.contains(&benchmark.name), "{}", benchmark.name);
    }
    for name in names {
        let results = Results::read(&dir.join(format!("out/{name}.json"))).expect("a result");
        assert!(results.cases.len() + results.skipped.len() > 0, "{results:?}");
    }
    html.matches("<svg").count()
}

#[test]
fn all_scenarios_without_a_test_of_their_own_run_at_smoke_size() {
    let tested = [&HEADLINES[..], &["lived-in"]].concat();
    // Scenarios often wait, so several runs share them.
    const RUNS: usize = 3;
    // No run skips `binaries`, which must be left out without its flag.
    let names = || scenarios::ALL.iter().map(|benchmark| benchmark.name).filter(|name| *name != "binaries");
    let run = |first| {
        let own = Vec::from_iter(names().filter(|name| !tested.contains(name)).skip(first).step_by(RUNS));
        let others = Vec::from_iter(names().filter(|name| !own.contains(name)));
        let dir = scratch_dir();
        let (code, output) = smoke(dir.path(), &["--extra", "--skip", &others.join(",")]);
        assert!(code == Some(0) && output.contains("Skipped Kafka"), "{output}");
        check_report(dir.path(), &own)
    };
    let charts: usize = std::thread::scope(|scope| {
        let runs: [_; RUNS] = std::array::from_fn(|first| scope.spawn(move || run(first)));
        runs.into_iter().map(|run| run.join().expect("a passed run")).sum()
    });
    assert!(charts > scenarios::ALL.len() - tested.len(), "{charts}");
}

#[test]
fn the_default_run_has_only_published_scenarios() {
    let dir = scratch_dir();
    let skipped = Vec::from_iter(scenarios::PUBLISHED.iter().copied().filter(|name| *name != "small"));
    let (code, output) = smoke(dir.path(), &["--skip", &skipped.join(",")]);
    assert_eq!(code, Some(0), "{output}");
    check_report(dir.path(), &["small"]);
}

const HEADLINES: [&str; 3] = ["replay", "restart", "failover"];

#[test]
fn a_headline_run_prints_only_its_table() {
    let dir = scratch_dir();
    let (code, output) = smoke_of("headlines", dir.path(), &[]);
    assert!(code == Some(0) && output.contains("Skipped Kafka"), "{output}");
    assert!(check_report(dir.path(), &HEADLINES) > HEADLINES.len());
    // The table is alone on standard output, which comes first.
    let headlines = Vec::from_iter(output.lines().skip(1).take_while(|line| !line.starts_with("[1/")));
    assert_eq!(headlines.len(), 4, "{output}");
    assert!(headlines.iter().all(|line| !line.contains('{')), "{output}");
    assert!(output.contains("This machine's noise, as one load against itself: "), "{output}");
    assert!(!output.contains("== "), "only the report has every case: {output}");
    // A row has no figure if the page cache was not as its case needs it.
    assert!(headlines.iter().any(|line| line.contains(" ms  ") || line.contains(" µs  ")), "{output}");
}

#[test]
fn a_lived_in_run_has_every_restart_and_failover_of_both_shapes() {
    let dir = scratch_dir();
    let (code, output) = smoke(dir.path(), &["--only=lived-in"]);
    assert_eq!(code, Some(0), "{output}");
    check_report(dir.path(), &["lived-in"]);

    let results = Results::read(&dir.path().join("out/lived-in.json")).expect("a result");
    let samples = |case: &str| results.case(case).expect(case).samples.clone();
    assert_eq!([samples("Flink, ids"), samples("Streams, offsets")], [[200.0], [256.0]]);
    assert_eq!(samples("Flink, heap per id").len(), 5, "after three kills, a close and a compaction");
    assert_eq!(samples("empty, server, restart after a kill").len(), 1);
    for shape in ["Flink", "Streams"] {
        let samples = |case: &str| samples(&format!("{shape}, {case}"));
        for kind in ["clean restart", "restart after a kill"] {
            assert_eq!(samples(&format!("server, {kind}")).len(), 1);
            assert_eq!(samples(&format!("server, cold {kind}")).len(), 1);
        }
        let nested =
            ["election to first OffsetFetch", "election to first commit", "leader's kill to first commit"];
        assert!(nested.map(samples).is_sorted(), "{results:?}");
    }
    let against_replay =
        results.ratios.iter().filter(|ratio| ratio.baseline == "Streams, replay of the offsets");
    assert_eq!(against_replay.count(), 2);
}

#[test]
fn raft_engine_is_measured_with_the_peers_feature_and_skipped_without() {
    let dir = scratch_dir();
    let (code, output) = smoke(dir.path(), &["--only=commits"]);
    assert_eq!(code, Some(0), "{output}");

    let results = Results::read(&dir.path().join("out/commits.json")).expect("a result");
    let measured = results.ratios.iter().filter(|ratio| ratio.baseline.starts_with("raft-engine")).count();
    let is_skipped = results.skipped.keys().any(|peer| peer.contains("raft-engine"));
    assert_eq!((measured, is_skipped), if cfg!(feature = "peers") { (4, false) } else { (0, true) });
}

/// Publishes the results in `repository/out`, and returns these tables of the docs.
fn docs_tables(repository: &Path, tables: &[&str]) -> Vec<String> {
    for directory in ["bench-harness", "docs/design", "docs/reference"] {
        fs::create_dir_all(repository.join(directory)).expect("a directory");
    }
    fs::rename(repository.join("out"), repository.join("bench-harness/results")).expect("published");
    let mut pages = Vec::new();
    for table in tables {
        for page in ["README.md", "docs/design/replay.md", "docs/reference/performance.md"] {
            fs::write(repository.join(page), format!("<!-- bench docs: {table} -->\n<!-- end -->"))
                .expect("a page");
        }
        let mut files = redrive_bench::report::generated_files(repository).expect("the docs");
        pages.push(files.pop().expect("the README").1);
    }
    pages
}

#[test]
fn a_steady_run_has_its_timelines_and_every_figure_of_the_docs() {
    let dir = scratch_dir();
    let (code, output) = smoke_of("steady", dir.path(), &[]);
    assert_eq!(code, Some(0), "{output}");
    let subjects = if cfg!(feature = "peers") { 4 } else { 2 };
    let html = fs::read_to_string(dir.path().join("out/report.html")).expect("a report");
    for what in ["disk", "heap", "descriptors", "p99 of commits", "longest get"] {
        for chart in ["1 kB", "100 B"].map(|size| format!("{what}, {size} values")) {
            assert_eq!(output.matches(&chart).count(), subjects, "{chart}: {output}");
            assert!(html.contains(&format!("{chart}, over time")), "{chart}");
        }
    }

    for page in docs_tables(dir.path(), &["steady"]) {
        let rows = page.lines().filter(|line| line.starts_with('|')).skip(2);
        assert_eq!(rows.clone().count(), 5, "{page}");
        for row in rows {
            // Only a kernel with I/O accounting counts the written bytes.
            let is_measurable = !row.contains("write amplification") || Path::new("/proc/self/io").exists();
            let missing = if is_measurable { 4 - subjects } else { 4 };
            assert_eq!(row.matches("not measured").count(), missing, "{row}");
        }
    }
}

#[test]
fn a_run_adds_the_rows_of_the_docs_that_wait_for_their_cases() {
    let dir = scratch_dir();
    let (code, output) = smoke(dir.path(), &["--only=replay,large-replay"]);
    assert_eq!(code, Some(0), "{output}");

    let [load, paths] = &docs_tables(dir.path(), &["load", "paths"])[..] else { panic!("two tables") };
    // One row comes from `replay`. The row for two threads needs a machine with two processors.
    assert!(load.matches("| compacted log of ").count() >= 2, "{load}");
    assert_eq!(paths.matches("the same load: ").count(), 1, "{paths}");
}

/// Runs the scenarios that compare three sides, and returns the rows of their tables in the docs.
fn rows_of_sides(against: &str) -> Vec<String> {
    let dir = scratch_dir();
    let (code, output) = smoke(dir.path(), &["--only=append,committed,markers,compaction", against]);
    assert_eq!(code, Some(0), "{output}");

    let tables = docs_tables(dir.path(), &["appends", "fetch", "reads", "endings", "passes"]);
    let rows = tables.iter().flat_map(|table| table.lines().filter(|line| line.starts_with('|')).skip(2));
    rows.map(str::to_owned).collect()
}

#[test]
fn without_kafka_each_comparison_still_has_redrive_and_its_floor() {
    let mut rows = rows_of_sides("--against=none");
    // One row needs kcat.
    rows.retain(|row| !row.contains("kcat"));
    assert_eq!(rows.len(), 16);
    for row in rows {
        let cells = Vec::from_iter(row.split(" | "));
        assert!(["not measured", "not timed"].contains(&cells[2]), "{row}");
        assert!(cells[1].ends_with('s') && cells[4].ends_with('s'), "{row}");
    }
}

#[test]
#[ignore = "needs Java and kcat; run by .ci/run external"]
fn kafka_gives_the_same_answer_in_each_comparison() {
    let rows = rows_of_sides("--against=broker:4.4.0");
    assert_eq!(rows.len(), 17);
    assert!(rows.iter().all(|row| !row.contains("not measured")), "{rows:#?}");
}

#[test]
fn a_chosen_steady_case_runs_alone_and_reports_a_rate_that_it_cannot_sustain() {
    let dir = scratch_dir();
    // The schedule asks for 10 GB/s.
    let flags = [
        "--engine=redrive",
        "--value-bytes=4000",
        "--partitions=3",
        "--keys=50",
        "--commits-per-second=100000",
    ];
    let (code, output) = smoke_of("steady", dir.path(), &flags);
    assert!(code == Some(0) && output.contains("% of the scheduled commits"), "{output}");
    let results = Results::read(&dir.path().join("out/steady.json")).expect("a result");
    let names = Vec::from_iter(results.latencies.iter().map(|latency| &latency.name));
    assert_eq!(names, ["4 kB, redrive, 3 partitions, commit", "4 kB, redrive, 3 partitions, get"]);
    assert_eq!(results.case("4 kB, live data").expect("a case").samples, [200_800.0]);
}

/// Writes a script that stands in for a `redrive` executable. In `body`, `cli` runs this build's CLI.
fn redrive_script(dir: &Path, name: &str, body: &str) -> String {
    let path = dir.join(name);
    let cli = format!(r#"cli() {{ "{}" redrive -- redrive "$@"; }}"#, env!("CARGO_BIN_EXE_bench"));
    fs::write(&path, format!("#!/bin/sh\n{cli}\n{body}\n")).expect("a script");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("a mode");
    path.to_string_lossy().into_owned()
}

#[test]
fn two_binaries_take_turns_on_every_log() {
    let scripts = build_dir();
    let calls = scripts.path().join("calls");
    let [old, new] = ["old", "new"].map(|side| {
        let log = format!(r#"[ "$1" != replay ] || echo {side} "$3" "$5" >> "{}""#, calls.display());
        redrive_script(scripts.path(), side, &format!("{log}\ncli \"$@\""))
    });
    let dir = scratch_dir();
    let (code, output) = smoke(dir.path(), &["--rounds=2", "--binaries", &old, &new]);
    assert!(code == Some(0) && output.contains("1 of 1 scenarios"), "{output}");

    let turns = |io| ["old", "new", "new", "old"].map(|side| format!("{side} --threads=1 {io}\n")).concat();
    let one_log = turns("mmap") + &turns("pread");
    assert_eq!(fs::read_to_string(calls).expect("the calls"), one_log.repeat(2));
    let results = Results::read(&dir.path().join("out/binaries.json")).expect("a result");
    for load in [
        "compacted, mmap",
        "compacted, pread",
        "update-heavy, mmap",
        "update-heavy, pread",
        "compacted offsets",
    ] {
        let ratio = results.ratios.iter().find(|ratio| ratio.case == format!("{load}, new")).expect(load);
        assert_eq!(ratio.baseline, format!("{load}, old"));
        assert_eq!(results.ratio_by_round(ratio).len(), 2, "{load}");
    }
}

#[test]
fn a_binary_with_another_answer_or_a_wrong_path_fails_the_run() {
    let scripts = build_dir();
    let script = |name, body| redrive_script(scripts.path(), name, body);
    let right = script("right", r#"cli "$@""#);
    for (new, expected_code, reason) in [
        (script("state", r#"cli "$@" | sed 3s/Complete/Prepare/"#), 1, "the answers differ in row 3"),
        (script("short", r#"cli "$@" | sed '5,$d'"#), 1, "and no row"),
        (script("count", r#"cli "$@" | sed 's/"records":/&1/'"#), 1, "the ids and records of"),
        (script("other", "echo other 1.0"), 1, "is not a `redrive` executable"),
        ("nowhere".to_owned(), 3, "cannot find nowhere"),
    ] {
        let (code, output) = smoke(scratch_dir().path(), &["--binaries", &right, &new]);
        assert!(code == Some(expected_code) && output.contains(reason), "{new}: {output}");
    }
    let (code, output) = smoke(scratch_dir().path(), &["--only=binaries"]);
    assert!(code == Some(1) && output.contains("--binaries OLD NEW"), "{output}");
    let (code, output) = smoke(scratch_dir().path(), &["--only=append", "--binaries", &right, &right]);
    assert!(code == Some(2) && output.contains("--only takes binaries or as-used"), "{output}");
}

#[test]
fn whole_commands_of_two_binaries_have_their_targets_and_every_figure_of_the_docs() {
    let scripts = build_dir();
    let program = redrive_script(scripts.path(), "redrive", r#"cli "$@""#);
    let dir = scratch_dir();
    let (code, output) = smoke(dir.path(), &["--only=as-used", "--binaries", &program, &program]);
    assert!(code == Some(0) && output.contains("1 of 1 scenarios"), "{output}");

    let results = Results::read(&dir.path().join("out/as-used.json")).expect("a result");
    let against = |end: &str| results.ratios.iter().filter(|ratio| ratio.baseline.ends_with(end)).count();
    assert_eq!([", plain read", ", old", ", mmap", ", pread"].map(against), [21, 22, 10, 10]);
    assert_eq!(results.ratios.iter().filter(|ratio| ratio.required.is_some()).count(), 15);
    let profiles = results.cases.iter().filter(|case| case.name.ends_with("profile, running broker"));
    let product: f64 = profiles.map(|case| case.samples[0]).product();
    let mean = results.case("profile, geometric mean").expect("a case").samples[0];
    assert!((mean.powi(5) / product - 1.0).abs() < 1e-9, "{results:?}");
    for page in docs_tables(dir.path(), &["as-used"]) {
        assert!(!page.contains("not measured"), "{page}");
    }
}

#[test]
fn a_whole_command_with_a_wrong_count_fails_the_run() {
    let scripts = build_dir();
    let right = redrive_script(scripts.path(), "right", r#"cli "$@""#);
    for (name, edit, reason) in [
        ("profile", r#"s/"records":/&1/"#, "differ in the records of"),
        ("load", "s/ ids /&1/", "did not print \"ids "),
        ("verify", "s/ batches /0&/", " batches\":"),
        ("json", r#"s/"liveBytes":/&1/"#, "differ in the live bytes of"),
    ] {
        let wrong = redrive_script(scripts.path(), name, &format!(r#"cli "$@" | sed '{edit}'"#));
        let (code, output) = smoke(scratch_dir().path(), &["--only=as-used", "--binaries", &right, &wrong]);
        assert!(code == Some(1) && output.contains(reason), "{name}: {output}");
    }
}

#[test]
fn a_replay_has_valid_samples_from_the_page_cache_and_names_the_limits_of_its_machine() {
    let dir = tempfile::tempdir().expect("a directory");
    let (code, output) = smoke(dir.path(), &["--only=replay"]);
    assert!(code == Some(0) && !output.contains("invalid"), "{output}");
    assert!(!output.contains("With a cold cache, redrive chooses mmap"), "{output}");

    let status = fs::read_to_string("/proc/self/status").expect("the status");
    let is_filtered = status.contains("Seccomp:\t2");
    let html = fs::read_to_string(dir.path().join("out/report.html")).expect("a report");
    assert_eq!([&output, &html].map(|text| text.contains("a seccomp filter")), [is_filtered; 2], "{output}");
    assert_eq!(
        output.contains("no io_uring"),
        output.contains("Skipped the cold load through io_uring"),
        "{output}"
    );
}

#[test]
fn a_failed_scenario_loses_no_result() {
    let dir = scratch_dir();
    let read = |name: &str| Results::read(&dir.path().join(format!("out/{name}.json"))).expect("a result");
    assert_eq!(smoke(dir.path(), &["--only=append", "--rounds=2"]).0, Some(0));
    let first = read("append");
    assert_eq!(first.cases[0].samples.len(), 2);

    let (code, output) = smoke(dir.path(), &["--only=append,markers", "--rounds=1000000", "--timeout=0"]);
    assert!(code == Some(1) && output.contains("0 of 2 scenarios"), "{output}");
    assert_eq!(read("append"), first);
    assert!(read("markers").error.is_some_and(|error| error.contains("--timeout")));

    assert_eq!(smoke(dir.path(), &["--only=markers"]).0, Some(0));
    assert_eq!((read("markers").error, read("append")), (None, first));
}

#[test]
#[cfg(not(feature = "krabka"))]
fn a_scenario_that_only_skips_its_peer_keeps_the_earlier_result() {
    let dir = scratch_dir();
    let path = dir.path().join("out/krabka.json");
    let mut earlier = Results::read(in_harness("tests/fixtures/format-2.json").as_ref()).expect("a result");
    earlier.scenario = "krabka".into();
    fs::create_dir(dir.path().join("out")).expect("a directory");
    earlier.write(&path).expect("a copy");
    let bytes = fs::read(&path).expect("the copy");

    let (code, output) = smoke(dir.path(), &["--only=krabka"]);
    assert!(code == Some(0) && output.contains("Skipped krabka") && output.contains("keeping"), "{output}");
    assert_eq!(fs::read(path).expect("the copy"), bytes);
}

#[test]
fn a_smaller_or_empty_run_is_refused() {
    let dir = scratch_dir();
    let published = in_harness("results/markers.json");
    let copy = dir.path().join("out/markers.json");
    fs::create_dir(dir.path().join("out")).and_then(|()| fs::copy(&published, &copy)).expect("a copy");
    for (skip, reason) in
        [("--skip=append", "would replace the default result"), ("--skip=markers", "no scenario")]
    {
        let (code, output) = smoke(dir.path(), &["--only=markers", skip]);
        assert!(code == Some(3) && output.contains(reason), "{output}");
    }
    assert_eq!(fs::read(copy).expect("the copy"), fs::read(published).expect("a result"));
}

#[test]
fn a_hangup_ends_the_run_and_cleans_up() {
    let dir = scratch_dir();
    // Under `nohup`, `bench` would inherit an ignored SIGHUP. It inherits a handled signal with the default action.
    let always = Arc::new(AtomicBool::new(true));
    signal_hook::flag::register_conditional_default(Signal::SIGHUP as i32, always).expect("a handler");

    let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
    command.args(["all", "--smoke", "--rounds=1000000"]);
    let mut run = command.arg("--data").arg(dir.path()).stderr(Stdio::piped()).spawn().expect("bench starts");
    let mut progress = BufReader::new(run.stderr.take().expect("a pipe"));
    progress.read_line(&mut String::new()).expect("the first scenario");
    kill(Pid::from_raw(run.id().cast_signed()), Signal::SIGHUP).expect("a signal");
    assert_eq!(run.wait().expect("an exit").code(), Some(3));
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 0);
}

#[test]
fn a_closed_pipe_loses_no_result() {
    let dir = tempfile::tempdir().expect("a directory");
    for (line, code) in [
        ("list", 0),
        ("all --smoke --only=append --out=out --data=data", 0),
        ("report out", 0),
        ("compare out out", 0),
        ("compare out nowhere", 3),
    ] {
        let closed = || std::io::pipe().expect("a pipe").1;
        let mut command = Command::new(env!("CARGO_BIN_EXE_bench"));
        command.args(line.split(' ')).current_dir(&dir).stdout(closed()).stderr(closed());
        assert_eq!(command.status().expect("bench starts").code(), Some(code), "{line}");
    }
}

#[test]
fn a_given_log_directory_is_only_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let logs = dir.path().join("logs");
    let copied =
        Command::new("cp").args(["-r", &in_harness("../tests/fixtures/txn-state-50")]).arg(&logs).status();
    assert!(copied.expect("cp").success());
    let listing = || Command::new("ls").args(["-lRA", "--full-time"]).arg(&logs).output().expect("ls").stdout;
    let before = listing();
    let flag = format!("--log-dir={}", logs.display());
    let (code, output) = smoke(dir.path(), &[&flag]);
    assert!(
        code == Some(0) && output.contains("5 k live ids") && !output.contains("Skipped HashMap"),
        "{output}"
    );
    let (code, output) = smoke(&logs, &[&flag]);
    assert!(code == Some(3) && output.contains("inside --log-dir"), "{output}");
    assert_eq!(listing(), before);
}

#[test]
fn compare_exits_with_1_on_a_regression_and_with_3_if_it_cannot_compare() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| format!("{}/{name}.json", dir.path().display());
    let status =
        |a: &str, b: &str| bench(&["compare", &path(a), &path(b)]).status.code().expect("an exit code");

    // The cases are throughputs, so less is slower.
    let mut results = Results::read(in_harness("tests/fixtures/format-2.json").as_ref()).expect("a result");
    for (name, rate) in [("fast", 1000), ("slow", 950)] {
        results.cases[0].samples = (rate..rate + 9).map(f64::from).collect();
        results.write(path(name).as_ref()).expect("written");
    }
    assert_eq!([status("fast", "fast"), status("fast", "slow"), status("slow", "fast")], [0, 1, 0]);

    results.cases.iter_mut().for_each(|case| case.name.insert_str(0, "another "));
    results.write(path("unrelated").as_ref()).expect("written");
    assert_eq!(status("fast", "unrelated"), 3, "unrelated results must not pass");

    fs::write(path("old"), r#"{"format":1}"#).expect("written");
    assert_eq!(status("old", "fast"), 3, "another format must not pass");
}

#[test]
fn the_published_results_have_enough_rounds_to_show_a_regression() {
    let published = in_harness("results");
    let dir = tempfile::tempdir().expect("a directory");
    for name in ["replay.json", "updates.json"] {
        let mut results = Results::read(&Path::new(&published).join(name)).expect("a result");
        let factor = if name == "replay.json" { 3.0 } else { 1.0 };
        let load = results.cases.iter_mut().find(|case| case.name == "redrive, 1 thread").expect("a load");
        load.samples.iter_mut().for_each(|seconds| *seconds *= factor);
        results.write(&dir.path().join(name)).expect("written");
    }
    let output = bench(&["compare", &published, &dir.path().to_string_lossy()]);
    assert!(text(&output.stdout).ends_with("overall: worse in replay\n"), "{}", text(&output.stdout));
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn the_docs_match_the_committed_results() {
    for (path, expected) in
        redrive_bench::report::generated_files(Path::new(&in_harness(".."))).expect("results")
    {
        let is_current = fs::read_to_string(&path).is_ok_and(|text| text == expected);
        assert!(is_current, "{} is stale; run `cargo run -p redrive-bench -- docs`", path.display());
        assert!(
            !expected.contains("not measured |") && !expected.contains("{value}"),
            "figures.toml names a missing case:\n{expected}"
        );
    }
}

/// Runs `bench report` on a copy of the published results, and returns its output and its HTML.
fn published_report() -> [String; 2] {
    let dir = tempfile::tempdir().expect("a directory");
    for entry in fs::read_dir(in_harness("results")).expect("the results") {
        let entry = entry.expect("an entry");
        fs::copy(entry.path(), dir.path().join(entry.file_name())).expect("a copy");
    }
    let output = bench(&["report", &dir.path().to_string_lossy()]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    [text(&output.stdout), fs::read_to_string(dir.path().join("report.html")).expect("a report")]
}

#[test]
fn the_default_report_has_no_targets_and_names_kafkas_version_once() {
    for output in published_report() {
        for word in ["target", "goal", "MISSED", "Missed", "the cost", "fitting", "A fit"] {
            assert!(!output.contains(word), "{word}");
        }
        assert!(output.contains("× faster") && output.contains("× slower"));
        assert_eq!(output.matches("4.4.0").count(), 1);
    }
}

#[test]
fn the_report_opens_with_the_five_parts_and_its_index_links_to_each_later_section() {
    let [_, html] = published_report();
    let (opening, rest) = html.split_once("<nav>").expect("an index");
    let (index, sections) = rest.split_once("</nav>").expect("its end");
    assert!(!opening.contains("at commit") && sections.contains("at commit"));
    for part in
        ["segment store", "background compaction", "parallel replay", "marker appends", "read_committed"]
    {
        assert!(opening.contains(part), "{part}");
    }

    let headings = Vec::from_iter(sections.split("<h2>").skip(1).filter_map(|rest| rest.split('<').next()));
    assert!(headings.len() > 20, "{headings:?}");
    for (number, heading) in headings.iter().enumerate() {
        assert!(index.contains(&format!("\"#section-{number}\">{heading}<")), "{heading}");
        assert!(sections.contains(&format!("\"section-{number}\"></div>\n<h2>{heading}<")), "{heading}");
    }
}

#[test]
fn the_ratio_chart_has_intervals_ranges_and_labels_in_words() {
    let [_, html] = published_report();
    let texts = [
        "95% interval",
        "range of fewer than 6 samples",
        "redrive against only reading the files (1 thread)",
        "0.2×",
    ];
    for text in texts {
        assert!(html.contains(text), "{text}");
    }
}

#[test]
fn the_targets_flag_shows_a_missed_target_without_failing() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut results = Results::read(Path::new(&in_harness("results/replay.json"))).expect("a result");
    // Another size adds a remark to the count.
    results.size = "full".to_owned();
    results.ratios.truncate(3);
    results.ratios[0].required(1e9).goal(2e9);
    results.ratios[1].required(1e-9).goal(1e9);
    results.ratios[2].required(1e-9).goal(1e-9);
    results.write(&dir.path().join("replay.json")).expect("written");
    let output = bench(&["report", "--targets", &dir.path().to_string_lossy()]);
    let stdout = text(&output.stdout);
    let lines: Vec<_> = stdout.lines().skip_while(|line| *line != "== targets").skip(2).take(4).collect();
    let statuses: Vec<_> = lines.iter().filter_map(|line| line.rsplit("  ").next()).collect();
    assert_eq!(statuses, ["MISSED", "met", "goal met", "2 of 3 required targets are met."], "{stdout}");
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn a_range_that_includes_one_is_no_clear_difference_in_text_targets_and_html() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut results = Results::read(Path::new(&in_harness("results/truncation.json"))).expect("a result");
    results.ratios.truncate(1);
    let ratio = results.ratios[0].required(10.0).clone();
    results.cases.retain(|case| [&ratio.case, &ratio.baseline].contains(&&case.name));
    for case in &mut results.cases {
        case.invalid.clear();
        case.samples = if case.name == ratio.case { vec![0.5, 3.0, 4.0] } else { vec![1.0; 3] };
    }
    results.write(&dir.path().join("truncation.json")).expect("written");
    let stdout = text(&bench(&["report", "--targets", &dir.path().to_string_lossy()]).stdout);
    let (table, targets) = stdout.split_once("== targets").expect("targets");
    let html = fs::read_to_string(dir.path().join("report.html")).expect("a report");
    for output in [table, targets, &html] {
        assert!(output.contains("no clear difference") && !output.contains("3× slower"), "{output}");
    }
}

#[test]
fn a_run_prints_targets_only_with_the_flag_and_always_saves_them() {
    let dir = scratch_dir();
    for flags in [&["--only=markers"][..], &["--only=markers", "--targets"]] {
        let (code, output) = smoke(dir.path(), flags);
        let has_targets =
            output.lines().any(|line| line.contains(" 3.3× slower") && line.contains(" 1.5× slower"));
        assert_eq!((code, has_targets), (Some(0), flags.len() == 2), "{output}");
        let saved = fs::read_to_string(dir.path().join("out/markers.json")).expect("a result");
        assert!(saved.contains(r#""required":3.3,"goal":1.5"#), "{saved}");
    }
}

#[test]
fn help_lists_six_commands_and_the_hidden_ones_still_parse() {
    let help = text(&bench(&["--help"]).stdout);
    let commands =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let names = commands.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
    assert_eq!(names, ["headlines", "all", "failover", "report", "compare", "list", "help"]);
    for hidden in ["docs", "flamegraph", "gate", "steady"] {
        assert!(
            text(&bench(&[hidden, "--help"]).stdout).contains(&format!("Usage: bench {hidden}")),
            "{hidden}"
        );
    }
}
