//! Writes metrics in the text formats of Prometheus and OpenMetrics.

use std::io::{self, Write};

use super::text::sanitize;

/// The names and values of a sample's labels.
pub(crate) type Labels = Vec<(&'static str, String)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Prometheus declares a counter by the name of its samples, which ends in `_total`.
    Prometheus,
    /// OpenMetrics declares a counter without that suffix.
    OpenMetrics,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Gauge,
    Counter,
}

pub(crate) struct Metrics<'a> {
    out: &'a mut dyn Write,
    dialect: Dialect,
    /// The start of every name.
    prefix: &'static str,
}

impl<'a> Metrics<'a> {
    pub(crate) fn new(out: &'a mut dyn Write, dialect: Dialect, prefix: &'static str) -> Self {
        Self { out, dialect, prefix }
    }

    /// Writes a metric with all its samples. A counter's `name` has no `_total`.
    pub(crate) fn family(
        &mut self,
        name: &str,
        kind: Kind,
        help: &str,
        samples: impl IntoIterator<Item = (Labels, f64)>,
    ) -> io::Result<()> {
        let name = format!("{}{name}", self.prefix);
        let (kind, sample_name) = match kind {
            Kind::Gauge => ("gauge", name.clone()),
            Kind::Counter => ("counter", format!("{name}_total")),
        };
        let declared = if self.dialect == Dialect::Prometheus { &sample_name } else { &name };
        writeln!(self.out, "# TYPE {declared} {kind}\n# HELP {declared} {help}")?;
        for (labels, value) in samples {
            let labels: Vec<_> =
                labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect();
            let value = if value == f64::INFINITY { "+Inf".to_owned() } else { value.to_string() };
            writeln!(self.out, "{sample_name}{{{}}} {value}", labels.join(","))?;
        }
        Ok(())
    }

    /// OpenMetrics requires this last line, which Prometheus's format takes for a comment.
    pub(crate) fn finish(self) -> io::Result<()> {
        writeln!(self.out, "# EOF")
    }
}

fn escape(label: &str) -> String {
    sanitize(label).replace('\\', "\\\\").replace('"', "\\\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_infinity_is_spelled_for_prometheus() {
        let mut text = Vec::new();
        let mut metrics = Metrics::new(&mut text, Dialect::Prometheus, "a_");
        metrics
            .family("b", Kind::Counter, "Help.", [(vec![("c", "\"\n".to_owned())], f64::INFINITY)])
            .unwrap();
        metrics.finish().unwrap();
        let expected =
            "# TYPE a_b_total counter\n# HELP a_b_total Help.\na_b_total{c=\"\\\"\\\\u{a}\"} +Inf\n# EOF\n";
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }
}
