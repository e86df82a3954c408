//! The chart of a comparison: `node` beside rathole and nginx, over a distance, with HTTPS, and beside small requests.

use std::path::Path;

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use svg::node::element::{Group, Rectangle, Text, Title};
use svg::{Document, Node as _};

use super::ABORTED;
use crate::compare::{distance, interactive};
use crate::loads::https;
use crate::subjects::fronts::{NGINX_RATHOLE, TWO_NGINX};
use crate::subjects::node::NODE_1500;
use crate::subjects::rathole::RATHOLE;

/// Sizes, in pixels.
const WIDTH: f64 = 820.0;
const MARGIN: f64 = 20.0;
const BARS_LEFT: f64 = 290.0;
const BARS_WIDTH: f64 = 370.0;
const BAR_HEIGHT: f64 = 14.0;
const ROW_GAP: f64 = 9.0;
const LINE_HEIGHT: f64 = 22.0;

/// The chart has a background of its own, because it cannot know that of the page.
const BACKGROUND: &str = "#ffffff";
const TRACK: &str = "#eef0f3";
const INK: &str = "#1f2328";

const MESH: Series = Series {
    subject: NODE_1500,
    label: "mesh",
    colour: "#0b62c4",
};
const TUNNELS: &[Series] = &[
    MESH,
    Series {
        subject: RATHOLE,
        label: "rathole",
        colour: "#e69f00",
    },
];
const FRONTS: &[Series] = &[
    MESH,
    Series {
        subject: NGINX_RATHOLE,
        label: "nginx in front of rathole",
        colour: "#e69f00",
    },
    Series {
        subject: TWO_NGINX,
        label: "two nginx",
        colour: "#8c959f",
    },
];

/// Draws the results in the JSON of a report into a file.
pub(crate) fn write(json: &str, file: &Path) -> anyhow::Result<()> {
    let chart = draw(json)?;
    std::fs::write(file, format!("{chart}\n")).with_context(|| file.display().to_string())
}

/// A subject in the chart.
#[derive(Debug, Clone, Copy)]
struct Series {
    subject: &'static str,
    label: &'static str,
    colour: &'static str,
}

/// The loads of one kind.
struct Panel {
    title: &'static str,
    series: &'static [Series],
    /// The title and the load of each row.
    rows: Vec<(String, &'static str)>,
    /// The metric for the length of the bars.
    metric: &'static str,
    /// The value of a full bar, unless one of its row is larger.
    full: f64,
    label: Label,
}

/// Creates the text beside a bar, from a function that returns the value of a metric.
type Label = fn(&dyn Fn(&str) -> f64) -> String;

/// The part of a report's JSON that the chart needs.
#[derive(Debug, Deserialize)]
struct Saved {
    results: Vec<SavedMedian>,
}

#[derive(Debug, Deserialize)]
struct SavedMedian {
    subject: String,
    load: String,
    metric: String,
    median: f64,
}

impl Saved {
    fn median(&self, series: &Series, load: &str, metric: &str) -> Option<f64> {
        let mut results = self.results.iter();
        let found = results
            .find(|of| of.subject == series.subject && of.load == load && of.metric == metric);
        found.map(|found| found.median)
    }
}

fn panels() -> [Panel; 3] {
    let requests = https::CASES.iter().filter(|case| case.is_h2load);
    [
        Panel {
            title: "Transfers over a distance, as a part of the link",
            series: TUNNELS,
            rows: distance::CASES.map(|case| (case.title(), case.name)).into(),
            metric: "percent",
            full: 100.0,
            label: |value| {
                format!(
                    "{:.0} %, {:.0} Mbit/s",
                    value("percent"),
                    value("mbit_per_s")
                )
            },
        },
        Panel {
            title: "HTTPS requests per second through a site, scaled to the fastest of each row",
            series: FRONTS,
            rows: requests.map(|case| (case.title(), case.name)).collect(),
            metric: "per_s",
            full: 0.0,
            label: |value| format!("{:.0}", value("per_s")),
        },
        Panel {
            title: "A download beside small requests, as a part of its rate alone",
            series: TUNNELS,
            rows: vec![(
                "25 requests a second, on loopback".into(),
                interactive::LOAD,
            )],
            metric: "percent",
            full: 100.0,
            label: |value| format!("{:.0} %, p99 {:.1} ms", value("percent"), value("p99_ms")),
        },
    ]
}

fn draw(json: &str) -> anyhow::Result<Document> {
    let saved: Saved =
        serde_json::from_str(json).context("expected the JSON that `compare --json` writes")?;
    let mut canvas = Canvas {
        group: Group::new(),
        top: 0.0,
    };
    for mut panel in panels() {
        panel
            .rows
            .retain(|(_, load)| saved.results.iter().any(|of| of.load == *load));
        if !panel.rows.is_empty() {
            canvas.panel(&panel, &saved);
        }
    }
    ensure!(
        canvas.top > 0.0,
        "the chart would be empty: measure with --loads distance,https,interactive"
    );
    let height = canvas.top + ROW_GAP;
    Ok(Document::new()
        .set("viewBox", (0.0, 0.0, WIDTH, height))
        .set("width", WIDTH)
        .set("font-family", "Helvetica, Arial, sans-serif")
        .set("font-size", 13)
        .set("fill", INK)
        .add(Title::new(
            "mesh beside rathole and nginx; longer bars are better",
        ))
        .add(rectangle(0.0, 0.0, WIDTH, height, BACKGROUND).set("rx", 8))
        .add(canvas.group))
}

/// The elements so far, which are added from top to bottom.
struct Canvas {
    group: Group,
    top: f64,
}

impl Canvas {
    fn panel(&mut self, panel: &Panel, saved: &Saved) {
        self.top += LINE_HEIGHT;
        let title = text(MARGIN, self.top, panel.title);
        self.group
            .append(title.set("font-size", 15).set("font-weight", "bold"));
        self.top += LINE_HEIGHT;
        let mut left = BARS_LEFT;
        for series in panel.series {
            self.group
                .append(rectangle(left, self.top - 5.0, 10.0, 10.0, series.colour));
            self.group.append(text(left + 15.0, self.top, series.label));
            left += 40.0 + 6.0 * series.label.len() as f64;
        }
        self.top += BAR_HEIGHT;
        for (title, load) in &panel.rows {
            self.row(panel, title, load, saved);
        }
    }

    fn row(&mut self, panel: &Panel, title: &str, load: &str, saved: &Saved) {
        let middle = self.top + BAR_HEIGHT * panel.series.len() as f64 / 2.0;
        self.group.append(text(MARGIN, middle, title));
        let length = |series| saved.median(series, load, panel.metric);
        let full = panel
            .series
            .iter()
            .filter_map(length)
            .fold(panel.full, f64::max);
        for series in panel.series {
            let bar = |width, colour| {
                rectangle(BARS_LEFT, self.top + 1.0, width, BAR_HEIGHT - 2.0, colour)
            };
            self.group.append(bar(BARS_WIDTH, TRACK));
            let label = match length(series) {
                Some(value) => {
                    self.group
                        .append(bar((BARS_WIDTH * value / full).round(), series.colour));
                    (panel.label)(&|metric| saved.median(series, load, metric).unwrap_or(f64::NAN))
                }
                None if saved.median(series, load, ABORTED).is_some() => "failed".into(),
                None => "not measured".into(),
            };
            let label = text(
                BARS_LEFT + BARS_WIDTH + 8.0,
                self.top + BAR_HEIGHT / 2.0,
                &label,
            );
            self.group.append(label.set("font-size", 12));
            self.top += BAR_HEIGHT;
        }
        self.top += ROW_GAP;
    }
}

fn rectangle(left: f64, top: f64, width: f64, height: f64, colour: &str) -> Rectangle {
    Rectangle::new()
        .set("x", left)
        .set("y", top)
        .set("width", width)
        .set("height", height)
        .set("fill", colour)
}

fn text(left: f64, middle: f64, content: &str) -> Text {
    Text::new(content).set("x", left).set("y", middle + 4.0)
}

#[cfg(test)]
mod tests {
    use super::super::tests::report;
    use super::*;

    #[test]
    fn bars_are_scaled_and_missing_values_are_named() {
        let mut report = report();
        report.add(
            0,
            NODE_1500,
            "far-down",
            &[("percent", 50.0), ("mbit_per_s", 150.0)],
        );
        report.add(0, NODE_1500, "h1-64", &[("per_s", 2_000.0)]);
        report.add(0, TWO_NGINX, "h1-64", &[("per_s", 10_000.0)]);
        report.abort(NGINX_RATHOLE, "h1-64", anyhow::anyhow!("502"));
        let chart = draw(&report.json().unwrap()).unwrap().to_string();
        for part in [
            "50 %, 150 Mbit/s",
            "width=\"185\"",
            "width=\"74\"",
            "failed",
            "not measured",
        ] {
            assert_eq!(chart.matches(part).count(), 1, "{part} in {chart}");
        }
        assert!(!chart.contains("Upload") && !chart.contains("on loopback"));
    }

    #[test]
    fn other_loads_and_other_files_are_errors() {
        let error = draw(&report().json().unwrap()).unwrap_err();
        assert!(error.to_string().contains("--loads"));
        assert!(draw("{}").unwrap_err().to_string().contains("--json"));
    }
}
