//! The default output of `redrive profile`, on one screen: any load in progress, the verdict, the first cause, and the
//! cause with the quickest fix.
//!
//! It shows the [causes](super::verdict) of only the main section, which is that of the coordinator in the worst state.

use std::io::{self, Write};
use std::path::PathBuf;

use super::summary::Profile;
use super::verdict::{Section, saving, time};
use crate::commands::profile::explanation::diagnosis::Finding;
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::counted;
use crate::output::wrap::Wrap;

const ROWS: usize = 24;
pub(crate) const COLUMNS: usize = 80;
/// The indentation of the text below a cause's title.
const INDENT: &str = "     ";

/// The lines about one cause.
#[derive(Default)]
struct CauseLines {
    title: Vec<String>,
    evidence: Vec<String>,
    /// The steps, with their preconditions and commands.
    steps: Vec<String>,
}

/// The lines of the screen, in the order in which they are printed.
struct ScreenLines {
    /// The loads in progress, and what to do about them.
    situation: Vec<String>,
    headline: Vec<String>,
    /// The sentences of the verdict after its headline.
    detail: Vec<String>,
    first_cause: CauseLines,
    /// The title and steps of a later cause whose fix takes effect sooner than that of the first.
    quicker_cause: Vec<String>,
    footer: Vec<String>,
}

/// Writes at most [`ROWS`] rows, unless the commands or their preconditions alone need more.
pub(crate) fn write(
    out: &mut dyn Write,
    profile: &Profile,
    files: &[PathBuf],
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let wrap = wrap.at_most(COLUMNS);
    let mut lines = ScreenLines::new(profile, files, paint, wrap);
    lines.shorten(profile, wrap);
    lines.all().try_for_each(|line| writeln!(out, "{line}"))
}

/// The number of terminal rows that `lines` take. A command is one line, but can take several rows.
fn rows<'a>(lines: impl IntoIterator<Item = &'a String>, wrap: Wrap) -> usize {
    lines.into_iter().map(|line| wrap.rows(line)).sum()
}

impl ScreenLines {
    fn new(profile: &Profile, files: &[PathBuf], paint: Paint, wrap: Wrap) -> Self {
        let paragraph = |text: &str| wrap.lines("  ", 2, text);
        let main = profile.main_section();
        // If the load fails, advice that shortens it is of no use. The causes are then shown only if state is at risk.
        let shows_causes = !main.has_fault || main.is_state_at_risk;
        let report = if shows_causes { main.report.as_ref() } else { None };
        let findings = report.map_or(&[][..], |report| &report.analysis.findings);
        let shows_first_cause = !findings.is_empty();

        let situation = profile.situation.lines(paint, wrap);
        let headline = paragraph(&paint.style(profile.verdict.style(), &profile.verdict.headline));
        let detail_text = detail(profile, main, shows_first_cause);
        let detail = if detail_text.is_empty() { Vec::new() } else { paragraph(&detail_text) };

        let mut causes_shown = 0;
        let mut first_cause = CauseLines::default();
        if let Some(finding) = findings.first() {
            let rank = 1;
            first_cause = cause(finding, rank, "the fix", paint, wrap);
            causes_shown += 1;
        } else if main.has_fault {
            first_cause = fault(main, paint, wrap);
        }
        if !first_cause.title.is_empty() {
            // An empty line separates the causes from the verdict.
            first_cause.title.insert(0, String::new());
        }

        let mut quicker_cause = Vec::new();
        if let Some(index) = report.and_then(|report| report.analysis.quicker_fix()) {
            let lines = cause(&findings[index], index + 1, "the quickest fix", paint, wrap);
            quicker_cause = [lines.title, lines.steps].concat();
            causes_shown += 1;
        }

        let mut footer = vec![String::new()];
        footer.extend(profile.verdict.caveat().iter().flat_map(|text| paragraph(text)));
        footer.extend(paragraph(&paint.style(Style::Dim, details_hint(profile, causes_shown, files))));
        Self { situation, headline, detail, first_cause, quicker_cause, footer }
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        let Self { situation, headline, detail, first_cause, quicker_cause, footer } = self;
        let CauseLines { title, evidence, steps } = first_cause;
        [situation, headline, detail, title, evidence, steps, quicker_cause, footer].into_iter().flatten()
    }

    /// The number of rows by which the screen exceeds [`ROWS`].
    fn excess_rows(&self, wrap: Wrap) -> usize {
        rows(self.all(), wrap).saturating_sub(ROWS)
    }

    /// Drops the least useful parts first, until the screen fits or nothing more may be dropped.
    fn shorten(&mut self, profile: &Profile, wrap: Wrap) {
        self.drop_slower_steps(wrap);
        self.drop_evidence(profile, wrap);
        self.truncate_detail(profile, wrap);
    }

    /// Drops the first cause's steps if a quicker fix is shown, because one next step is enough. They are dropped whole,
    /// because a command must not appear without its preconditions.
    fn drop_slower_steps(&mut self, wrap: Wrap) {
        if self.excess_rows(wrap) > 0 && !self.quicker_cause.is_empty() {
            self.first_cause.steps.clear();
        }
    }

    /// Drops the first cause's evidence, unless the verdict's detail can be truncated in its place.
    fn drop_evidence(&mut self, profile: &Profile, wrap: Wrap) {
        // During a load, the evidence names the application to look at. That matters more than why a verdict passes.
        let outranks_detail = !profile.situation.loads().is_empty() && !profile.verdict.is_bad();
        let rows_from_detail = if outranks_detail { rows(&self.detail, wrap) } else { 0 };
        if self.excess_rows(wrap) > rows_from_detail {
            self.first_cause.evidence.clear();
        }
    }

    /// Replaces the end of the verdict's detail with a row that has an ellipsis.
    fn truncate_detail(&mut self, profile: &Profile, wrap: Wrap) {
        // Only the detail says which groups may have skipped records because a coordinator answered before it had loaded.
        let has_early_answers = profile.sections.iter().any(|section| !section.log.early_answers.is_empty());
        if self.excess_rows(wrap) == 0 || has_early_answers {
            return;
        }

        // One row must stay free for the ellipsis.
        while !self.detail.is_empty() && rows(self.all(), wrap) >= ROWS {
            self.detail.pop();
        }
        if !self.detail.is_empty() {
            self.detail.push("  …".to_owned());
        }
    }
}

/// Joins the details of all verdicts, starting with `main`. Omits what other lines of the screen already say.
fn detail(profile: &Profile, main: &Section, shows_first_cause: bool) -> String {
    let others = profile.sections.iter().filter(|section| section.coordinator != main.coordinator);
    let mut details = Vec::new();
    for section in [main].into_iter().chain(others) {
        let with_cause = !shows_first_cause || section.coordinator != main.coordinator;
        details.push((section.coordinator.topic(), section.detail_without_load(with_cause)));
    }

    // A sentence that holds for both coordinators is printed once, after those that hold for only one.
    if let [(_, first), (_, second)] = &mut details[..] {
        let shared: Vec<_> = first.extract_if(.., |sentence| second.contains(sentence)).collect();
        second.retain(|sentence| !shared.contains(sentence));
        details.push(("Each coordinator", shared));
    }

    let mut sentences = Vec::from_iter(profile.comparison.clone());
    for (label, detail) in details {
        if profile.sections.len() > 1 && !detail.is_empty() {
            sentences.push(format!("{label}:"));
        }
        sentences.extend(detail);
    }
    sentences.extend(profile.uncovered.clone());
    sentences.join(" ")
}

/// A cause with its first step, or with all of them if they must be taken before the next restart. `rank` is the
/// cause's number, and `fix` has the words by which the title refers to its fix.
fn cause(finding: &Finding, rank: usize, fix: &str, paint: Paint, wrap: Wrap) -> CauseLines {
    let indented = |text: &str| wrap.lines(INDENT, INDENT.len(), text);
    let name = paint.style(Style::Bold, finding.title);
    let delay = finding.action.delay;
    // For example: "NAME (the fix saves about 40 s, which leaves 5 s, and takes effect DELAY)".
    let title = match finding.prevents_loss() {
        true => format!("{name} ({fix} takes effect {delay})"),
        false => format!(
            "{name} ({fix} {}, which leaves {}, and takes effect {delay})",
            saving(finding),
            time(finding.predicted_seconds)
        ),
    };
    let mut lines = CauseLines {
        title: wrap.lines(&format!("  {rank}. "), INDENT.len(), &title),
        evidence: indented(&finding.evidence),
        steps: Vec::new(),
    };

    let steps = &finding.action.steps;
    let mut shown = 1;
    if finding.is_state_at_risk() {
        // The evidence names what is at risk. It is moved among the steps, so that it is not dropped to save rows.
        lines.steps.append(&mut lines.evidence);
        shown = steps.len();
    }
    for (step, number) in steps.iter().take(shown).zip(1..) {
        let label =
            if steps.len() > 1 { format!("Step {number} of {}", steps.len()) } else { "Action".to_owned() };
        lines.steps.extend(indented(&format!("{label}: {}", step.guarded_text())));
        lines.steps.extend(step.command.iter().map(|command| format!("{INDENT}  {command}")));
    }
    lines
}

/// The lines about a partition that cannot be loaded. They take the place of the first cause.
fn fault(section: &Section, paint: Paint, wrap: Wrap) -> CauseLines {
    let title = format!("A partition of {} is damaged or fails to load", section.coordinator.topic());
    let action = "Action: Find the record and its remedy in the log directories of its broker.";
    let command = section.report.as_ref().map_or("redrive verify LOG_DIR", |report| &report.verify_command);
    let mut steps = wrap.lines(INDENT, INDENT.len(), action);
    steps.push(format!("{INDENT}  {command}"));
    CauseLines {
        title: wrap.lines("  1. ", INDENT.len(), &paint.style(Style::Bold, title)),
        evidence: Vec::new(),
        steps,
    }
}

/// The last line, which says what `--details` would add, and names the first of the written `files`.
fn details_hint(profile: &Profile, causes_shown: usize, files: &[PathBuf]) -> String {
    let reports = profile.sections.iter().flat_map(|section| &section.report);
    let causes: usize = reports.map(|report| report.analysis.findings.len()).sum();
    let more = match causes - causes_shown {
        0 if causes_shown == 0 => "the assumptions and measurements".to_owned(),
        0 => "all steps and measurements".to_owned(),
        others => format!("all steps, {} and the measurements", counted(others as u64, "more cause")),
    };
    let written = files.first().map(|report| format!(" Wrote {}.", shown_path(report)));
    if profile.sections.iter().all(|section| section.report.is_none()) {
        return format!(
            "Add --details for each window, and a log directory or --bootstrap-server for the causes.{}",
            written.unwrap_or_default()
        );
    }
    format!("Add --details for {more}.{}", written.unwrap_or_default())
}
