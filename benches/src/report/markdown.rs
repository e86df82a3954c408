//! The report as Markdown.

use std::fmt::Write as _;

use comfy_table::{Table, presets};

use super::{Report, median};
use crate::compare::{distance, interactive, ordinary, udp};
use crate::loads::https;
use crate::subjects::fronts::{NGINX_RATHOLE, TWO_NGINX};
use crate::subjects::haproxy::HAPROXY;
use crate::subjects::node::OTHER_NODE;
use crate::subjects::rathole::RATHOLE;

/// A column of a table: one metric of one load.
struct Column {
    heading: String,
    load: String,
    metric: &'static str,
    decimals: usize,
    ratio: bool,
    /// The subject to which the ratio refers, if it is not the baseline.
    reference: Option<&'static str>,
    /// Whether it shows the lowest value and the lowest ratio of the rounds, instead of the medians.
    is_lowest: bool,
}

fn column(heading: &str, load: &str, metric: &'static str, decimals: usize, ratio: bool) -> Column {
    Column {
        heading: heading.to_owned(),
        load: load.to_owned(),
        metric,
        decimals,
        ratio,
        reference: None,
        is_lowest: false,
    }
}

impl Column {
    fn relative_to(self, subject: &'static str) -> Self {
        Self {
            ratio: true,
            reference: Some(subject),
            ..self
        }
    }

    fn lowest(self) -> Self {
        Self {
            is_lowest: true,
            ..self
        }
    }
}

impl Report {
    /// The report as Markdown.
    pub(crate) fn markdown(&self) -> String {
        let mut text = self.heading();
        for (title, columns) in tables() {
            let table = self.table(&columns);
            if let Some(table) = table {
                let _ = write!(text, "\n**{title}**\n\n{table}\n");
            }
        }
        if !self.notes.is_empty() {
            text.push('\n');
        }
        for note in &self.notes {
            let _ = writeln!(text, "- {note}");
        }
        text
    }

    fn heading(&self) -> String {
        let machine = &self.machine;
        let mut text = format!(
            "{} x {}, {} GiB, Linux {}; loopback TCP with {}{}",
            machine.cpus,
            machine.cpu,
            machine.memory_gib,
            machine.kernel,
            machine.tcp_congestion.to_uppercase(),
            if machine.namespace {
                ", in a network namespace of its own"
            } else {
                ""
            },
        );
        if let Some(bytes) = machine.udp_rcvbuf_max_bytes {
            let _ = write!(text, "; net.core.rmem_max {} KiB", bytes >> 10);
        }
        let _ = writeln!(
            text,
            ". Load generator, service and both processes of a subject share the CPUs; load \
             average before: {}. {} in {:.0} s{}. Medians; in brackets the ratio to the {} of the \
             same round, unless a table names another subject.",
            machine.load_before,
            match self.rounds {
                0 => "No rounds".to_owned(),
                1 => "One round".to_owned(),
                rounds => format!("{rounds} interleaved rounds"),
            },
            self.seconds,
            if self.quick { " (quick)" } else { "" },
            self.baseline
        );
        if !self.settings.is_empty() {
            let _ = writeln!(text, "`node` with {}.", self.settings.join(", "));
        }
        text
    }

    /// Creates a table. Returns `None` if no subject has a value for it.
    fn table(&self, columns: &[Column]) -> Option<String> {
        let columns: Vec<&Column> = columns
            .iter()
            .filter(|column| {
                let subjects = self.subjects(|load| load == column.load);
                subjects.iter().any(|subject| {
                    self.median(subject, &column.load, column.metric).is_some()
                        || self.is_aborted(subject, &column.load)
                })
            })
            .collect();
        let subjects = self.subjects(|load| columns.iter().any(|column| column.load == load));
        if subjects.is_empty() {
            return None;
        }
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header(
            std::iter::once("").chain(columns.iter().map(|column| column.heading.as_str())),
        );
        for subject in subjects {
            let cells = columns.iter().map(|column| self.cell(subject, column));
            table.add_row(std::iter::once(subject.to_owned()).chain(cells));
        }
        let lines = table.lines().map(|line| line.trim_end().to_owned());
        Some(lines.collect::<Vec<_>>().join("\n"))
    }

    fn cell(&self, subject: &str, column: &Column) -> String {
        if self.is_aborted(subject, &column.load) {
            return "failed".into();
        }
        let summary = |values: Vec<f64>| {
            if column.is_lowest {
                values.into_iter().reduce(f64::min)
            } else {
                median(values)
            }
        };
        let values = self.values(subject, &column.load, column.metric);
        let Some(value) = summary(values.map(|(_, value)| value).collect()) else {
            return "–".into();
        };
        let value = format!("{value:.*}", column.decimals);
        let reference = column.reference.unwrap_or(&self.baseline);
        match summary(self.ratios(reference, subject, &column.load, column.metric)) {
            Some(ratio) if column.ratio => {
                let decimals = if ratio < 0.01 { 4 } else { 2 };
                format!("{value} ({ratio:.decimals$})")
            }
            _ => value,
        }
    }
}

fn tables() -> Vec<(String, Vec<Column>)> {
    const LOADS: [(&str, &str); 6] = [
        ("down 1", "bulk down 1"),
        ("down 8", "bulk down 8"),
        ("down 64", "bulk down 64"),
        ("up 1", "bulk up 1"),
        ("up 8", "bulk up 8"),
        ("up 64", "bulk up 64"),
    ];
    let bulk = |metric, decimals| {
        let columns = LOADS.map(|(heading, load)| column(heading, load, metric, decimals, true));
        Vec::from(columns)
    };
    let latency = |load: &str| {
        vec![
            column("p50", load, "p50_us", 0, true),
            column("p99", load, "p99_us", 0, true),
            column("p99.9", load, "p999_us", 0, true),
        ]
    };
    let beside = |load| {
        let mut columns = latency(load);
        columns.push(column("bulk Gbit/s", load, "gbit_per_s", 1, true));
        columns
    };
    let mut tables = vec![
        ("Bulk, Gbit/s, by streams".into(), bulk("gbit_per_s", 1)),
        (
            "CPU of the tunnel's two processes, seconds per GiB".into(),
            bulk("cpu_s_per_gib", 2),
        ),
        (
            "Small requests, nothing else going on, µs".into(),
            latency("latency idle"),
        ),
        (
            "Four times as many small requests, µs".into(),
            latency("latency frequent"),
        ),
        (
            "Small requests beside one bulk download, µs".into(),
            beside("latency beside 1"),
        ),
        (
            "Small requests beside eight of them, µs".into(),
            beside("latency beside 8"),
        ),
        (
            "Small requests beside 64 stalled downloads, µs".into(),
            latency("latency 64 stalled"),
        ),
        (
            "New connections, 64 at once".into(),
            vec![
                column("per second", "connections", "per_s", 0, true),
                column("failed", "connections", "failed", 0, false),
            ],
        ),
        (
            "Memory of an idle stream, KiB resident, near the user / near the service".into(),
            vec![
                column("1,000: near user", "streams 1000", "near_kib", 1, true),
                column("near service", "streams 1000", "far_kib", 1, true),
                column("10,000: near user", "streams 10000", "near_kib", 1, true),
                column("near service", "streams 10000", "far_kib", 1, true),
            ],
        ),
    ];
    let mut agents = Vec::new();
    for count in [100, 1_000, 10_000] {
        let load = format!("agents {count}");
        let heading = |what: &str| format!("{count}: {what}");
        agents.push(column(
            &heading("KiB at the proxy"),
            &load,
            "near_kib",
            1,
            false,
        ));
        agents.push(column(
            &heading("KiB at the agents"),
            &load,
            "far_kib",
            1,
            false,
        ));
        agents.push(column(
            &heading("MiB of the proxy before"),
            &load,
            "base_mib",
            1,
            false,
        ));
        agents.push(column(&heading("connected, s"), &load, "seconds", 1, false));
    }
    tables.push((
        "Memory of an idle agent, KiB resident, at a proxy with one thread".into(),
        agents,
    ));
    for percent in [0, 1, 3] {
        let load = format!("link {percent}");
        tables.push((
            format!("RTT 50 ms, 200 Mbit/s, queue 1.25 MB, MTU 1500, {percent} % loss each way"),
            vec![
                column("bulk Mbit/s", &load, "mbit_per_s", 1, false),
                column("small requests p50, ms", &load, "p50_ms", 0, false),
                column("p99, ms", &load, "p99_ms", 0, false),
            ],
        ));
    }
    tables.extend(ordinary_tables());
    tables.extend(distance_tables());
    tables.extend(https_tables());
    let load = interactive::LOAD;
    tables.push((
        "One download beside 25 small requests a second; percentiles of all rounds together".into(),
        vec![
            column("alone, Gbit/s", load, "alone_gbit_per_s", 1, false),
            column("beside them", load, "gbit_per_s", 1, false),
            column("% of alone", load, "percent", 0, false),
            column("p50, ms", load, "p50_ms", 2, false),
            column("p99, ms", load, "p99_ms", 2, false),
            column("requests", load, "requests", 0, false),
        ],
    ));
    tables.extend(udp_tables());
    tables
}

fn udp_tables() -> [(String, Vec<Column>); 4] {
    let rates = |metric, decimals| {
        udp::RATES.map(|(bytes, flows)| {
            let load = udp::rate_load(bytes, flows);
            column(
                &format!("{bytes} B, {flows}"),
                &load,
                metric,
                decimals,
                false,
            )
        })
    };
    let (loss, idle) = (udp::LOSS_LOAD, udp::IDLE_LOAD);
    [
        (
            "UDP, answered packets per second, by size and flows; ratio to rathole".into(),
            rates("per_s", 0)
                .map(|column| column.relative_to(RATHOLE))
                .into(),
        ),
        (
            "UDP, % of these packets without an answer".into(),
            rates("unanswered_percent", 2).into(),
        ),
        (
            "UDP, 500 packets a second, RTT 50 ms, 1 % loss each way".into(),
            vec![
                column("answered: p50, ms", loss, "p50_ms", 1, false),
                column("p99, ms", loss, "p99_ms", 1, false),
                column("no answer, %", loss, "unanswered_percent", 2, false),
            ],
        ),
        (
            "Memory of an idle UDP flow, KiB resident".into(),
            vec![
                column("near user", idle, "near_kib", 1, false),
                column("near service", idle, "far_kib", 1, false),
            ],
        ),
    ]
}

fn ordinary_tables() -> impl Iterator<Item = (String, Vec<Column>)> {
    ordinary::CASES.iter().map(|case| {
        let load = case.name;
        let cpu = |heading, metric| column(heading, load, metric, 1, false);
        (
            format!("{} ({load}); CPU in seconds per GiB", case.title()),
            vec![
                column("Mbit/s", load, "mbit_per_s", 0, false),
                cpu("near user", "near_s_per_gib"),
                cpu("near service", "far_s_per_gib"),
                cpu("both (to other node)", "cpu_s_per_gib").relative_to(OTHER_NODE),
                cpu("both (to two nginx)", "cpu_s_per_gib").relative_to(TWO_NGINX),
                cpu("with emulator (to two nginx)", "with_emulator_s_per_gib")
                    .relative_to(TWO_NGINX),
                column(
                    "small requests alone, p50, ms",
                    load,
                    "alone_p50_ms",
                    1,
                    false,
                ),
                column("beside it", load, "p50_ms", 1, false),
                column("p90", load, "p90_ms", 1, false),
            ],
        )
    })
}

fn distance_tables() -> impl Iterator<Item = (String, Vec<Column>)> {
    distance::CASES.iter().map(|case| {
        let load = case.name;
        (
            format!("{} ({load}); ratio to rathole", case.title()),
            vec![
                column("Mbit/s", load, "mbit_per_s", 0, true).relative_to(RATHOLE),
                column("lowest round", load, "mbit_per_s", 0, true)
                    .relative_to(RATHOLE)
                    .lowest(),
                column("% of the link", load, "percent", 1, false),
                column("small requests p50, ms", load, "p50_ms", 0, false),
                column("p99, ms", load, "p99_ms", 0, false),
                column("cores", load, "cores", 2, false),
                column("emulator busy, %", load, "emulator_percent", 0, false),
                column("late, %", load, "late_percent", 0, false),
            ],
        )
    })
}

fn https_tables() -> [(String, Vec<Column>); 6] {
    let table = |title: &str, metric, reference| {
        let columns = https::CASES.iter().map(|case| {
            let column = column(case.name, case.name, metric, 0, false);
            match reference {
                Some(subject) => column.relative_to(subject),
                None => column,
            }
        });
        (format!("HTTPS, {title}"), columns.collect())
    };
    [
        table(
            "requests per second; ratio to nginx and rathole",
            "per_s",
            Some(NGINX_RATHOLE),
        ),
        table(
            "requests per second; ratio to two nginx",
            "per_s",
            Some(TWO_NGINX),
        ),
        table(
            "requests per second; ratio to HAProxy",
            "per_s",
            Some(HAPROXY),
        ),
        table("µs of CPU per request near the user", "near_us", None),
        table("µs of CPU per request near the service", "far_us", None),
        table(
            "the busiest thread's part of the CPU time near the user, %",
            "busiest_percent",
            None,
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::tests::report;
    use super::RATHOLE;

    #[test]
    fn a_distance_shows_its_worst_round() {
        let mut report = report();
        let rounds = [[360.0, 360.0], [200.0, 400.0], [380.0, 190.0]];
        for (round, [node, rathole]) in rounds.into_iter().enumerate() {
            report.add(round, "node", "four-down", &[("mbit_per_s", node)]);
            report.add(round, RATHOLE, "four-down", &[("mbit_per_s", rathole)]);
        }
        let text = report.markdown();
        assert!(text.contains("| 360 (1.00) | 200 (0.50) "), "{text}");
    }

    #[test]
    fn tables_have_only_measured_columns() {
        let mut report = report();
        report.rounds = 3;
        report.note("nothing else was measured".into());
        let text = report.markdown();
        assert!(text.contains("2 x A CPU, 4 GiB, Linux 6.1; loopback TCP with CUBIC"));
        assert!(text.contains("3 interleaved rounds"));
        let rows: Vec<String> = text
            .lines()
            .filter(|line| line.starts_with('|'))
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(rows.len(), 4);
        assert_eq!(rows[0], "| | down 1 |");
        assert_eq!(rows[2], "| plain relay | 20.0 (1.00) |");
        assert_eq!(rows[3], "| node | 8.0 (0.50) |");
        assert!(text.ends_with("- nothing else was measured\n"));
    }
}
