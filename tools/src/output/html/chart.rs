//! The parts that all charts share: canvas, colours, text and legend.

use std::io;

use plotters::coord::Shift;
use plotters::prelude::{
    Color as _, DrawingArea, DrawingAreaErrorKind, IntoDrawingArea, IntoFont, RGBColor, Rectangle,
    SVGBackend, TextStyle, WHITE,
};
use plotters::style::text_anchor::{HPos, Pos, VPos};
use unicode_width::UnicodeWidthChar;

use crate::output::text::sanitize;

pub(super) const INK: RGBColor = RGBColor(0x37, 0x41, 0x51);
pub(super) const GRID: RGBColor = RGBColor(0xe5, 0xe7, 0xeb);
/// The sizes of a legend, in pixels: the height of a line, its left margin, the distance from the start of an entry to
/// its name, and the gap between entries.
const LEGEND_LINE: i32 = 20;
const LEGEND_MARGIN: i32 = 2;
const LEGEND_NAME_OFFSET: i32 = 16;
const LEGEND_GAP: i32 = 12;

pub(super) type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;
pub(super) type Drawn = Result<(), DrawingAreaErrorKind<io::Error>>;

/// A chart that can be laid out at any width.
pub trait Chart {
    /// Draws a standalone SVG document, `width` pixels wide.
    ///
    /// # Errors
    /// The charting library failed.
    fn svg(&self, width: u32) -> io::Result<String>;
}

/// The colour of a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "colour names")]
pub enum Color {
    Blue = 0x2563c9,
    Orange = 0xe07b18,
    Green = 0x1a9470,
    Red = 0xc8374d,
    Purple = 0x8456c4,
    Gray = 0xb9c0cb,
    PaleBlue = 0xbcd2f5,
    PaleOrange = 0xf9dfc2,
}

/// The names and colours of a chart's series.
#[derive(Clone, Debug, Default)]
pub(super) struct Legend(Vec<(String, RGBColor)>);

impl Legend {
    /// Returns the colour of a series. A new series gets `color`, or the next one of the palette.
    pub(super) fn color(&mut self, name: &str, color: Option<Color>) -> RGBColor {
        use Color::{Blue, Gray, Green, Orange, PaleBlue, PaleOrange, Purple, Red};
        let name = sanitize(name);
        if let Some((_, color)) = self.0.iter().find(|(other, _)| *other == name) {
            return *color;
        }
        let palette = [Blue, Orange, Green, Purple, Red, Gray, PaleBlue, PaleOrange];
        let color = color.unwrap_or(palette[self.0.len() % palette.len()]);
        let [_, r, g, b] = (color as u32).to_be_bytes();
        self.0.push((name, RGBColor(r, g, b)));
        RGBColor(r, g, b)
    }

    /// Draws the legend, and below it a plot that is `height` pixels high.
    pub(super) fn above(
        &self,
        width: u32,
        height: i32,
        plot: &dyn Fn(&Canvas<'_>) -> Drawn,
    ) -> io::Result<String> {
        // Lay out the legend's entries from left to right, and start a new line where one does not fit.
        let mut entries = Vec::new();
        let mut x = LEGEND_MARGIN;
        let mut y = LEGEND_LINE / 2;
        for (name, color) in self.0.iter().filter(|(name, _)| !name.is_empty()) {
            let entry_width = LEGEND_NAME_OFFSET + text_width(name);
            if x > LEGEND_MARGIN && x + entry_width > width as i32 {
                x = LEGEND_MARGIN;
                y += LEGEND_LINE;
            }
            entries.push((name, color, x, y));
            x += entry_width + LEGEND_GAP;
        }
        let top = if entries.is_empty() { 0 } else { y + LEGEND_LINE };

        let draw = |canvas: Canvas<'_>| {
            canvas.fill(&WHITE)?;
            for (name, color, x, y) in entries {
                canvas.draw(&Rectangle::new([(x, y - 5), (x + 10, y + 5)], color.filled()))?;
                canvas.draw_text(name, &aligned(HPos::Left), (x + LEGEND_NAME_OFFSET, y))?;
            }
            plot(&canvas.margin(top, 0, 0, 0))?;
            canvas.present()
        };

        let mut svg = String::new();
        draw(SVGBackend::with_string(&mut svg, (width, (top + height) as u32)).into_drawing_area())
            .map_err(io::Error::other)?;
        Ok(svg)
    }
}

/// The font of all charts. Plotters divides a font's size by 1.24, so this one is drawn at 12 pixels.
pub(super) fn font() -> TextStyle<'static> {
    ("Helvetica, Arial, sans-serif", 12.0 * 1.24).into_font().color(&INK)
}

pub(super) fn aligned(side: HPos) -> TextStyle<'static> {
    font().pos(Pos::new(side, VPos::Center))
}

/// Estimates the width of text in [`font`], in pixels. The widths are those of DejaVu Sans, which is the usual fallback
/// on Linux and is wider than Arial.
pub(super) fn text_width(text: &str) -> i32 {
    let tenths_of_pixel = |c| match c {
        'i' | 'j' | 'l' | 'I' | 'J' | ' ' | '.' | ',' | '\'' => 39,
        'f' | 'r' | 't' | '-' | '(' | ')' | '/' | ':' | ';' => 50,
        'm' | 'w' | 'M' | 'W' | '@' | '%' | '…' => 120,
        'a'..='z' | '0'..='9' => 77,
        _ if c.is_ascii() => 100,
        // Any other character takes 0, 1 or 2 columns on a terminal, which gives its approximate width.
        _ => c.width().map_or(0, |columns| [0, 100, 120][columns.min(2)]),
    };
    text.chars().take(10_000).map(tenths_of_pixel).sum::<i32>() / 10
}

/// Truncates text to at most `pixels`.
pub(super) fn truncated(text: &str, pixels: i32) -> String {
    if text_width(text) <= pixels {
        return text.to_owned();
    }
    let prefixes = text.char_indices().take(10_000).map(|(at, _)| &text[..at]);
    let fitting = prefixes.take_while(|prefix| text_width(prefix) + text_width("…") <= pixels).last();
    format!("{}…", fitting.unwrap_or_default())
}
