//! Draws charts with horizontal bars as SVG. A row has either one bar, or several spans, which make a stacked bar or a
//! timeline.

use std::io;

use plotters::prelude::{ChartBuilder, Color as _, PathElement, RGBColor, Rectangle};
use plotters::style::text_anchor::HPos;

use super::axis::{Axis, Unit};
use super::chart::{Canvas, Chart, Color, Drawn, GRID, INK, Legend, aligned, font, text_width, truncated};
use crate::output::text::sanitize;

/// A chart with one labelled row for each bar or set of spans.
#[derive(Clone, Debug)]
pub struct Bars {
    axis: Axis,
    legend: Legend,
    rows: Vec<BarRow>,
    reference: Option<f64>,
    /// The headings of the labels and of the notes.
    headings: Option<[String; 2]>,
}

#[derive(Clone, Debug)]
struct BarRow {
    label: String,
    spans: Vec<BarSpan>,
    /// A second bar, below the spans.
    beside: Option<BarSpan>,
    /// The two ends of the whiskers.
    spread: Option<(f64, f64)>,
    note: String,
}

/// A coloured range of values. A plain bar is a span that starts at 0.
#[derive(Clone, Copy, Debug)]
struct BarSpan {
    color: RGBColor,
    start: f64,
    end: f64,
}

/// The sizes of a chart's parts, in pixels.
struct BarsLayout {
    width: i32,
    /// The width of the label column, or `None` if the labels are so long that they are drawn above their bars.
    labels_width: Option<i32>,
    notes_width: i32,
    headings_height: i32,
    bar_height: i32,
    row_height: i32,
}

impl Bars {
    /// An empty chart.
    pub fn new(axis: Axis) -> Self {
        Self { axis, legend: Legend::default(), rows: Vec::new(), reference: None, headings: None }
    }

    /// Names the column of labels and the column of notes.
    pub(crate) fn headings(&mut self, labels: &str, notes: &str) -> &mut Self {
        self.headings = Some([labels, notes].map(sanitize));
        self
    }

    /// Fixes a series' colour and position in the legend, before its first use. The series `""` is not in the legend.
    pub fn series(&mut self, name: &str, color: Color) -> &mut Self {
        self.legend.color(name, Some(color));
        self
    }

    /// Adds a row with one bar, and optionally whiskers from a min to a max.
    pub fn bar(&mut self, label: &str, series: &str, value: f64, spread: Option<(f64, f64)>) -> &mut Self {
        let spans = vec![BarSpan { color: self.legend.color(series, None), start: 0.0, end: value }];
        self.rows.push(BarRow {
            label: sanitize(label),
            spans,
            beside: None,
            spread,
            note: self.axis.unit.format(value),
        });
        self
    }

    /// Adds a row of `(series, start, end)` spans, with a note at its right. Later spans cover earlier ones.
    pub fn spans<'a>(
        &mut self,
        label: &str,
        spans: impl IntoIterator<Item = (&'a str, f64, f64)>,
        note: &str,
    ) -> &mut Self {
        let spans = spans
            .into_iter()
            .map(|(name, start, end)| BarSpan { color: self.legend.color(name, None), start, end })
            .collect();
        self.rows.push(BarRow {
            label: sanitize(label),
            spans,
            beside: None,
            spread: None,
            note: sanitize(note),
        });
        self
    }

    /// Adds a thinner bar to the last row, for comparison.
    pub fn beside(&mut self, series: &str, value: f64) -> &mut Self {
        if let Some(row) = self.rows.last_mut() {
            row.beside = Some(BarSpan { color: self.legend.color(series, None), start: 0.0, end: value });
        }
        self
    }

    /// Draws a vertical line at a value.
    pub fn reference(&mut self, value: f64) -> &mut Self {
        self.reference = Some(value);
        self
    }

    fn layout(&self, width: i32) -> BarsLayout {
        let headings = self.headings.iter();
        let labels = self.rows.iter().map(|row| &row.label).chain(headings.clone().map(|[labels, _]| labels));
        let notes = self.rows.iter().map(|row| &row.note).chain(headings.map(|[_, notes]| notes));

        // Each of the two columns may take up to two fifths of the width.
        let needed_by_labels = column_width(labels);
        let labels_fit = needed_by_labels * 5 <= width * 2;
        let notes_width = column_width(notes).max(24).min(width * 2 / 5);

        let (bar_height, row_height) = if self.rows.len() > 20 { (10, 14) } else { (14, 22) };
        BarsLayout {
            width,
            labels_width: labels_fit.then_some(needed_by_labels),
            notes_width,
            headings_height: if self.headings.is_some() { 20 } else { 0 },
            bar_height,
            // A label that is drawn above its bar needs a higher row.
            row_height: if labels_fit { row_height } else { bar_height + 24 },
        }
    }

    fn plot(&self, canvas: &Canvas<'_>, layout: &BarsLayout) -> Drawn {
        let ends = self.rows.iter().flat_map(|row| {
            row.spans.iter().chain(&row.beside).map(|span| (span.start, span.end)).chain(row.spread)
        });
        let scale = self.axis.fit(ends.flat_map(<[f64; 2]>::from).chain(self.reference));
        let left = layout.labels_width.unwrap_or(12);

        if let Some([labels, notes]) = &self.headings {
            let (side, x) = match layout.labels_width {
                Some(labels_width) => (HPos::Right, labels_width - 8),
                None => (HPos::Left, left),
            };
            canvas.draw_text(labels, &aligned(side), (x, 7))?;
            canvas.draw_text(notes, &aligned(HPos::Right), (layout.width - 2, 7))?;
            let rule_y = layout.headings_height - 2;
            canvas.draw(&PathElement::new([(0, rule_y), (layout.width, rule_y)], GRID))?;
        }

        // Plotters draws only the horizontal axis and its grid. The vertical axis that it requires is a placeholder.
        let plot_width = layout.width - left - layout.notes_width;
        let ticks = plot_width.max(224) / self.axis.tick_width();
        let canvas = &canvas.margin(layout.headings_height, 0, 0, 0);
        let mut chart = ChartBuilder::on(canvas)
            .margin_left(left)
            .margin_right(layout.notes_width)
            .x_label_area_size(self.axis.height())
            .build_cartesian_2d(scale, Axis::new(Unit::Count).fit(std::iter::empty()))?;
        chart
            .configure_mesh()
            .disable_y_mesh()
            .max_light_lines(0)
            .x_labels(ticks as usize)
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(font())
            .x_desc(&self.axis.title)
            .draw()?;

        let x = |value: f64| chart.backend_coord(&(value, 0.0)).0;
        for (row, number) in self.rows.iter().zip(1..) {
            let center_y = number * layout.row_height - layout.bar_height / 2 - 2;
            row.draw(canvas, layout, &x, center_y)?;
        }
        if let Some(x) = self.reference.map(x) {
            let bottom = self.rows.len() as i32 * layout.row_height + 4;
            canvas.draw(&PathElement::new([(x, 0), (x, bottom)], INK))?;
        }
        Ok(())
    }
}

/// The pixels that a column needs for its widest text, with padding.
fn column_width<'a>(texts: impl Iterator<Item = &'a String>) -> i32 {
    texts.map(|text| text_width(text)).max().unwrap_or(0) + 14
}

impl BarSpan {
    /// Draws the span between the heights `top` and `bottom`, unless it is empty. `x` maps a value to its pixel column.
    fn draw(self, canvas: &Canvas<'_>, x: &dyn Fn(f64) -> i32, top: i32, bottom: i32) -> Drawn {
        if self.end > self.start {
            // Even the shortest span stays visible.
            let right = x(self.end).max(x(self.start) + 2);
            canvas.draw(&Rectangle::new([(x(self.start), top), (right, bottom)], self.color.filled()))?;
        }
        Ok(())
    }
}

impl BarRow {
    /// Draws the row, centred on the height `y`. `x` maps a value to its pixel column.
    fn draw(&self, canvas: &Canvas<'_>, layout: &BarsLayout, x: &dyn Fn(f64) -> i32, y: i32) -> Drawn {
        // If there is a second bar, the spans take the upper half of the height, and that bar takes the lower half.
        let half = layout.bar_height / 2;
        let spans_bottom = if self.beside.is_some() { y + 1 } else { y + half };
        for span in &self.spans {
            span.draw(canvas, x, y - half, spans_bottom)?;
        }
        if let Some(span) = self.beside {
            span.draw(canvas, x, spans_bottom + 1, y + half + 1)?;
        }

        if let Some((min, max)) = self.spread.map(|(min, max)| (x(min), x(max))) {
            let whiskers = [(min, y - 4), (min, y + 4), (min, y), (max, y), (max, y - 4), (max, y + 4)];
            canvas.draw(&PathElement::new(whiskers, INK))?;
        }

        let (side, at) = match layout.labels_width {
            Some(labels_width) => (HPos::Right, (labels_width - 8, y)),
            None => (HPos::Left, (x(0.0), y - half - 9)),
        };
        canvas.draw_text(&truncated(&self.label, layout.width - 12), &aligned(side), at)?;
        canvas.draw_text(
            &truncated(&self.note, layout.notes_width),
            &aligned(HPos::Right),
            (layout.width - 2, y),
        )
    }
}

impl Chart for Bars {
    fn svg(&self, width: u32) -> io::Result<String> {
        let layout = self.layout(width as i32);
        let height =
            layout.headings_height + self.rows.len() as i32 * layout.row_height + 4 + self.axis.height();
        self.legend.above(width, height, &|canvas| self.plot(canvas, &layout))
    }
}
