//! The form of a remedy: its steps, what to check before each, and how soon it takes effect.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::output::text::{counted, duration};

const DAY_SECONDS: u64 = 86_400;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Action {
    /// The text of all steps.
    action: String,
    pub(crate) steps: Vec<Step>,
    /// The preconditions of all steps.
    preconditions: String,
    #[serde(skip)]
    pub(crate) delay: Delay,
    /// The same delay in full sentences, with its reasons.
    pub(crate) takes_effect: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct Step {
    pub(crate) text: String,
    /// Sentences that say what to check before this step.
    pub(crate) preconditions: Vec<String>,
    pub(crate) command: Option<String>,
}

/// How soon an action takes effect, from the quickest to the slowest. It is displayed as the words that complete
/// "takes effect", such as "within minutes".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Delay {
    None,
    Minutes,
    MinutesOrRestart,
    MinutesToHours,
    Restart,
    Hours,
    ApplicationChange,
    HoursAfterRestart,
    After(Duration),
}

impl Action {
    pub(super) fn new(
        steps: impl IntoIterator<Item = Step>,
        delay: Delay,
        takes_effect: impl Into<String>,
    ) -> Self {
        let steps: Vec<_> = steps.into_iter().collect();
        let texts: Vec<_> = steps.iter().map(|step| step.text.as_str()).collect();
        let preconditions: Vec<_> =
            steps.iter().flat_map(|step| &step.preconditions).map(String::as_str).collect();
        Self {
            action: texts.join(" "),
            preconditions: preconditions.join(" "),
            steps,
            delay,
            takes_effect: takes_effect.into(),
        }
    }
}

impl Step {
    /// A step that asks the operator to run `command`.
    pub(super) fn with_command(text: impl Into<String>, command: impl ToString) -> Self {
        Self { command: Some(command.to_string()), ..Self::note(text) }
    }

    /// A step without a command.
    pub(super) fn note(text: impl Into<String>) -> Self {
        Self { text: text.into(), preconditions: Vec::new(), command: None }
    }

    /// Adds a condition that the operator must check. It is a clause without a full stop.
    pub(super) fn only_if(mut self, condition: &str) -> Self {
        let start = if self.preconditions.is_empty() { "First" } else { "Also" };
        self.preconditions.push(format!("{start} check that {condition}."));
        self
    }

    /// The text, followed by the preconditions.
    pub(crate) fn guarded_text(&self) -> String {
        self.preconditions.iter().fold(self.text.clone(), |text, sentence| format!("{text} {sentence}"))
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::None => f.write_str("at once"),
            Self::Minutes => f.write_str("within minutes"),
            Self::MinutesOrRestart => f.write_str("within minutes or after a restart"),
            Self::MinutesToHours => f.write_str("in minutes to hours"),
            Self::Restart => f.write_str("after a rolling restart"),
            Self::Hours => f.write_str("after an hour or more"),
            Self::ApplicationChange => f.write_str("once the application has changed"),
            Self::HoursAfterRestart => f.write_str("hours after a rolling restart"),
            Self::After(time) if time.as_secs() >= DAY_SECONDS && time.as_secs() % DAY_SECONDS == 0 => {
                write!(f, "after {}", counted(time.as_secs() / DAY_SECONDS, "day"))
            }
            Self::After(time) => write!(f, "after {}", duration(time)),
        }
    }
}
