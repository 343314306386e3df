//! Records the engine's trace spans with the CPU time of their threads. It then turns the spans into the tasks of a
//! load, which the simulation schedules on more cores.
//!
//! After the spans `prepare` and `list`, each partition has an `open` span, a `chunk` span for each part of a segment,
//! and a `finish` span. Within a chunk, `turn` waits for the previous chunk, and `apply` updates the partition's hash
//! table. `grow` enlarges that table under an exclusive lock, and `pieces` is work that other threads may share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::time::ClockId;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::simulation::{Partition, Step, TracedChunk, TracedLoad};
use crate::suite::Outcome;

/// The position of the partition in a span's `numbers`.
const PARTITION: usize = 0;
/// In a chunk's `numbers`, the partition is followed by the segment, and then by the chunk's index in that segment.
const INDEX_IN_SEGMENT: usize = 2;

#[derive(Debug, Default)]
struct Span {
    name: &'static str,
    /// The values of its fields, such as the partition, segment and chunk.
    numbers: Vec<i64>,
    /// The positions of its child spans in the trace.
    children: Vec<usize>,
    /// CPU time, without that of the spans that its thread entered within it.
    seconds: f64,
}

impl Visit for Span {
    fn record_i64(&mut self, _: &Field, value: i64) {
        self.numbers.push(value);
    }

    fn record_u64(&mut self, _: &Field, value: u64) {
        self.numbers.push(value.cast_signed());
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}

/// All spans, in the order of their creation.
#[derive(Clone, Default)]
pub(super) struct Trace(Arc<Mutex<Vec<Span>>>);

thread_local! {
    /// The spans that this thread has entered, and its CPU time when it last entered or left one.
    static ENTERED: RefCell<(Vec<usize>, f64)> = RefCell::default();
}

/// Starts tracing the whole process.
pub(super) fn start() -> Outcome<Trace> {
    let trace = Trace::default();
    tracing::subscriber::set_global_default(trace.clone())?;
    Ok(trace)
}

/// Returns a span's position in [`Trace`]. Span ids start at 1.
fn number(id: &Id) -> usize {
    id.into_u64() as usize - 1
}

impl Trace {
    fn spans(&self) -> MutexGuard<'_, Vec<Span>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Charges the CPU time since the last switch to the innermost span, and then lets `change` enter or leave a span.
    fn switch(&self, change: impl FnOnce(&mut Vec<usize>)) {
        let now =
            ClockId::CLOCK_THREAD_CPUTIME_ID.now().map_or(0.0, |time| Duration::from(time).as_secs_f64());
        ENTERED.with_borrow_mut(|(entered, since)| {
            if let Some(&innermost) = entered.last() {
                self.spans()[innermost].seconds += now - *since;
            }
            *since = now;
            change(entered);
        });
    }

    /// Converts the spans recorded so far to the tasks of a load. `opening` is the serial time before the first span.
    pub(super) fn load(&self, opening: f64) -> Outcome<TracedLoad> {
        let spans = self.spans();
        let named = |name| spans.iter().filter(move |span| span.name == name);
        let expected = ["prepare", "list", "open", "chunk", "turn", "apply", "finish"];
        if let Some(name) = expected.into_iter().find(|name| named(*name).next().is_none()) {
            return Err(format!("the trace of the load has no span {name:?}").into());
        }

        let steps = |span: &Span| {
            let mut steps = Vec::new();
            add_steps(&spans, span, &mut steps);
            steps
        };

        let partition = |open: &Span| {
            let own = |span: &&Span| span.numbers[PARTITION] == open.numbers[PARTITION];
            // Sorting the chunks by their numbers puts them in log order.
            let chunks: BTreeMap<_, _> =
                named("chunk").filter(own).map(|chunk| (&chunk.numbers, chunk)).collect();
            let traced = |chunk: &Span| TracedChunk {
                starts_segment: chunk.numbers[INDEX_IN_SEGMENT] == 0,
                steps: steps(chunk),
            };
            Partition {
                open: steps(open),
                chunks: chunks.into_values().map(traced).collect(),
                finish: named("finish").filter(own).flat_map(steps).collect(),
            }
        };

        Ok(TracedLoad {
            serial: opening + named("prepare").map(|span| span.seconds).sum::<f64>(),
            listings: named("list").map(|span| span.seconds).collect(),
            partitions: named("open").map(partition).collect(),
        })
    }
}

/// Adds the steps of a span and its children. Time spent waiting is left out, because the simulation decides which core
/// waits.
fn add_steps(spans: &[Span], span: &Span, steps: &mut Vec<Step>) {
    let children = span.children.iter().map(|child| &spans[*child]);
    match span.name {
        "wait" => return,
        "turn" => return steps.push(Step::AwaitTurn),
        "pieces" => return steps.push(Step::Pieces(children.map(|piece| piece.seconds).collect())),
        "apply" => steps.push(Step::Apply(span.seconds)),
        "grow" => steps.extend([Step::Lock, Step::Run(span.seconds)]),
        _ => steps.push(Step::Run(span.seconds)),
    }
    children.for_each(|child| add_steps(spans, child, steps));
    // The table's growth holds the lock until its child spans have ended.
    if span.name == "grow" {
        steps.push(Step::Unlock);
    }
}

impl Subscriber for Trace {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_span()
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut span = Span { name: attributes.metadata().name(), ..Span::default() };
        attributes.record(&mut span);
        let parent = attributes
            .parent()
            .map(number)
            .or_else(|| ENTERED.with_borrow(|(entered, _)| entered.last().copied()));

        let mut spans = self.spans();
        let own = spans.len();
        if let Some(parent) = parent {
            spans[parent].children.push(own);
        }
        spans.push(span);
        Id::from_u64(own as u64 + 1)
    }

    fn enter(&self, id: &Id) {
        self.switch(|entered| entered.push(number(id)));
    }

    fn exit(&self, _: &Id) {
        self.switch(|entered| _ = entered.pop());
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}
}
