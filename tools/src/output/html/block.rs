//! The blocks that a report page consists of, such as headings, tables and charts, and the HTML for each.

use std::fmt::{self, Display, Formatter, Write as _};

use crate::output::text::sanitize;

/// The severity of a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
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

impl Tone {
    /// The tone's class in the style sheet.
    fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }
}

/// Text from a caller, which may come from a log. Its `Display` escapes it, so it is safe inside an element and inside
/// a quoted attribute.
#[derive(Debug, Default)]
pub(super) struct EscapedText(String);

impl EscapedText {
    pub(super) fn new(text: &str) -> Self {
        Self(sanitize(text))
    }
}

impl Display for EscapedText {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| match c {
            '<' => f.write_str("&lt;"),
            '>' => f.write_str("&gt;"),
            '&' => f.write_str("&amp;"),
            '"' => f.write_str("&quot;"),
            '\'' => f.write_str("&#x27;"),
            '/' => f.write_str("&#x2f;"),
            c => f.write_char(c),
        })
    }
}

/// A part of a page. All its text is [`EscapedText`], except for class names and the SVG of a chart, which the
/// charting library has escaped.
#[derive(Debug)]
pub(super) enum Block {
    Verdict { tone: Tone, headline: EscapedText, detail: EscapedText },
    Figures(Vec<[EscapedText; 3]>),
    Part(EscapedText),
    Heading(EscapedText),
    // The headings of the later sections. Each links to the `Anchor` that has its position in this list.
    Index(Vec<EscapedText>),
    Anchor(usize),
    Paragraph(EscapedText),
    Link { text: EscapedText, path: EscapedText },
    Card { title: EscapedText, badge: EscapedText, rows: Vec<[EscapedText; 2]> },
    Table { columns: Vec<Column>, rows: Vec<Vec<EscapedText>> },
    Chart { description: EscapedText, wide: String, narrow: String },
}

#[derive(Debug)]
pub(super) struct Column {
    pub(super) class: &'static str,
    pub(super) name: EscapedText,
}

impl Display for Block {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Verdict { tone, headline, detail } => {
                let class = tone.class();
                writeln!(
                    f,
                    r#"<div class="verdict {class}"><strong>{headline}</strong><p>{detail}</p></div>"#
                )
            }
            Self::Figures(figures) => write_figures(f, figures),
            Self::Part(text) => writeln!(f, r#"<h2 class="part">{text}</h2>"#),
            Self::Heading(text) => writeln!(f, "<h2>{text}</h2>"),
            Self::Index(headings) => write_index(f, headings),
            Self::Anchor(number) => writeln!(f, r#"<div id="section-{number}"></div>"#),
            Self::Paragraph(text) => writeln!(f, "<p>{text}</p>"),
            Self::Link { text, path } => writeln!(f, r#"<p><a href="./{path}">{text}</a></p>"#),
            Self::Card { title, badge, rows } => write_card(f, title, badge, rows),
            Self::Table { columns, rows } => write_table(f, columns, rows),
            Self::Chart { description, wide, narrow } => {
                writeln!(f, r#"<div class="chart" role="img" aria-label="{description}">"#)?;
                writeln!(f, r#"  <div class="wide">{wide}</div>"#)?;
                writeln!(f, r#"  <div class="narrow">{narrow}</div>"#)?;
                writeln!(f, "</div>")
            }
        }
    }
}

fn write_index(f: &mut Formatter<'_>, headings: &[EscapedText]) -> fmt::Result {
    writeln!(f, "<nav><ul>")?;
    for (number, heading) in headings.iter().enumerate() {
        writeln!(f, r##"  <li><a href="#section-{number}">{heading}</a></li>"##)?;
    }
    writeln!(f, "</ul></nav>")
}

fn write_figures(f: &mut Formatter<'_>, figures: &[[EscapedText; 3]]) -> fmt::Result {
    writeln!(f, r#"<div class="figures">"#)?;
    for [label, value, note] in figures {
        writeln!(f, "  <div><span>{label}</span><strong>{value}</strong><span>{note}</span></div>")?;
    }
    writeln!(f, "</div>")
}

fn write_card(
    f: &mut Formatter<'_>,
    title: &EscapedText,
    badge: &EscapedText,
    rows: &[[EscapedText; 2]],
) -> fmt::Result {
    writeln!(f, r#"<section class="card">"#)?;
    write!(f, "  <header><h3>{title}</h3>")?;
    if !badge.0.is_empty() {
        write!(f, r#"<span class="badge">{badge}</span>"#)?;
    }
    write!(f, "</header>\n  <dl>")?;
    for [label, text] in rows {
        // The label `$` marks a command.
        if label.0 == "$" {
            write!(f, "<dt></dt><dd><code>{text}</code></dd>")?;
        } else {
            write!(f, "<dt>{label}</dt><dd>{text}</dd>")?;
        }
    }
    writeln!(f, "</dl>\n</section>")
}

fn write_table(f: &mut Formatter<'_>, columns: &[Column], rows: &[Vec<EscapedText>]) -> fmt::Result {
    writeln!(f, r#"<div class="table"><table>"#)?;
    write!(f, "  <thead><tr>")?;
    for Column { class, name } in columns {
        write!(f, r#"<th scope="col" class="{class}">{name}</th>"#)?;
    }
    writeln!(f, "</tr></thead>\n  <tbody>")?;
    let empty = EscapedText::default();
    for row in rows {
        write!(f, "  <tr>")?;
        for (number, column) in columns.iter().enumerate() {
            write!(f, r#"<td class="{}">{}</td>"#, column.class, row.get(number).unwrap_or(&empty))?;
        }
        writeln!(f, "</tr>")?;
    }
    writeln!(f, "  </tbody>\n</table></div>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_that_mean_something_in_markup_are_escaped() {
        let text = EscapedText::new(r#"</a b='&amp;' c="é">"#).to_string();
        assert_eq!(text, "&lt;&#x2f;a b=&#x27;&amp;amp;&#x27; c=&quot;é&quot;&gt;");
    }

    #[test]
    fn a_short_row_is_padded_with_empty_cells() {
        let columns = ["text", "number"].map(|class| Column { class, name: EscapedText::new("name") });
        let table = Block::Table { columns: columns.into(), rows: vec![vec![EscapedText::new("a")]] };
        assert!(table.to_string().contains(r#"<tr><td class="text">a</td><td class="number"></td></tr>"#));
    }
}
