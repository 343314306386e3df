//! [`Page`], which collects the blocks of an HTML report in reading order, and renders them as one document.

use std::io;

use super::block::{Block, Column, EscapedText, Tone};
use super::chart::Chart;

/// Each chart is drawn at both these widths, and the style sheet shows the one that fits. Scaling a single drawing
/// would make its text illegible.
const CHART_WIDTHS: [u32; 2] = [880, 350];

/// An HTML page.
#[derive(Debug)]
pub struct Page {
    title: EscapedText,
    subtitle: EscapedText,
    blocks: Vec<Block>,
    chart_error: Option<String>,
}

impl Page {
    /// An empty page.
    pub fn new(title: &str, subtitle: &str) -> Self {
        Self {
            title: EscapedText::new(title),
            subtitle: EscapedText::new(subtitle),
            blocks: Vec::new(),
            chart_error: None,
        }
    }

    /// Adds the conclusion, in a coloured box.
    pub fn verdict(&mut self, tone: Tone, headline: &str, detail: &str) -> &mut Self {
        self.push(Block::Verdict {
            tone,
            headline: EscapedText::new(headline),
            detail: EscapedText::new(detail),
        })
    }

    /// Adds a headline figure. Consecutive figures share a row.
    pub fn figure(&mut self, label: &str, value: &str, note: &str) -> &mut Self {
        let figure = [label, value, note].map(EscapedText::new);
        match self.blocks.last_mut() {
            Some(Block::Figures(figures)) => figures.push(figure),
            _ => self.blocks.push(Block::Figures(vec![figure])),
        }
        self
    }

    /// Starts a part of the page, which has several sections.
    pub(crate) fn part(&mut self, text: &str) -> &mut Self {
        self.push(Block::Part(EscapedText::new(text)))
    }

    /// Starts a section.
    pub fn heading(&mut self, text: &str) -> &mut Self {
        let index = self.blocks.iter_mut().find(|block| matches!(block, Block::Index(_)));
        if let Some(Block::Index(headings)) = index {
            let number = headings.len();
            headings.push(EscapedText::new(text));
            self.push(Block::Anchor(number));
        }
        self.push(Block::Heading(EscapedText::new(text)))
    }

    /// Adds a list of links to all sections that are started after it. Only a page's first index gets entries.
    pub fn index(&mut self) -> &mut Self {
        self.push(Block::Index(Vec::new()))
    }

    /// Adds a paragraph.
    pub fn text(&mut self, text: &str) -> &mut Self {
        self.push(Block::Paragraph(EscapedText::new(text)))
    }

    /// Adds a link to a file, relative to the page.
    pub fn link(&mut self, text: &str, path: &str) -> &mut Self {
        self.push(Block::Link { text: EscapedText::new(text), path: EscapedText::new(path) })
    }

    /// Adds a box of `(label, text)` rows. The badge may be empty. The label `$` marks a command.
    pub fn card(&mut self, title: &str, badge: &str, rows: &[(&str, &str)]) -> &mut Self {
        let rows = rows.iter().map(|&(label, text)| [label, text].map(EscapedText::new)).collect();
        self.push(Block::Card { title: EscapedText::new(title), badge: EscapedText::new(badge), rows })
    }

    /// Adds a table. A column is right-aligned if its name starts with `>`, and monospaced if its name starts with a
    /// backtick.
    pub fn table(
        &mut self,
        columns: &[&str],
        rows: impl IntoIterator<Item = impl IntoIterator<Item = String>>,
    ) -> &mut Self {
        let column = |name: &&str| match name.split_at_checked(1) {
            Some((">", name)) => Column { class: "number", name: EscapedText::new(name) },
            Some(("`", name)) => Column { class: "code", name: EscapedText::new(name) },
            _ => Column { class: "text", name: EscapedText::new(name) },
        };
        let rows = rows.into_iter().map(|row| row.into_iter().map(|cell| EscapedText::new(&cell)).collect());
        self.push(Block::Table { columns: columns.iter().map(column).collect(), rows: rows.collect() })
    }

    /// Adds a chart, with a description for screen readers.
    pub fn chart(&mut self, description: &str, chart: &dyn Chart) -> &mut Self {
        match CHART_WIDTHS.map(|width| chart.svg(width)) {
            [Ok(wide), Ok(narrow)] => {
                self.blocks.push(Block::Chart { description: EscapedText::new(description), wide, narrow });
            }
            [Err(error), _] | [_, Err(error)] => self.chart_error = Some(format!("{description}: {error}")),
        }
        self
    }

    /// Returns the document.
    ///
    /// # Errors
    /// A chart could not be drawn.
    pub fn render(&self) -> io::Result<String> {
        if let Some(error) = &self.chart_error {
            return Err(io::Error::other(error.clone()));
        }
        let Self { title, subtitle, .. } = self;
        let head = include_str!("head.html");
        let blocks: String = self.blocks.iter().map(Block::to_string).collect();
        Ok(format!(
            r#"<!DOCTYPE html>
<html lang="en">
<head>
{head}<title>{title}</title>
</head>
<body>
<main>
<h1>{title}</h1>
<p>{subtitle}</p>
{blocks}</main>
</body>
</html>"#
        ))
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
        let mut bars = Bars::new(axis.clone());
        let mut lines = Lines::new(axis.clone(), axis.log());
        let mut page = Page::new(text, text);
        page.chart("empty", &bars).chart("empty", &lines);
        bars.bar(text, text, 2.0, Some((1.0, f64::NAN))).spans(text, [(text, 1.0, 2.0)], text);
        lines.line(text, [(0.0, 0.0), (1.0, 5.0)]);
        page.verdict(Tone::Bad, text, text)
            .figure(text, text, text)
            .index()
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
