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
    /// The colour, start and end of each span.
    spans: Vec<(RGBColor, f64, f64)>,
    /// A second bar, below the spans.
    beside: Option<(RGBColor, f64, f64)>,
    /// The two ends of the whiskers.
    spread: Option<(f64, f64)>,
    note: String,
}

/// The sizes of a chart's parts, in pixels.
struct BarsLayout {
    width: i32,
    /// The width of the label column, or `None` if the labels are so long that they are drawn above their bars.
    labels: Option<i32>,
    notes: i32,
    /// The height of the headings.
    top: i32,
    bar: i32,
    row: i32,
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
        let spans = vec![(self.legend.color(series, None), 0.0, value)];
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
        let spans =
            spans.into_iter().map(|(name, from, to)| (self.legend.color(name, None), from, to)).collect();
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
            row.beside = Some((self.legend.color(series, None), 0.0, value));
        }
        self
    }

    /// Draws a vertical line at a value.
    pub fn reference(&mut self, value: f64) -> &mut Self {
        self.reference = Some(value);
        self
    }

    fn layout(&self, width: i32) -> BarsLayout {
        let widest = |column: usize, text: fn(&BarRow) -> &str| {
            let heading = self.headings.iter().map(|headings| &*headings[column]);
            self.rows.iter().map(text).chain(heading).map(text_width).max().unwrap_or(0)
        };
        let labels = Some(widest(0, |row| &row.label) + 14).filter(|labels| labels * 5 <= width * 2);
        let top = if self.headings.is_some() { 20 } else { 0 };
        let (bar, row) = if self.rows.len() > 20 { (10, 14) } else { (14, 22) };
        let notes = (widest(1, |row| &row.note) + 14).max(24).min(width * 2 / 5);
        BarsLayout { width, labels, notes, top, bar, row: if labels.is_some() { row } else { bar + 24 } }
    }

    fn plot(&self, canvas: &Canvas<'_>, layout: &BarsLayout) -> Drawn {
        let ends = self.rows.iter().flat_map(|row| {
            row.spans.iter().chain(&row.beside).map(|span| (span.1, span.2)).chain(row.spread)
        });
        let scale = self.axis.fit(ends.flat_map(<[f64; 2]>::from).chain(self.reference));
        let left = layout.labels.unwrap_or(12);

        if let Some([labels, notes]) = &self.headings {
            let (side, x) = layout.labels.map_or((HPos::Left, left), |labels| (HPos::Right, labels - 8));
            canvas.draw_text(labels, &aligned(side), (x, 7))?;
            canvas.draw_text(notes, &aligned(HPos::Right), (layout.width - 2, 7))?;
            canvas.draw(&PathElement::new([(0, layout.top - 2), (layout.width, layout.top - 2)], GRID))?;
        }

        let canvas = &canvas.margin(layout.top, 0, 0, 0);
        let mut chart = ChartBuilder::on(canvas)
            .margin_left(left)
            .margin_right(layout.notes)
            .x_label_area_size(self.axis.height())
            .build_cartesian_2d(scale, Axis::new(Unit::Count).fit(std::iter::empty()))?;
        chart
            .configure_mesh()
            .disable_y_mesh()
            .max_light_lines(0)
            .x_labels(
                ((layout.width - left - layout.notes) / self.axis.tick_width())
                    .max(224 / self.axis.tick_width()) as usize,
            )
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(font())
            .x_desc(&self.axis.title)
            .draw()?;

        let x = |value: f64| chart.backend_coord(&(value, 0.0)).0;
        for (row, number) in self.rows.iter().zip(1..) {
            row.draw(canvas, layout, &x, number * layout.row - layout.bar / 2 - 2)?;
        }
        if let Some(x) = self.reference.map(x) {
            canvas.draw(&PathElement::new([(x, 0), (x, self.rows.len() as i32 * layout.row + 4)], INK))?;
        }
        Ok(())
    }
}

impl BarRow {
    /// Draws the row, centred on the height `y`. `x` maps a value to its pixel column.
    fn draw(&self, canvas: &Canvas<'_>, layout: &BarsLayout, x: &dyn Fn(f64) -> i32, y: i32) -> Drawn {
        let half = layout.bar / 2;
        let split = if self.beside.is_some() { y + 1 } else { y + half };
        let upper = self.spans.iter().map(|span| (*span, y - half, split));
        let all = upper.chain(self.beside.map(|span| (span, split + 1, y + half + 1)));
        for ((color, from, to), top, bottom) in all.filter(|((_, from, to), ..)| to > from) {
            // Even the shortest span stays visible.
            let corners = [(x(from), top), (x(to).max(x(from) + 2), bottom)];
            canvas.draw(&Rectangle::new(corners, color.filled()))?;
        }

        if let Some((min, max)) = self.spread.map(|(min, max)| (x(min), x(max))) {
            let whiskers = [(min, y - 4), (min, y + 4), (min, y), (max, y), (max, y - 4), (max, y + 4)];
            canvas.draw(&PathElement::new(whiskers, INK))?;
        }

        let (side, at) = match layout.labels {
            Some(labels) => (HPos::Right, (labels - 8, y)),
            None => (HPos::Left, (x(0.0), y - half - 9)),
        };
        canvas.draw_text(&truncated(&self.label, layout.width - 12), &aligned(side), at)?;
        canvas.draw_text(&truncated(&self.note, layout.notes), &aligned(HPos::Right), (layout.width - 2, y))
    }
}

impl Chart for Bars {
    fn svg(&self, width: u32) -> io::Result<String> {
        let layout = self.layout(width as i32);
        let height = layout.top + self.rows.len() as i32 * layout.row + 4 + self.axis.height();
        self.legend.above(width, height, &|canvas| self.plot(canvas, &layout))
    }
}
