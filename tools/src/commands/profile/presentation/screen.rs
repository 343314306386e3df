//! The default output of `redrive profile`, on one screen: any load in progress, the verdict, the first cause, and the
//! cause with the quickest fix.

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

/// Writes at most [`ROWS`] rows, unless the commands or their preconditions alone need more.
pub(crate) fn write(
    out: &mut dyn Write,
    profile: &Profile,
    files: &[PathBuf],
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let wrap = wrap.at_most(COLUMNS);
    let paragraph = |text: &str| wrap.lines("  ", 2, text);
    let main = profile.main_section();
    // If the load fails, advice that shortens it is of no use. The causes are then shown only if state is at risk.
    let loadable = main.report.as_ref().filter(|_| !main.has_fault || main.is_state_at_risk);
    let findings = loadable.map_or(&[][..], |report| &report.analysis.findings);
    let quicker_index = loadable.and_then(|report| report.analysis.quicker_fix());

    let situation = profile.situation.lines(paint, wrap);
    let headline = paragraph(&paint.style(profile.verdict.style(), &profile.verdict.headline));
    let detail = detail(profile, main, !findings.is_empty());
    let mut detail = if detail.is_empty() { Vec::new() } else { paragraph(&detail) };
    let mut first = match findings.first() {
        Some(finding) => cause(finding, 1, "the fix", paint, wrap),
        None if main.has_fault => fault(main, paint, wrap),
        None => CauseLines::default(),
    };
    if !first.title.is_empty() {
        first.title.insert(0, String::new());
    }
    let quicker =
        quicker_index.map(|index| cause(&findings[index], index + 1, "the quickest fix", paint, wrap));
    let causes_shown = findings.len().min(1) + usize::from(quicker.is_some());
    let quicker = quicker.map(|lines| [lines.title, lines.steps].concat()).unwrap_or_default();
    let mut footer = vec![String::new()];
    footer.extend(profile.verdict.caveat().iter().flat_map(|text| paragraph(text)));
    footer.extend(paragraph(&paint.style(Style::Dim, what_details_adds(profile, causes_shown, files))));

    // If the lines do not fit, some are dropped. The first cause's step goes first if a quicker fix is shown, because
    // one next step is enough. Then its evidence goes, and then the end of the verdict's detail. A step is never
    // shortened, because its command must not appear without its preconditions.
    let rows = |lines: &[String]| lines.iter().map(|line| wrap.rows(line)).sum::<usize>();
    let fixed = rows(&situation) + rows(&headline) + rows(&first.title) + rows(&quicker) + rows(&footer);
    let explanations = rows(&detail) + rows(&first.evidence);
    if !quicker.is_empty() && fixed + explanations + rows(&first.steps) > ROWS {
        first.steps.clear();
    }
    let free = ROWS.saturating_sub(fixed + rows(&first.steps));
    // During a load, the evidence names the application to look at, and the detail of a passing verdict can wait.
    let prefers_evidence = !profile.situation.loads().is_empty() && !profile.verdict.is_bad();
    let needed = if prefers_evidence { rows(&first.evidence) } else { explanations };
    if needed > free {
        first.evidence.clear();
    }
    let free = free - rows(&first.evidence);
    // If a coordinator answered before it had loaded, the detail stays whole. Nothing else on the screen says which
    // groups may have skipped records as a result.
    let has_early_answers = profile.sections.iter().any(|section| !section.log.early_answers.is_empty());
    if rows(&detail) > free && !has_early_answers {
        while !detail.is_empty() && rows(&detail) + 1 > free {
            detail.pop();
        }
        if !detail.is_empty() {
            detail.push("  …".to_owned());
        }
    }

    [situation, headline, detail, first.title, first.evidence, first.steps, quicker, footer]
        .concat()
        .iter()
        .try_for_each(|line| writeln!(out, "{line}"))
}

/// Joins the details of all verdicts, starting with `main`. Omits what other lines of the screen already say.
fn detail(profile: &Profile, main: &Section, shows_first_cause: bool) -> String {
    let others = profile.sections.iter().filter(|section| section.coordinator != main.coordinator);
    let mut sentences = Vec::from_iter(profile.comparison.clone());
    for section in [main].into_iter().chain(others) {
        let text = section.screen_detail(shows_first_cause && section.coordinator == main.coordinator);
        if profile.sections.len() > 1 && !text.is_empty() {
            sentences.push(format!("{}:", section.coordinator.topic()));
        }
        sentences.push(text);
    }
    sentences.extend(profile.uncovered.clone());
    sentences.retain(|sentence| !sentence.is_empty());
    sentences.join(" ")
}

/// A cause with its first step, or with all of them if they must be taken before the next restart.
fn cause(finding: &Finding, rank: usize, fix: &str, paint: Paint, wrap: Wrap) -> CauseLines {
    let indented = |text: &str| wrap.lines(INDENT, INDENT.len(), text);
    let name = paint.style(Style::Bold, finding.title);
    let delay = finding.action.delay;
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

fn what_details_adds(profile: &Profile, causes_shown: usize, files: &[PathBuf]) -> String {
    let reports = profile.sections.iter().flat_map(|section| &section.report);
    let causes: usize = reports.map(|report| report.analysis.findings.len()).sum();
    let more = match causes - causes_shown {
        0 if causes_shown == 0 => "the assumptions and measurements".to_owned(),
        0 => "all steps and measurements".to_owned(),
        others => format!("all steps, {} and the measurements", counted(others as u64, "more cause")),
    };
    let written = files.first().map(|report| format!(" Wrote {}.", shown_path(report)));
    format!("Add --details for {more}.{}", written.unwrap_or_default())
}
