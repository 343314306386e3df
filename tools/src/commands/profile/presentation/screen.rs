//! The default output of `redrive profile`: the verdict, the first cause and its first command, on one screen.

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
const COLUMNS: usize = 80;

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
    // No advice that shortens a load helps while the load fails.
    let loadable = main.report.as_ref().filter(|_| !main.has_fault || main.is_state_at_risk);
    let findings = loadable.map_or(&[][..], |report| &report.analysis.findings);

    let headline = paragraph(&paint.style(profile.verdict.style(), &profile.verdict.headline));
    let mut detail = paragraph(&detail(profile, main));
    let mut title = Vec::new();
    let mut evidence = Vec::new();
    let mut action = Vec::new();
    if let Some(first) = findings.first() {
        let name = paint.style(Style::Bold, first.title);
        let text = match first.prevents_loss() {
            true => name.to_string(),
            false => {
                format!("{name} (the fix {}, which leaves {})", saving(first), time(first.predicted_seconds))
            }
        };
        title = [vec![String::new()], wrap.lines("  1. ", 5, &text)].concat();
        evidence = wrap.lines("     ", 5, &first.evidence);
        action = first_steps(first, wrap);
        if first.is_state_at_risk() {
            // The evidence names what is at risk, so it stays with the steps.
            action.splice(..0, evidence.drain(..));
        }
    } else if main.has_fault {
        let text = format!("A partition of {} is damaged or fails to load", main.coordinator.topic());
        title = [vec![String::new()], wrap.lines("  1. ", 5, &paint.style(Style::Bold, text))].concat();
        action = wrap.lines(
            "     ",
            5,
            "Action: Find the record and its remedy in the log directories of its broker.",
        );
        let command = main.report.as_ref().map_or("redrive verify LOG_DIR", |report| &report.verify_command);
        action.push(format!("       {command}"));
    }
    let caveat = profile.verdict.caveat().map(|text| paragraph(&text)).unwrap_or_default();
    let footer =
        [vec![String::new()], caveat, paragraph(&paint.style(Style::Dim, footer(profile, findings, files)))]
            .concat();

    // A command is never shown without its preconditions, so the explanations give way.
    let rows = |lines: &[String]| lines.iter().map(|line| wrap.rows(line)).sum::<usize>();
    let free = ROWS.saturating_sub(rows(&headline) + rows(&title) + rows(&action) + rows(&footer));
    if rows(&detail) + rows(&evidence) > free {
        evidence.clear();
    }
    // Nothing else on the screen says which groups may have skipped records.
    let has_early_answers = profile.sections.iter().any(|section| !section.log.early_answers.is_empty());
    if rows(&detail) > free && !has_early_answers {
        while !detail.is_empty() && rows(&detail) + 1 > free {
            detail.pop();
        }
        if !detail.is_empty() {
            detail.push("  …".to_owned());
        }
    }
    [headline, detail, title, evidence, action, footer]
        .concat()
        .iter()
        .try_for_each(|line| writeln!(out, "{line}"))
}

/// The main section's verdict, and that of the other one if it is not good.
fn detail(profile: &Profile, main: &Section) -> String {
    let mut sentences = vec![profile.lead.clone()];
    if profile.sections.len() > 1 {
        let others = profile.sections.iter().filter(|section| section.coordinator != main.coordinator);
        for section in [main].into_iter().chain(others) {
            sentences.push(format!("{}: {}", section.coordinator.topic(), section.verdict.detail));
        }
    }
    sentences.join(" ").trim_start().to_owned()
}

/// The first step, or all of them if they must be taken before the next restart.
fn first_steps(finding: &Finding, wrap: Wrap) -> Vec<String> {
    let mut lines = wrap.lines("     ", 5, &format!("First check: {}", finding.action.preconditions));
    let steps = &finding.action.steps;
    let shown = if finding.is_state_at_risk() { steps.len() } else { 1 };
    for (step, number) in steps.iter().take(shown).zip(1..) {
        let label =
            if steps.len() > 1 { format!("Step {number} of {}", steps.len()) } else { "Action".to_owned() };
        lines.extend(wrap.lines("     ", 5, &format!("{label}: {}", step.text)));
        lines.extend(step.command.iter().map(|command| format!("       {command}")));
    }
    lines
}

fn footer(profile: &Profile, shown: &[Finding], files: &[PathBuf]) -> String {
    let reports = profile.sections.iter().flat_map(|section| &section.report);
    let causes: usize = reports.map(|report| report.analysis.findings.len()).sum();
    let more = match causes - shown.len().min(1) {
        0 if shown.is_empty() => "the assumptions and measurements".to_owned(),
        0 => "all steps and measurements".to_owned(),
        others => format!("all steps, {} and the measurements", counted(others as u64, "more cause")),
    };
    let written = files.first().map(|report| format!(" Wrote {}.", shown_path(report)));
    format!("Add --details for {more}.{}", written.unwrap_or_default())
}
