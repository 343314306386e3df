//! Values over the time of a run, as charts and as a table that shows whether they are flat.

use redrive_tools::html::{self, Axis, Lines, Page};

use crate::statistics::median;
use crate::suite::{Timeline, Unit, quantity};

/// The table divides a run into this many parts.
const PARTS: u32 = 8;

pub(super) const LEGEND: &str = "Over time, a column has the highest value since the previous one. The trend compares the \
                                 median of the last quarter with that of the second, so that it leaves out the warm-up.";

/// Groups the lines by their chart, in the order of recording.
fn by_chart(timelines: &[Timeline]) -> Vec<Vec<&Timeline>> {
    let mut charts: Vec<Vec<&Timeline>> = Vec::new();
    for timeline in timelines {
        match charts.iter_mut().find(|lines| lines[0].name == timeline.name) {
            Some(lines) => lines.push(timeline),
            None => charts.push(vec![timeline]),
        }
    }
    charts
}

pub(super) fn draw(page: &mut Page, timelines: &[Timeline]) {
    for lines in by_chart(timelines) {
        let Timeline { name, unit, .. } = lines[0];
        let y = Axis::new(unit.in_charts()).title(name);
        // Latencies differ by orders of magnitude.
        let y = if *unit == Unit::Seconds { y.log() } else { y };
        let mut chart = Lines::new(Axis::new(html::Unit::Seconds).title("time"), y);
        for timeline in lines {
            chart.line(&timeline.line, timeline.points.iter().copied());
        }
        page.chart(&format!("{name}, over time"), &chart);
    }
}

/// Returns a header and a row for each line.
pub(super) fn table(timelines: &[Timeline]) -> Vec<Vec<String>> {
    let length =
        timelines.iter().flat_map(|timeline| &timeline.points).map(|(at, _)| *at).fold(0.0, f64::max);
    let end_of = |part: u32| length * f64::from(part) / f64::from(PARTS);
    let mut header = vec!["over time".to_owned(), "of".to_owned()];
    header.extend((1..=PARTS).map(|part| quantity(end_of(part), Unit::Seconds)));
    header.push("trend".to_owned());

    let mut table = vec![header];
    for timeline in by_chart(timelines).concat() {
        // Returns the values in the zero-based parts `from..to`.
        let values = |from: u32, to: u32| {
            let points =
                timeline.points.iter().filter(move |(at, _)| end_of(from) < *at && *at <= end_of(to));
            points.map(|(_, value)| *value)
        };

        let mut row = vec![timeline.name.clone(), timeline.line.clone()];
        for part in 0..PARTS {
            let peak = values(part, part + 1).reduce(f64::max);
            row.push(peak.map_or("–".to_owned(), |peak| quantity(peak, timeline.unit)));
        }

        let last_quarter = median(values(PARTS * 3 / 4, PARTS));
        let second_quarter = median(values(PARTS / 4, PARTS / 2));
        let growth = last_quarter / second_quarter - 1.0;
        row.push(if growth.is_finite() { format!("{:+.0}%", growth * 100.0) } else { "–".to_owned() });
        table.push(row);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trend_shows_growth_and_ignores_the_warm_up_and_a_spike() {
        let line = |line: &str, values: &[u8]| Timeline {
            name: "files".to_owned(),
            line: line.to_owned(),
            unit: Unit::Count,
            points: (1_u8..).zip(values).map(|(at, value)| (f64::from(at), f64::from(*value))).collect(),
        };
        let table = table(&[
            line("flat", &[1, 2, 3, 4, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 9, 5]),
            line("leak", &[1, 1, 1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 4, 4, 4, 4]),
            line("stalled", &[1, 1, 1]),
        ]);
        assert_eq!(
            Vec::from_iter(table.iter().map(|row| row[1..].join(" "))),
            [
                "of 2 s 4 s 6 s 8 s 10 s 12 s 14 s 16 s trend",
                "flat 2 4 5 5 5 5 5 9 +0%",
                "leak 1 1 2 2 3 3 4 4 +100%",
                "stalled 1 1 – – – – – – –",
            ]
        );
    }
}
