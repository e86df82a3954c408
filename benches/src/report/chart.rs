//! The chart of `congestion` and `compare`: `node` beside the kernel's TCP, rathole, HAProxy and nginx.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mesh_harness::sim::Profile;
use serde::Deserialize;
use svg::node::element::{Group, Rectangle, Text, Title};
use svg::{Document, Node as _};

use super::ABORTED;
use crate::compare::{distance, interactive};
use crate::congestion::load::{Load, link_mbit_per_s};
use crate::congestion::{KERNEL_BBR, KERNEL_CUBIC, NODE};
use crate::loads::https;
use crate::subjects::fronts::{NGINX_RATHOLE, TWO_NGINX};
use crate::subjects::haproxy::HAPROXY;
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
const CONTROLLERS: &[Series] = &[
    Series {
        subject: NODE,
        ..MESH
    },
    Series {
        subject: KERNEL_BBR,
        label: KERNEL_BBR,
        colour: "#e69f00",
    },
    Series {
        subject: KERNEL_CUBIC,
        label: KERNEL_CUBIC,
        colour: "#8c959f",
    },
];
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
        subject: HAPROXY,
        label: "HAProxy",
        colour: "#009e73",
    },
    Series {
        subject: TWO_NGINX,
        label: "two nginx",
        colour: "#8c959f",
    },
];

/// Draws the results into a file.
pub(crate) fn write(saved: &Saved, file: &Path) -> anyhow::Result<()> {
    // `chart *.json` would otherwise overwrite the last report.
    ensure!(
        file.extension().is_none_or(|suffix| suffix != "json"),
        "cannot write the chart to {}: name an SVG file",
        file.display()
    );
    let chart = draw(saved)?;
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
    rows: Vec<(String, String)>,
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
pub(crate) struct Saved {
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
    pub(crate) fn parse(json: &str) -> anyhow::Result<Self> {
        serde_json::from_str(json)
            .context("expected the JSON that `compare --json` or `congestion --json` writes")
    }

    /// Reads and merges the results of several reports.
    pub(crate) fn read(files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut results = Vec::new();
        for file in files {
            let name = || file.display().to_string();
            let json = std::fs::read_to_string(file).with_context(name)?;
            results.extend(Self::parse(&json).with_context(name)?.results);
        }
        Ok(Self { results })
    }

    fn median(&self, series: &Series, load: &str, metric: &str) -> Option<f64> {
        let mut results = self.results.iter();
        let found = results
            .find(|of| of.subject == series.subject && of.load == load && of.metric == metric);
        found.map(|found| found.median)
    }
}

fn panels() -> [Panel; 5] {
    let requests = https::CASES.iter().filter(|case| case.is_h2load);
    let rate: Label = |value| {
        format!(
            "{:.0} %, {:.0} Mbit/s",
            value("percent"),
            value("mbit_per_s")
        )
    };
    [
        Panel {
            title: "A download over the links that agents have, as a part of the link",
            series: CONTROLLERS,
            rows: link_rows(&[
                "radio",
                "wifi",
                "rerouted",
                "shallow",
                "policer",
                "satellite",
                "bonded",
            ]),
            metric: "percent",
            full: 100.0,
            label: rate,
        },
        Panel {
            title: "Median time of small requests beside a download, scaled for each row; shorter is better",
            series: CONTROLLERS,
            rows: link_rows(&["home", "thin", "radio"]),
            metric: "p50_ms",
            full: 0.0,
            label: |value| {
                format!(
                    "{:.0} ms, at {:.1} Mbit/s",
                    value("p50_ms"),
                    value("mbit_per_s")
                )
            },
        },
        Panel {
            title: "Transfers over a distance, as a part of the link",
            series: TUNNELS,
            rows: distance::CASES
                .map(|case| (case.title(), case.name.to_owned()))
                .into(),
            metric: "percent",
            full: 100.0,
            label: rate,
        },
        Panel {
            title: "HTTPS requests per second through a site, scaled to the fastest of each row",
            series: FRONTS,
            rows: requests
                .map(|case| (case.title(), case.name.to_owned()))
                .collect(),
            metric: "per_s",
            full: 0.0,
            label: |value| format!("{:.0}", value("per_s")),
        },
        Panel {
            title: "A download beside small requests, as a part of its rate alone",
            series: TUNNELS,
            rows: vec![(
                "25 requests a second, on loopback".into(),
                interactive::LOAD.into(),
            )],
            metric: "percent",
            full: 100.0,
            label: |value| format!("{:.0} %, p99 {:.1} ms", value("percent"), value("p99_ms")),
        },
    ]
}

/// The rows for the load `down` of `congestion` on these links.
fn link_rows(names: &[&str]) -> Vec<(String, String)> {
    let row = |profile: Profile| {
        let [first, then] =
            [&profile.first, &profile.then].map(|link| (2 * link.latency).as_millis());
        let rtt = if first == then {
            first.to_string()
        } else {
            format!("{first} then {then}")
        };
        let (name, rate) = (profile.name, link_mbit_per_s(&profile));
        (
            format!("{name}, {rtt} ms, {rate} Mbit/s"),
            Load::Down.name_on(name),
        )
    };
    let profiles = names.iter().copied().filter_map(Profile::named);
    profiles.map(row).collect()
}

fn draw(saved: &Saved) -> anyhow::Result<Document> {
    let mut canvas = Canvas {
        group: Group::new(),
        top: 0.0,
    };
    for mut panel in panels() {
        panel
            .rows
            .retain(|(_, load)| saved.results.iter().any(|of| of.load == *load));
        if !panel.rows.is_empty() {
            canvas.panel(&panel, saved);
        }
    }
    ensure!(
        canvas.top > 0.0,
        "the chart would be empty: run `compare --loads distance,https,interactive` or `congestion --loads down`"
    );
    let height = canvas.top + ROW_GAP;
    Ok(Document::new()
        .set("viewBox", (0.0, 0.0, WIDTH, height))
        .set("width", WIDTH)
        .set("font-family", "Helvetica, Arial, sans-serif")
        .set("font-size", 13)
        .set("fill", INK)
        .add(Title::new(
            "mesh beside kernel TCP, rathole, HAProxy and nginx; longer bars are better for rates, shorter ones for times",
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
        report.add(0, HAPROXY, "h1-64", &[("per_s", 1_000.0)]);
        report.abort(NGINX_RATHOLE, "h1-64", anyhow::anyhow!("502"));
        let chart = draw(&Saved::parse(&report.json().unwrap()).unwrap())
            .unwrap()
            .to_string();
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
    fn links_of_several_files_are_drawn() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["rerouted", "home"].map(|link| {
            let (mut report, load) = (report(), Load::Down.name_on(link));
            for (subject, rate, p50) in [(NODE, 50.0, 40.0), (KERNEL_CUBIC, 10.0, 200.0)] {
                let values = [("percent", rate), ("mbit_per_s", rate), ("p50_ms", p50)];
                report.add(0, subject, &load, &values);
            }
            let file = dir.path().join(format!("{link}.json"));
            std::fs::write(&file, report.json().unwrap()).unwrap();
            file
        });
        let saved = Saved::read(&files).unwrap();
        let chart = draw(&saved).unwrap().to_string();
        for part in [
            "rerouted, 20 then 80 ms, 100 Mbit/s",
            "50 %, 50 Mbit/s",
            "width=\"185\"",
            "shorter is better",
            "home, 20 ms, 20 Mbit/s",
            "40 ms, at 50.0 Mbit/s",
            "width=\"74\"",
        ] {
            assert_eq!(chart.matches(part).count(), 1, "{part} in {chart}");
        }
        assert!(write(&saved, &files[1]).is_err());
    }

    #[test]
    fn all_links_of_the_chart_exist() {
        let [rates, times, ..] = panels();
        assert_eq!((rates.rows.len(), times.rows.len()), (7, 3));
    }

    #[test]
    fn other_loads_and_other_files_are_errors() {
        let error = draw(&Saved::parse(&report().json().unwrap()).unwrap()).unwrap_err();
        assert!(error.to_string().contains("--loads"));
        let error = Saved::parse("{}").unwrap_err();
        assert!(error.to_string().contains("--json"));
    }
}
