//! A report page, built from blocks in reading order.

use std::io;

use minijinja::Environment;
use minijinja::value::Serde;
use serde::Serialize;

use super::chart::Chart;
use crate::output::text::sanitize;

/// Each chart is drawn at these widths and the style sheet shows one, because scaling would make its text illegible.
const CHART_WIDTHS: [u32; 2] = [880, 350];

/// The severity of a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Tone {
    /// No action is needed.
    Good,
    /// Something can be improved.
    Warning,
    /// A limit is exceeded, or something failed.
    Bad,
}

/// An HTML page.
#[derive(Debug, Serialize)]
pub struct Page {
    title: String,
    subtitle: String,
    blocks: Vec<Block>,
    #[serde(skip)]
    chart_error: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Block {
    Verdict { tone: Tone, headline: String, detail: String },
    Figures { figures: Vec<[String; 3]> },
    Part { text: String },
    Heading { text: String },
    Text { text: String },
    Link { text: String, path: String },
    Card { title: String, badge: String, rows: Vec<[String; 2]> },
    Table { columns: Vec<(&'static str, String)>, rows: Vec<Vec<String>> },
    Chart { description: String, wide: String, narrow: String },
}

impl Page {
    /// An empty page.
    pub fn new(title: &str, subtitle: &str) -> Self {
        Self { title: sanitize(title), subtitle: sanitize(subtitle), blocks: Vec::new(), chart_error: None }
    }

    /// Adds the conclusion, in a coloured box.
    pub fn verdict(&mut self, tone: Tone, headline: &str, detail: &str) -> &mut Self {
        self.push(Block::Verdict { tone, headline: sanitize(headline), detail: sanitize(detail) })
    }

    /// Adds a headline figure. Consecutive figures share a row.
    pub fn figure(&mut self, label: &str, value: &str, note: &str) -> &mut Self {
        let figure = [label, value, note].map(sanitize);
        match self.blocks.last_mut() {
            Some(Block::Figures { figures }) => figures.push(figure),
            _ => self.blocks.push(Block::Figures { figures: vec![figure] }),
        }
        self
    }

    /// Starts a part of the page, which has several sections.
    pub(crate) fn part(&mut self, text: &str) -> &mut Self {
        self.push(Block::Part { text: sanitize(text) })
    }

    /// Starts a section.
    pub fn heading(&mut self, text: &str) -> &mut Self {
        self.push(Block::Heading { text: sanitize(text) })
    }

    /// Adds a paragraph.
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.push(Block::Text { text: sanitize(text) })
    }

    /// Adds a link to a file, relative to the page.
    pub fn link(&mut self, text: &str, path: &str) -> &mut Self {
        self.push(Block::Link { text: sanitize(text), path: sanitize(path) })
    }

    /// Adds a box of `(label, text)` rows. The badge may be empty. The label `$` marks a command.
    pub fn card(&mut self, title: &str, badge: &str, rows: &[(&str, &str)]) -> &mut Self {
        let rows = rows.iter().map(|&(label, text)| [label, text].map(sanitize)).collect();
        self.push(Block::Card { title: sanitize(title), badge: sanitize(badge), rows })
    }

    /// Adds a table. A column is right-aligned if its name starts with `>`, and monospaced if with a backtick.
    pub fn table(
        &mut self,
        columns: &[&str],
        rows: impl IntoIterator<Item = impl IntoIterator<Item = String>>,
    ) -> &mut Self {
        let column = |name: &&str| match name.split_at_checked(1) {
            Some((">", name)) => ("number", sanitize(name)),
            Some(("`", name)) => ("code", sanitize(name)),
            _ => ("text", sanitize(name)),
        };
        let rows = rows.into_iter().map(|row| row.into_iter().map(|cell| sanitize(&cell)).collect());
        self.push(Block::Table { columns: columns.iter().map(column).collect(), rows: rows.collect() })
    }

    /// Adds a chart, with a description for screen readers.
    pub fn chart(&mut self, description: &str, chart: &dyn Chart) -> &mut Self {
        match CHART_WIDTHS.map(|width| chart.svg(width)) {
            [Ok(wide), Ok(narrow)] => {
                self.blocks.push(Block::Chart { description: sanitize(description), wide, narrow });
            }
            [Err(error), _] | [_, Err(error)] => self.chart_error = Some(format!("{description}: {error}")),
        }
        self
    }

    /// Returns the document.
    ///
    /// # Errors
    /// A chart could not be drawn, or the template failed.
    pub fn render(&self) -> io::Result<String> {
        if let Some(error) = &self.chart_error {
            return Err(io::Error::other(error.clone()));
        }
        // The name's extension turns on escaping.
        Environment::new()
            .render_named_str("page.html", include_str!("page.html"), Serde(self))
            .map_err(io::Error::other)
    }

    fn push(&mut self, block: Block) -> &mut Self {
        self.blocks.push(block);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::html::{Axis, Bars, Lines, Unit};

    #[test]
    fn text_is_escaped_in_every_block() {
        let text = "\"><xss>\u{202e}";
        let axis = Axis::new(Unit::Seconds).title(text);
        let (mut bars, mut lines) = (Bars::new(axis.clone()), Lines::new(axis.clone(), axis.log()));
        let mut page = Page::new(text, text);
        page.chart("empty", &bars).chart("empty", &lines);
        bars.bar(text, text, 2.0, Some((1.0, f64::NAN))).spans(text, [(text, 1.0, 2.0)], text);
        lines.line(text, [(0.0, 0.0), (1.0, 5.0)]);
        page.verdict(Tone::Bad, text, text)
            .figure(text, text, text)
            .part(text)
            .heading(text)
            .text(text)
            .link(text, text);
        page.card(text, text, &[(text, text)]).table(&[text], [[text.to_owned()]]);
        let html = page.chart(text, &bars).chart(text, &lines).render().unwrap();
        assert!(!html.contains("<xss") && !html.contains('\u{202e}'));
        assert!(html.contains(r"<h2>&quot;&gt;&lt;xss&gt;\u{202e}</h2>"));
        assert_eq!(html.matches("<svg ").count(), 8);
    }
}
