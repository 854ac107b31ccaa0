//! Draws a chart as SVG, for light and dark pages: a table with a group of bars in each cell.
//!
//! Each group has its own scale, which starts at zero. All lengths are in pixels.

const WIDTH: usize = 800;
const MARGIN: usize = 24;
const INNER_WIDTH: usize = WIDTH - 2 * MARGIN;
const LABEL_WIDTH: usize = 194;
/// The space for the numbers after the longest bar.
const NUMBERS_WIDTH: usize = 116;
const LINE_HEIGHT: usize = 17;

const STYLE: &str = "\
  .card { fill: #ffffff; stroke: #d0d7de } text { fill: #22262c } .soft { fill: #5c646e }
  .own { fill: #1f5fa8 } .api { fill: #2a8c82 } .etcd { fill: #b4bcc5 } .zookeeper { fill: #c9a66b }
  line { stroke: #d0d7de } .behind { fill: #b3420e; font-weight: 650 }
  @media (prefers-color-scheme: dark) {
    .card { fill: #15181c; stroke: #2e343b } text { fill: #e3e6ea } .soft { fill: #9da6b0 }
    .own { fill: #6fb0f5 } .api { fill: #5cc4b8 } .etcd { fill: #69737e } .zookeeper { fill: #9c8250 }
    line { stroke: #2e343b } .behind { fill: #ffa066 }
  }";

pub(crate) struct Chart {
    pub(super) title: &'static str,
    pub(super) columns: Vec<String>,
    pub(super) rows: Vec<Row>,
    /// One line about the method.
    pub(super) note: &'static str,
}

pub(super) struct Row {
    /// The row's label. Its first comma begins a second line.
    pub(super) label: String,
    pub(super) cells: Vec<Bars>,
}

/// The results of all sides for one load.
pub(super) struct Bars {
    pub(super) own_protocol: Option<f64>,
    pub(super) etcd_api: f64,
    pub(super) etcd: f64,
    pub(super) zookeeper: Option<f64>,
    pub(super) better: Better,
}

#[derive(Clone, Copy)]
pub(super) enum Better {
    Higher,
    Lower,
}

impl Chart {
    /// Whether the chart has bars for ZooKeeper.
    pub(super) fn has_zookeeper(&self) -> bool {
        self.rows[0].cells[0].zookeeper.is_some()
    }

    /// Returns the SVG. `etcd` and `zookeeper` are the product names with their versions.
    pub(super) fn draw(&self, etcd: &str, zookeeper: Option<&str>, cores: usize) -> String {
        let mut sides = vec![("api", "raft-kv, etcd API"), ("etcd", etcd)];
        if self.rows[0].cells[0].own_protocol.is_some() {
            sides.insert(0, ("own", "raft-kv, own protocol"));
        }
        sides.extend(zookeeper.map(|name| ("zookeeper", name)));
        let mut body = legend(&sides);

        let column_width = (INNER_WIDTH - LABEL_WIDTH) / self.columns.len();
        for (x, heading) in (LABEL_WIDTH..).step_by(column_width).zip(&self.columns) {
            body += &format!("<text x='{x}' y='90' font-weight='650'>{heading}</text>\n");
        }

        let mut y = 100;
        for row in &self.rows {
            let row = row.draw(column_width);
            body += &format!("<g transform='translate(0 {y})'>\n{row}</g>\n");
            y += sides.len() * LINE_HEIGHT + 12;
        }

        let Chart { title, note, .. } = self;
        let height = y + 76;
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='-1 -1 {} {}' font-family='system-ui, -apple-system, Segoe UI, Helvetica, Arial, sans-serif' font-size='12'>
<!-- Made by `cargo xtask bench cluster`. -->
<title>{title}</title>
<style>
  {STYLE}
</style>
<rect class='card' width='{WIDTH}' height='{height}' rx='10'/>
<g transform='translate({MARGIN} 0)'>
<text y='34' font-weight='650' font-size='16'>{title}</text>
{body}<g transform='translate(0 {y})'>
<text class='soft' y='22'>{note}</text>
<text class='soft' y='39'>All nodes and the clients share one machine with {cores} cores. A majority syncs each write.</text>
<text class='soft' y='56'>Each group of bars has its own scale. In parentheses: raft-kv ÷ etcd, in bold if etcd is ahead.</text>
</g>
</g>
</svg>
",
            WIDTH + 2,
            height + 2,
        )
    }
}

/// Draws the legend from the CSS class and the name of each side.
fn legend(sides: &[(&str, &str)]) -> String {
    let mut svg = String::new();
    for (x, (class, name)) in (0..).step_by(LABEL_WIDTH).zip(sides) {
        svg += &format!(
            "<rect class='{class}' x='{x}' y='48' width='13' height='13' rx='2'/>\n\
             <text x='{x}' dx='19' y='59'>{name}</text>\n"
        );
    }
    svg
}

impl Row {
    fn draw(&self, column_width: usize) -> String {
        let (name, detail) = self.label.split_once(", ").unwrap_or((&self.label, ""));
        let mut svg = format!(
            "<line x2='{INNER_WIDTH}'/>\n\
             <text y='19'>{name}</text>\n\
             <text class='soft' y='36'>{detail}</text>\n"
        );

        for (x, bars) in (LABEL_WIDTH..).step_by(column_width).zip(&self.cells) {
            svg += &bars.draw(x, column_width - NUMBERS_WIDTH);
        }
        svg
    }
}

impl Bars {
    fn draw(&self, x: usize, longest: usize) -> String {
        let mut bars = vec![
            ("api", self.etcd_api, self.ratio(self.etcd_api)),
            ("etcd", self.etcd, String::new()),
        ];
        if let Some(value) = self.own_protocol {
            bars.insert(0, ("own", value, self.ratio(value)));
        }
        bars.extend(
            self.zookeeper
                .map(|value| ("zookeeper", value, String::new())),
        );
        let highest = bars.iter().map(|(_, value, _)| *value).fold(0.0, f64::max);

        let mut svg = String::new();
        for (y, (class, value, ratio)) in (8..).step_by(LINE_HEIGHT).zip(bars) {
            let width = value / highest * longest as f64;
            let end = x as f64 + width;
            let value = with_commas(value);
            svg += &format!(
                "<rect class='{class}' x='{x}' y='{y}' width='{width:.1}' height='13' rx='2'/>\n\
                 <text x='{end:.1}' dx='6' y='{y}' dy='11'>{value}{ratio}</text>\n"
            );
        }
        svg
    }

    fn ratio(&self, value: f64) -> String {
        let is_behind = match self.better {
            Better::Higher => value < self.etcd,
            Better::Lower => value > self.etcd,
        };
        let class = if is_behind { "behind" } else { "soft" };

        let ratio = value / self.etcd;
        let decimals = if ratio < 1.0 { 2 } else { 1 };
        format!(" <tspan class='{class}'>({ratio:.decimals$}×)</tspan>")
    }
}

/// Rounds a number to at least two digits, and separates its thousands.
fn with_commas(number: f64) -> String {
    if number < 9.95 {
        return format!("{number:.1}");
    }

    let mut text = format!("{number:.0}");
    for position in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_commas_rounds_and_separates_thousands() {
        let texts = [0.52, 999.4, 999.6, 123_456.0, 1_234_567.0].map(with_commas);
        assert_eq!(texts, ["0.5", "999", "1,000", "123,456", "1,234,567"]);
    }

    #[test]
    fn a_bar_is_marked_if_etcd_is_ahead() {
        let is_marked = |etcd_api, better| {
            let bars = Bars {
                own_protocol: None,
                etcd_api,
                etcd: 2.0,
                zookeeper: None,
                better,
            };
            bars.draw(0, 100).contains("behind")
        };

        assert!(is_marked(1.0, Better::Higher));
        assert!(is_marked(3.0, Better::Lower));
        assert!(!is_marked(3.0, Better::Higher));
        assert!(!is_marked(1.0, Better::Lower));
    }
}
