//! The whole result of `redrive profile`. It has a section for each coordinator, and one verdict that combines theirs.
//!
//! A [window](super::verdict) is open-ended if it may be any amount longer than its figure, as when a load fails.

use serde::{Serialize, Serializer};

use super::log_evidence::periods;
use super::report::Report;
use super::situation::Situation;
use super::verdict::{Section, Verdict, about, longest_length, time};
use crate::commands::profile::explanation::broker_log::BrokerLog;
use crate::diagnosis::loading::LoadProgress;
use crate::input::coordinator::Coordinator;
use crate::output::html::Tone;

#[derive(Debug)]
pub(crate) struct Profile {
    pub(crate) verdict: Verdict,
    pub(crate) situation: Situation,
    /// The sentence that compares the two coordinators' windows. It is `None` if the headline already compares them.
    pub(crate) comparison: Option<String>,
    /// The sentence about a coordinator whose log the input lacks.
    pub(crate) uncovered: Option<String>,
    /// One or two, with the transaction coordinator first.
    pub(crate) sections: Vec<Section>,
}

/// The content of `profile.json`. The transaction coordinator's fields are at the top level.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    verdict: &'a Verdict,
    loads_in_progress: Option<&'a [LoadProgress]>,
    #[serde(flatten)]
    report: Option<&'a Report>,
    #[serde(flatten)]
    log: &'a BrokerLog,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_offsets: Option<&'a Section>,
}

impl Serialize for Profile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let [transactions, consumer_offsets] =
            Coordinator::ALL.map(|of| self.sections.iter().find(|section| section.coordinator == of));
        let report = transactions.and_then(|section| section.report.as_ref());
        let empty = BrokerLog::default();
        let log = transactions.map_or(&empty, |section| &section.log);
        let loads_in_progress = self.situation.loads.as_deref();
        Document { verdict: &self.verdict, loads_in_progress, report, log, consumer_offsets }
            .serialize(serializer)
    }
}

impl Profile {
    /// Combines the sections, of which there must be one or two. If there is one and `names_other_log` is set, the
    /// verdict says that the other coordinator's log was not found.
    pub(crate) fn new(situation: Situation, sections: Vec<Section>, names_other_log: bool) -> Self {
        if let [first, second] = &sections[..] {
            let (verdict, comparison) = combine([first, second]);
            return Self { verdict, situation, comparison, uncovered: None, sections };
        }

        let mut verdict = sections[0].verdict.clone();
        let other = sections[0].coordinator.choose(Coordinator::Group, Coordinator::Transaction);
        let uncovered = names_other_log.then(|| {
            let lack = if sections[0].report.is_some() {
                "the input has no"
            } else {
                "the broker log has no load of"
            };
            format!("The {} coordinator is not covered: {lack} {}.", other.name(), other.topic())
        });
        if let Some(sentence) = &uncovered {
            verdict.detail += &format!(" {sentence}");
        }
        Self { verdict, situation, comparison: None, uncovered, sections }
    }

    /// The text below the headline in `--details` and the HTML report. With two sections it is only their comparison,
    /// because those outputs print each section's own verdict further down.
    pub(crate) fn lead(&self) -> String {
        let with_cause = true;
        let own = match &self.sections[..] {
            [only] => Some(only.detail_without_load(with_cause).join(" ")),
            _ => self.comparison.clone(),
        };
        [own.as_slice(), self.uncovered.as_slice()].concat().join(" ")
    }

    /// The section whose causes the default screen shows. The criteria are, from the most important: state that may be
    /// lost, a load that fails, a bad verdict, having a cause, and the longer window.
    pub(crate) fn main_section(&self) -> &Section {
        let rank = |section: &Section| {
            let has_cause =
                section.report.as_ref().is_some_and(|report| !report.analysis.findings.is_empty());
            (section.is_state_at_risk, section.has_fault, section.verdict.is_bad(), has_cause)
        };
        let worst =
            self.sections.iter().max_by(|a, b| rank(a).cmp(&rank(b)).then(a.seconds.total_cmp(&b.seconds)));
        worst.unwrap_or(&self.sections[0])
    }
}

/// Returns the verdict on both coordinators. The second value is the sentence that compares their windows, if the
/// headline is about a failure instead and the windows can be compared.
fn combine(sections: [&Section; 2]) -> (Verdict, Option<String>) {
    let [first, second] = sections;
    let [longer, shorter] = if second.seconds > first.seconds { [second, first] } else { sections };
    let comparison = format!(
        "{} has the longer load window: {}, against {} for {}",
        longer.coordinator.topic(),
        window(longer),
        window(shorter),
        shorter.coordinator.topic()
    );
    let level = if sections.iter().any(|section| section.verdict.is_bad()) {
        Tone::Bad
    } else if sections.iter().all(|section| section.verdict.level == Tone::Good) {
        Tone::Good
    } else {
        Tone::Warning
    };

    // The headline is about the worst failure, if there is one. From the worst, the failures are: state at risk, a
    // partition that cannot be loaded, any other bad verdict, and an open-ended window.
    let longer_first = [longer, shorter];
    let at_risk = longer_first.into_iter().find(|section| section.is_state_at_risk);
    let faulty = longer_first.into_iter().find(|section| section.has_fault);
    let bad = longer_first.into_iter().find(|section| section.verdict.is_bad());
    let open_ended = longer_first.into_iter().find(|section| section.is_open_ended || section.is_lower_bound);
    let worst_failure = at_risk.or(faulty).or(bad).or(open_ended);

    // If the shorter window is open-ended, it may in fact be the longer one.
    let can_compare = !shorter.is_open_ended && !shorter.is_lower_bound;
    let mut comparison_sentence = None;
    let headline = if first.is_state_at_risk && second.is_state_at_risk {
        // The first headline ends with the state that a restart can lose, so the second one's state can follow it.
        format!("{} and {}", first.verdict.headline, second.coordinator.state_noun())
    } else if let Some(failed) = worst_failure {
        comparison_sentence = can_compare.then(|| format!("{comparison}."));
        failed.verdict.headline.clone()
    } else {
        comparison
    };

    let details =
        sections.map(|section| format!("{}: {}", section.coordinator.topic(), section.verdict.detail));
    let mut not_checked = first.verdict.not_checked.clone();
    not_checked.extend(
        second.verdict.not_checked.iter().filter(|fact| !first.verdict.not_checked.contains(fact)).cloned(),
    );
    let verdict = Verdict {
        not_checked,
        level,
        headline,
        detail: [comparison_sentence.as_slice(), &details].concat().join(" "),
        max_window_exceeded: sections.iter().any(|section| section.verdict.max_window_exceeded),
        longer_window: can_compare.then_some(longer.coordinator),
        period: periods(sections.map(|section| (section.coordinator, &section.log.coverage))),
        ..first.verdict.clone()
    };
    (verdict, comparison_sentence)
}

/// Describes the length of a section's window, for the comparison.
fn window(section: &Section) -> String {
    let Some(report) = &section.report else {
        return match longest_length(&section.log) {
            Some(length) => format!("{length} observed"),
            None => "no known load".to_owned(),
        };
    };
    if section.seconds.is_infinite() {
        "a load that runs out of heap".to_owned()
    } else if section.is_lower_bound {
        format!("at least {}", time(report.analysis.kafka.window.low_seconds))
    } else if report.is_complete {
        about(report.analysis.kafka.window)
    } else {
        format!("over {}", time(section.seconds))
    }
}
