//! The results of a comparison: all values, medians, and ratios to the plain relay of the same round.

pub(crate) mod chart;
mod markdown;
pub(crate) mod ratios;

use serde::Serialize;

use crate::machine::Machine;

/// The only metric of a subject and a load of which a measurement has failed.
const ABORTED: &str = "aborted";

/// One measured value.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Sample {
    pub(crate) round: usize,
    pub(crate) subject: String,
    pub(crate) load: String,
    pub(crate) metric: &'static str,
    pub(crate) value: f64,
}

/// The values of all rounds for one metric.
#[derive(Debug, Serialize)]
struct Summary<'a> {
    subject: &'a str,
    load: &'a str,
    metric: &'a str,
    median: f64,
    /// The median ratio to the plain relay of the same round.
    ratio: Option<f64>,
    values: Vec<f64>,
}

/// The results of a comparison.
#[derive(Debug)]
pub(crate) struct Report {
    machine: Machine,
    baseline: String,
    quick: bool,
    pub(crate) seconds: f64,
    pub(crate) rounds: usize,
    pub(crate) settings: Vec<String>,
    /// Failed measurements, and remarks for the reader.
    notes: Vec<String>,
    samples: Vec<Sample>,
}

impl Report {
    pub(crate) fn new(machine: Machine, baseline: &str, quick: bool, settings: &[String]) -> Self {
        Self {
            machine,
            baseline: baseline.to_owned(),
            quick,
            seconds: 0.0,
            rounds: 0,
            settings: settings.to_vec(),
            notes: Vec::new(),
            samples: Vec::new(),
        }
    }

    pub(crate) fn add(
        &mut self,
        round: usize,
        subject: &str,
        load: &str,
        values: &[(&'static str, f64)],
    ) {
        let shown: Vec<String> = values
            .iter()
            .map(|(metric, value)| format!("{metric} {value:.2}"))
            .collect();
        eprintln!("  {load:<24} {subject:<20} {}", shown.join(", "));
        for (metric, value) in values {
            self.samples.push(Sample {
                round,
                subject: subject.to_owned(),
                load: load.to_owned(),
                metric,
                value: *value,
            });
        }
    }

    /// The limit of file descriptors of this process.
    pub(crate) fn descriptors(&self) -> u64 {
        self.machine.descriptors
    }

    /// Records a failed measurement. Logs in the error are only printed, not included in the report.
    pub(crate) fn failed(&mut self, error: &anyhow::Error) {
        eprintln!("  {error:#}");
        let text = format!("{error:#}");
        let line = text.lines().next().unwrap_or_default();
        self.notes.push(format!("Not measured: {line}"));
    }

    /// Records that a subject has failed under a load, and discards its values of earlier rounds, whose median would
    /// hide the failure.
    pub(crate) fn abort(&mut self, subject: &str, load: &str, error: anyhow::Error) {
        self.failed(&error.context(format!("{subject}, {load}")));
        self.samples
            .retain(|sample| sample.subject != subject || sample.load != load);
        self.add(0, subject, load, &[(ABORTED, 1.0)]);
    }

    /// Whether the subject has failed under the load. It must then get no more values.
    pub(crate) fn is_aborted(&self, subject: &str, load: &str) -> bool {
        self.values(subject, load, ABORTED).next().is_some()
    }

    /// Adds a remark, unless the report already has it.
    pub(crate) fn note(&mut self, note: String) {
        if !self.notes.contains(&note) {
            eprintln!("  {note}");
            self.notes.push(note);
        }
    }

    /// The subjects that have values for the selected loads, in the order of measurement.
    pub(crate) fn subjects(&self, is_selected: impl Fn(&str) -> bool) -> Vec<&str> {
        let mut subjects = Vec::new();
        for sample in &self.samples {
            if is_selected(&sample.load) && !subjects.contains(&sample.subject.as_str()) {
                subjects.push(&sample.subject);
            }
        }
        subjects
    }

    fn values<'a>(
        &'a self,
        subject: &'a str,
        load: &'a str,
        metric: &'a str,
    ) -> impl Iterator<Item = (usize, f64)> + 'a {
        self.samples
            .iter()
            .filter(move |sample| {
                sample.subject == subject && sample.load == load && sample.metric == metric
            })
            .map(|sample| (sample.round, sample.value))
    }

    fn median(&self, subject: &str, load: &str, metric: &str) -> Option<f64> {
        median(
            self.values(subject, load, metric)
                .map(|(_, value)| value)
                .collect(),
        )
    }

    /// The median of the ratios to the baseline of the same round.
    fn ratio(&self, subject: &str, load: &str, metric: &str) -> Option<f64> {
        self.ratio_to(&self.baseline, subject, load, metric)
    }

    /// The median of the ratios to another subject in the same round.
    fn ratio_to(&self, other: &str, subject: &str, load: &str, metric: &str) -> Option<f64> {
        median(self.ratios(other, subject, load, metric))
    }

    /// The ratio to another subject in each round.
    fn ratios(&self, other: &str, subject: &str, load: &str, metric: &str) -> Vec<f64> {
        let ratios = self
            .values(subject, load, metric)
            .filter_map(|(round, value)| {
                let (_, base) = self
                    .values(other, load, metric)
                    .find(|(of, _)| *of == round)?;
                (base > 0.0).then(|| value / base)
            });
        ratios.collect()
    }

    /// The report as JSON.
    pub(crate) fn json(&self) -> anyhow::Result<String> {
        let mut summaries: Vec<Summary<'_>> = Vec::new();
        for sample in &self.samples {
            let is_same = |summary: &Summary<'_>| {
                (summary.subject, summary.load, summary.metric)
                    == (&*sample.subject, &*sample.load, sample.metric)
            };
            if summaries.iter().any(is_same) {
                continue;
            }
            let (subject, load, metric) = (&*sample.subject, &*sample.load, sample.metric);
            let values: Vec<f64> = self
                .values(subject, load, metric)
                .map(|(_, value)| value)
                .collect();
            summaries.push(Summary {
                subject,
                load,
                metric,
                median: median(values.clone()).unwrap_or(f64::NAN),
                ratio: self.ratio(subject, load, metric),
                values,
            });
        }
        Ok(serde_json::to_string_pretty(&serde_json::json!({
            "machine": self.machine,
            "quick": self.quick,
            "rounds": self.rounds,
            "seconds": self.seconds,
            "node_settings": self.settings,
            "baseline": self.baseline,
            "results": summaries,
            "notes": self.notes,
        }))?)
    }
}

/// The median. For an even number of values, the mean of the two in the middle.
pub(crate) fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() {
        0 => None,
        len if len % 2 == 1 => Some(values[middle]),
        _ => Some(f64::midpoint(values[middle - 1], values[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn report() -> Report {
        let machine = Machine {
            cpu: "A CPU".into(),
            cpus: 2,
            memory_gib: 4,
            kernel: "6.1".into(),
            tcp_congestion: "cubic".into(),
            namespace: true,
            udp_rcvbuf_max_bytes: Some(212_992),
            descriptors: 1024,
            load_before: "0.10".into(),
        };
        let mut report = Report::new(machine, "plain relay", true, &[]);
        // In the second round, both subjects were slower.
        for (round, [plain, node]) in [[20.0, 10.0], [10.0, 6.0], [20.0, 8.0]].iter().enumerate() {
            report.add(
                round,
                "plain relay",
                "bulk down 1",
                &[("gbit_per_s", *plain)],
            );
            report.add(round, "node", "bulk down 1", &[("gbit_per_s", *node)]);
        }
        report
    }

    #[test]
    fn medians_are_calculated() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(vec![4.0, 1.0]), Some(2.5));
    }

    #[test]
    fn ratios_are_calculated_per_round() {
        let report = report();
        let load = "bulk down 1";
        assert_eq!(report.median("node", load, "gbit_per_s"), Some(8.0));
        assert_eq!(report.ratio("node", load, "gbit_per_s"), Some(0.5));
        assert_eq!(report.ratio("plain relay", load, "gbit_per_s"), Some(1.0));
        assert_eq!(report.ratio("node", load, "cpu"), None);
    }

    #[test]
    fn a_failed_round_discards_the_earlier_ones() {
        let mut report = report();
        let load = "bulk down 1";
        report.abort("node", load, anyhow::anyhow!("3 requests failed"));
        assert_eq!(report.median("node", load, "gbit_per_s"), None);
        assert_eq!(report.median("plain relay", load, "gbit_per_s"), Some(20.0));
        assert!(report.is_aborted("node", load));
        let text = report.markdown();
        assert!(text.contains("| failed "), "{text}");
        assert!(text.contains("Not measured: node, bulk down 1: 3 requests failed"));
    }

    #[test]
    fn json_has_medians_and_all_values() {
        let json: serde_json::Value = serde_json::from_str(&report().json().unwrap()).unwrap();
        let node = &json["results"][1];
        assert_eq!(node["subject"], "node");
        assert_eq!(node["median"], 8.0);
        assert_eq!(node["ratio"], 0.5);
        assert_eq!(node["values"].as_array().unwrap().len(), 3);
        assert_eq!(json["machine"]["tcp_congestion"], "cubic");
    }
}
