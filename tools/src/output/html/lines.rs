//! Draws line charts as SVG, for the HTML reports.

use std::io;

use plotters::prelude::{ChartBuilder, Circle, Color as _, LineSeries, RGBColor};

use super::axis::Axis;
use super::chart::{Canvas, Chart, Drawn, GRID, Legend, font};

/// A chart with one line for each series.
#[derive(Clone, Debug)]
pub struct Lines {
    x: Axis,
    y: Axis,
    legend: Legend,
    lines: Vec<(RGBColor, Vec<(f64, f64)>)>,
}

impl Lines {
    /// An empty chart.
    pub fn new(x: Axis, y: Axis) -> Self {
        Self { x, y, legend: Legend::default(), lines: Vec::new() }
    }

    /// Adds a line through `(x, y)` points, skipping those that are not finite.
    pub fn line(&mut self, name: &str, points: impl IntoIterator<Item = (f64, f64)>) -> &mut Self {
        let points = points.into_iter().filter(|(x, y)| x.is_finite() && y.is_finite()).collect();
        self.lines.push((self.legend.color(name, None), points));
        self
    }

    fn plot(&self, canvas: &Canvas<'_>, width: u32) -> Drawn {
        let points = || self.lines.iter().flat_map(|(_, points)| points);
        let x = self.x.fit(points().map(|point| point.0));
        let y = self.y.fit(points().map(|point| point.1));
        let mut chart = ChartBuilder::on(canvas)
            .margin_top(8)
            .margin_right(20)
            .x_label_area_size(self.x.height())
            .y_label_area_size(self.y.height() + 32)
            .build_cartesian_2d(x, y)?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .x_labels((width / 90).max(5) as usize)
            .y_labels(8)
            .bold_line_style(GRID)
            .axis_style(GRID)
            .label_style(font())
            .x_desc(&self.x.title)
            .y_desc(&self.y.title)
            .draw()?;

        for (color, points) in &self.lines {
            chart.draw_series(LineSeries::new(points.iter().copied(), color.stroke_width(2)))?;
            chart.draw_series(points.iter().map(|point| Circle::new(*point, 3, color.filled())))?;
        }
        Ok(())
    }
}

impl Chart for Lines {
    fn svg(&self, width: u32) -> io::Result<String> {
        self.legend.above(width, (width as i32 * 2 / 5).max(260), &|canvas| self.plot(canvas, width))
    }
}
