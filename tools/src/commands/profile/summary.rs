//! The whole result of the command, with one verdict on both coordinators.

use std::time::Duration;

use serde::{Serialize, Serializer};

use super::broker_log::{BrokerLog, longest};
use super::report::Report;
use super::verdict::{Section, Verdict, length, time};
use crate::input::coordinator::Coordinator;
use crate::output::html::Tone;

#[derive(Debug)]
pub(super) struct Profile {
    pub(super) verdict: Verdict,
    /// The part of the verdict's detail that is not in a section, for the outputs that show those too.
    pub(super) lead: String,
    /// One or two, with the transaction coordinator first.
    pub(super) sections: Vec<Section>,
}

/// The content of `profile.json`. The transaction coordinator's fields are at the top level.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    verdict: &'a Verdict,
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
        let (report, empty) =
            (transactions.and_then(|section| section.report.as_ref()), BrokerLog::default());
        let log = transactions.map_or(&empty, |section| &section.log);
        Document { verdict: &self.verdict, report, log, consumer_offsets }.serialize(serializer)
    }
}

impl Profile {
    /// `sections` must not be empty.
    pub(super) fn new(sections: Vec<Section>, max_window: Option<Duration>) -> Self {
        let (verdict, lead) = match &sections[..] {
            [first, second] => combine([first, second], max_window),
            _ => (sections[0].verdict.clone(), sections[0].verdict.detail.clone()),
        };
        Self { verdict, lead, sections }
    }

    /// The sections that decide the exit status, and whose rows and histograms are written.
    pub(super) fn gated(&self) -> impl Iterator<Item = &Section> {
        self.sections.iter().filter(|section| section.is_gated)
    }
}

fn combine(sections: [&Section; 2], max_window: Option<Duration>) -> (Verdict, String) {
    let [first, second] = sections;
    let [longer, shorter] = if second.seconds > first.seconds { [second, first] } else { sections };
    let comparison = format!(
        "{} has the longer load window: {}, against {} for {}",
        longer.coordinator.topic(),
        window(longer),
        window(shorter),
        shorter.coordinator.topic()
    );
    let level = match () {
        () if sections.iter().any(|section| section.is_gated && section.verdict.is_bad()) => Tone::Bad,
        () if sections.iter().all(|section| section.verdict.level == Tone::Good) => Tone::Good,
        () => Tone::Warning,
    };
    // A failure matters more than the comparison.
    let exceeded = sections.iter().find(|section| section.is_gated && section.verdict.is_bad());
    let (headline, comparison) = match exceeded.or(sections.iter().find(|section| section.is_open_ended)) {
        Some(bad) => {
            (bad.verdict.headline.clone(), (!shorter.is_open_ended).then(|| format!("{comparison}.")))
        }
        None => (comparison, None),
    };
    let details =
        sections.map(|section| format!("{}: {}", section.coordinator.topic(), section.verdict.detail));
    let ungated = sections.iter().find(|section| !section.is_gated && max_window.is_some());
    let ungated = ungated.map(|section| {
        format!("--max-window was not applied to {}; add --coordinator both.", section.coordinator.topic())
    });
    let lead: Vec<_> = comparison.into_iter().chain(ungated).collect();
    let verdict = Verdict {
        level,
        headline,
        detail: [&lead[..], &details].concat().join(" "),
        max_window_exceeded: sections.iter().any(|section| section.verdict.max_window_exceeded),
        longer_window: (!shorter.is_open_ended).then_some(longer.coordinator),
        ..first.verdict.clone()
    };
    (verdict, lead.join(" "))
}

fn window(section: &Section) -> String {
    match (&section.report, longest(&section.log.windows, 1).pop()) {
        (Some(_), _) if section.seconds.is_infinite() => "a load that runs out of heap".to_owned(),
        (Some(report), _) if !report.is_complete => format!("over {}", time(section.seconds)),
        (Some(_), _) => format!("about {}", time(section.seconds)),
        (None, Some(window)) => format!("{} observed", length(window)),
        (None, None) => "no known load".to_owned(),
    }
}
