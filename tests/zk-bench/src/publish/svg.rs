//! A horizontal bar chart as SVG. One template compiles much faster than a plotting crate.

use crate::report::table;
use crate::sample::Spread;

const WIDTH: usize = 760;
const MARGIN: usize = 16;
const AXIS_X: usize = 190;
const MAX_BAR_LENGTH: f64 = 300.0;
const ROW_HEIGHT: usize = 20;

/// The background is opaque, because a page's theme need not match the browser's color scheme.
const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#1f2328}\
    .title{font-size:16px;font-weight:600}.group{font-weight:600}.note{font-size:12px;fill:#59636e}\
    .page{fill:#fff;stroke:#d1d9e0}.ours{fill:#4493f8}.peer{fill:#9198a1}path{stroke:#1f2328}\
    @media(prefers-color-scheme:dark){text{fill:#f0f6fc}.note{fill:#9198a1}\
    .page{fill:#0d1117;stroke:#3d444d}.peer{fill:#656c76}path{stroke:#f0f6fc}}";

pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) unit: &'static str,
    pub(super) groups: Vec<Group>,
}

/// Bars that share a scale.
pub(super) struct Group {
    pub(super) label: String,
    pub(super) bars: Vec<Bar>,
}

pub(super) struct Bar {
    pub(super) label: String,
    pub(super) value: Spread,
}

impl Chart {
    /// Renders the chart with `notes` below it.
    pub(super) fn render(&self, notes: &[String]) -> String {
        let mut y = 28;
        let mut body = vec![text("title", MARGIN, y, self.title)];
        for Group { label, bars } in &self.groups {
            y += ROW_HEIGHT + 10;
            body.push(text("group", MARGIN, y, label));
            let values = bars.iter().map(|bar| bar.value);
            let max = values.fold(f64::MIN_POSITIVE, |max, value| max.max(value.max));
            body.push(format!(
                r#"<path d="M{AXIS_X} {}v{}"/>"#,
                y + 5,
                bars.len() * ROW_HEIGHT
            ));
            for bar in bars {
                y += ROW_HEIGHT;
                body.push(bar.render(y, max, self.unit));
            }
        }
        y += 10;
        for note in notes {
            y += 17;
            body.push(text("note", MARGIN, y, note));
        }
        let (height, title, body) = (y + MARGIN, escape(self.title), body.join("\n"));
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">
<title>{title}</title>
<style>{STYLE}</style>
<rect class="page" width="100%" height="100%" rx="6"/>
{body}
</svg>
"#
        )
    }
}

impl Bar {
    fn render(&self, y: usize, scale_max: f64, unit: &str) -> String {
        let label = text("label", 2 * MARGIN, y, &self.label);
        let value = self.value;
        let [min, median, max] =
            [value.min, value.median, value.max].map(|value| value / scale_max * MAX_BAR_LENGTH);
        let class = if self.label.starts_with("zk-") {
            "ours"
        } else {
            "peer"
        };
        let top = y - 12;
        let mut out = format!(
            r#"{label}<g transform="translate({AXIS_X} {top})"><rect class="{class}" width="{median:.1}" height="14"/>"#
        );
        let mut figure = format!("{} {unit}", table::number(value.median));
        if value.min < value.max {
            out += &format!(r#"<path d="M{min:.1} 3v8m0-4H{max:.1}m0-4v8" fill="none"/>"#);
            figure += &format!(
                " [{}–{}]",
                table::number(value.min),
                table::number(value.max)
            );
        }
        out + &format!(
            r#"<text x="{:.1}" y="12">{}</text></g>"#,
            max + 8.0,
            escape(&figure)
        )
    }
}

fn text(class: &str, x: usize, y: usize, content: &str) -> String {
    format!(
        r#"<text class="{class}" x="{x}" y="{y}">{}</text>"#,
        escape(content)
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
