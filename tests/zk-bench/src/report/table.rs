//! Plain-text tables and compact number formatting.

use crate::sample::Spread;

/// A table with a header row. Each column is as wide as its widest cell.
#[derive(Default)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(heading: &[&str]) -> Self {
        Self {
            rows: vec![heading.iter().map(|cell| (*cell).to_owned()).collect()],
        }
    }

    pub(crate) fn add_row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Renders the table as Markdown, padded so that it is also readable as plain text.
    pub(crate) fn text(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
        };
        let widths: Vec<usize> = (0..columns)
            .map(|column| width(column).unwrap_or(0))
            .collect();
        let mut out = String::new();
        for (index, row) in self.rows.iter().enumerate() {
            for (column, width) in widths.iter().enumerate() {
                let cell = row.get(column).map_or("", String::as_str);
                let padding = " ".repeat(width - cell.chars().count());
                out.push_str(&if column == 0 {
                    format!("| {cell}{padding} ")
                } else {
                    format!("| {padding}{cell} ")
                });
            }
            out.push_str("|\n");
            if index == 0 {
                for (column, width) in widths.iter().enumerate() {
                    let dashes = "-".repeat(width + 1);
                    out.push_str(&if column == 0 {
                        format!("|{dashes}-")
                    } else {
                        format!("|{dashes}:")
                    });
                }
                out.push_str("|\n");
            }
        }
        out
    }
}

/// Formats a number with three significant digits, and at most two decimal places.
pub(crate) fn number(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 999.5 => {
            let unit = 10_f64.powf(magnitude.log10().floor() - 2.0);
            with_thousands_separators((value / unit).round() * unit)
        }
        magnitude if magnitude >= 100.0 => format!("{value:.0}"),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats a number as an integer, such as `12,345`.
fn with_thousands_separators(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 && !out.ends_with('-') {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a [`Spread`] as `median [min–max]`. Returns a dash for `None`.
pub(crate) fn spread(spread: Option<Spread>) -> String {
    spread.map_or_else(
        || "-".to_owned(),
        |spread| {
            format!(
                "{} [{}–{}]",
                number(spread.median),
                number(spread.min),
                number(spread.max)
            )
        },
    )
}

/// Formats the ratio of our median to theirs, or "tie" if the ranges overlap. Returns a dash if
/// there is no ratio.
pub(crate) fn ratio(ours: Option<Spread>, theirs: Option<Spread>) -> String {
    match ours.zip(theirs) {
        Some((ours, theirs)) if ours.overlaps(theirs) => "tie".to_owned(),
        Some((ours, theirs)) if theirs.median > 0.0 => number(ours.median / theirs.median),
        _ => "-".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_and_have_thousands_separators() {
        assert_eq!(number(1_234_567.8), "1,230,000");
        assert_eq!(number(123.4), "123");
        assert_eq!(number(1.234), "1.23");
    }

    #[test]
    fn overlapping_ranges_are_a_tie() {
        let ours = Spread::of([10.0, 20.0, 30.0]);
        assert_eq!(ratio(ours, Spread::of([30.0, 80.0, 90.0])), "tie");
        assert_eq!(ratio(ours, Spread::of([31.0, 80.0, 90.0])), "0.25");
        assert_eq!(ratio(ours, Spread::of([1.0, 2.0, 10.0])), "tie");
        assert_eq!(ratio(ours, Spread::of([0.0])), "-");
        assert_eq!(ratio(ours, None), "-");
    }

    #[test]
    fn columns_are_padded_to_widest_cell() {
        let mut table = Table::new(&["a", "b"]);
        table.add_row(vec!["long".into(), "1".into()]);
        assert_eq!(table.text(), "| a    | b |\n|------|--:|\n| long | 1 |\n");
    }
}
