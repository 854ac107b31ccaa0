//! Draws the chart of the README: median rates of puts and gets, with both protocols and of etcd.
//!
//! Each panel has its own scale, which starts at zero.

use super::Load;
use super::generators::RATE;
use super::loads::VALUE_BYTES;
use crate::cluster::Side;
use crate::table::Table;

const WIDTH: usize = 760;
const HEIGHT: usize = 306;
const MARGIN: usize = 24;
const PANEL_WIDTH: usize = 368;
const PANEL_HEIGHT: usize = 108;
const LABEL_WIDTH: usize = 134;
const LONGEST_BAR: f64 = 108.0;
const BAR_DISTANCE: usize = 22;

const STYLE: &str = "\
  .card { fill: #ffffff; stroke: #d0d7de } text { fill: #22262c } .soft { fill: #5c646e }
  .own { fill: #1f5fa8 } .api { fill: #2a8c82 } .etcd { fill: #b4bcc5 }
  @media (prefers-color-scheme: dark) {
    .card { fill: #15181c; stroke: #2e343b } text { fill: #e3e6ea } .soft { fill: #9da6b0 }
    .own { fill: #6fb0f5 } .api { fill: #5cc4b8 } .etcd { fill: #5a636d }
  }";

/// The operations per second for one kind of load.
pub(super) struct Panel {
    title: &'static str,
    own_protocol: f64,
    etcd_api: f64,
    etcd: f64,
}

/// Returns none unless the table has all rates.
pub(super) fn panels(table: &Table) -> Option<[Panel; 4]> {
    let rate = |load: Load, side| table.median(&load.title(), side, RATE);
    let panel = |title, own_load, etcd_load| {
        Some(Panel {
            title,
            own_protocol: rate(own_load, Side::RaftKv)?,
            etcd_api: rate(etcd_load, Side::RaftKv)?,
            etcd: rate(etcd_load, Side::Etcd)?,
        })
    };

    Some([
        panel("Writes per second, 64 clients", Load::OwnPut64, Load::Put64)?,
        panel(
            "Linearizable reads per second, 64 clients",
            Load::OwnGet64,
            Load::Get64,
        )?,
        panel("Writes per second, 1 client", Load::OwnPut1, Load::Put1)?,
        panel(
            "Linearizable reads per second, 1 client",
            Load::OwnGet1,
            Load::Get1,
        )?,
    ])
}

/// The content of the chart as text.
pub(super) fn describe(panels: &[Panel]) -> String {
    let sentence = |panel: &Panel| {
        format!(
            "{}: {} with raft-kv's own protocol, {} with its etcd API, and {} with etcd.",
            panel.title,
            with_commas(panel.own_protocol),
            with_commas(panel.etcd_api),
            with_commas(panel.etcd),
        )
    };
    panels.iter().map(sentence).collect::<Vec<_>>().join(" ")
}

/// Returns an SVG. `etcd` is its name with its version.
pub(super) fn draw(panels: &[Panel; 4], etcd: &str, cores: usize) -> String {
    let mut body = String::new();
    for (number, panel) in panels.iter().enumerate() {
        let x = MARGIN + number % 2 * PANEL_WIDTH;
        let y = 32 + number / 2 * PANEL_HEIGHT;
        body += &format!(
            "<g transform=\"translate({x} {y})\">\n{}</g>\n",
            panel.draw(etcd)
        );
    }

    let description = describe(panels);
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="system-ui, -apple-system, Segoe UI, Helvetica, Arial, sans-serif" font-size="12" role="img">
<!-- Made by `cargo xtask bench cluster`. -->
<title>Operations per second, compared with {etcd}</title>
<desc>{description}</desc>
<style>
  {STYLE}
</style>
<rect class="card" x="0.5" y="0.5" width="{}" height="{}" rx="10"/>
{body}<g transform="translate({MARGIN} {})">
<text class="soft">Own protocol: raft-kv's Rust client. etcd API and etcd: etcd's Go client, connected to all nodes.</text>
<text class="soft" y="18">Three nodes and the clients share one machine with {cores} cores. Values have {VALUE_BYTES} bytes.</text>
<text class="soft" y="36">A majority syncs each write. Each panel has its own scale.</text>
</g>
</svg>
"#,
        WIDTH - 1,
        HEIGHT - 1,
        HEIGHT - 56,
    )
}

impl Panel {
    fn draw(&self, etcd: &str) -> String {
        let bars = [
            ("own", "raft-kv, own protocol", self.own_protocol),
            ("api", "raft-kv, etcd API", self.etcd_api),
            ("etcd", etcd, self.etcd),
        ];
        let highest = self.own_protocol.max(self.etcd_api).max(self.etcd);

        let mut svg = format!(
            "<text font-weight=\"650\" font-size=\"14\">{}</text>\n",
            self.title
        );
        for (number, (class, label, rate)) in bars.into_iter().enumerate() {
            let top = 14 + number * BAR_DISTANCE;
            let baseline = top + 12;
            let width = rate / highest * LONGEST_BAR;
            let end = LABEL_WIDTH as f64 + width + 6.0;

            let mut value = with_commas(rate);
            if class != "etcd" {
                value += &format!(r#" <tspan class="soft">({:.1}×)</tspan>"#, rate / self.etcd);
            }
            svg += &format!(
                r#"<text y="{baseline}">{label}</text>
<rect class="{class}" x="{LABEL_WIDTH}" y="{top}" width="{width:.1}" height="15" rx="2"/>
<text x="{end:.1}" y="{baseline}">{value}</text>
"#
            );
        }
        svg
    }
}

/// Rounds a number, and separates its thousands.
fn with_commas(number: f64) -> String {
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
    fn thousands_are_separated() {
        let texts = [999.4, 999.6, 123_456.0, 1_234_567.0].map(with_commas);
        assert_eq!(texts, ["999", "1,000", "123,456", "1,234,567"]);
    }
}
