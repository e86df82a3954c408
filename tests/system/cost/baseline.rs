//! The committed baseline, and its comparison with the measured numbers.
//!
//! ```toml
//! [system_calls]
//! "proxy, per MiB down" = { value = 150.2, tolerance = 0.3, ceiling = 180 }
//! ```
//!
//! A number may exceed its value by the tolerance, which is a fraction of the value. A number that is lower by more
//! than the tolerance is reported but does not fail the test; accepting it protects the improvement.
//!
//! No number may exceed its ceiling, so that accepted steps cannot add up. Only a release sets the ceilings.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;

/// If this variable is set, the measured numbers replace the baseline. With the value `release`, they also set the ceilings.
const ACCEPT_VARIABLE: &str = "MESH_COST_ACCEPT";

/// Printed after a failure.
const HOW: &str = "if the change is worth the cost, accept the numbers: tests/cost/run --accept";

/// Printed after a number above its ceiling.
const HOW_AT_CEILING: &str =
    "tests/cost/run --accept cannot raise a ceiling: lower this cost, or another part of it";

/// Tolerance of a number without a baseline.
const TOLERANCE: f64 = 0.25;

/// The measured numbers, each with details for the report.
#[derive(Debug, Default)]
pub(crate) struct Measured(BTreeMap<String, (f64, String)>);

impl Measured {
    pub(crate) fn add(&mut self, what: impl Into<String>, value: f64, detail: impl Into<String>) {
        self.0.insert(what.into(), (value, detail.into()));
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Entry {
    value: f64,
    tolerance: f64,
    ceiling: f64,
}

/// The baseline file.
#[derive(Debug)]
pub(crate) struct Baseline {
    text: String,
    /// The file to write the measured numbers to, if they are accepted.
    accept_at: Option<PathBuf>,
    /// Whether accepted numbers get new ceilings.
    is_release: bool,
}

impl Baseline {
    /// Reads the file of the repository.
    pub(crate) fn committed() -> Result<Self> {
        let path = PathBuf::from(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../cost/baseline.toml"
        ));
        let accept = std::env::var_os(ACCEPT_VARIABLE);
        Ok(Self {
            is_release: accept.as_ref().is_some_and(|value| value == "release"),
            text: std::fs::read_to_string(&path).with_context(|| path.display().to_string())?,
            accept_at: accept.map(|_| path),
        })
    }

    /// Prints all numbers of a group. Returns an error if one is too high, or writes them to the file if they are
    /// accepted.
    pub(crate) fn check(&self, group: &str, measured: &Measured) -> Result {
        let entries = self.entries(group)?;
        for (what, (value, detail)) in &measured.0 {
            let before = entries
                .get(what)
                .map_or_else(|| "nothing".to_owned(), |entry| shown(entry.value));
            println!(
                "{group}: {what}: {} (baseline {before})  {detail}",
                shown(*value)
            );
        }
        let above = above_ceilings(&entries, measured);
        ensure!(
            above.is_empty(),
            "{group}: {}\n{HOW_AT_CEILING}",
            above.join("\n")
        );
        if let Some(path) = &self.accept_at {
            return Ok(std::fs::write(path, self.accepting(group, measured)?)?);
        }
        let Verdict { worse, better } = compare(&entries, measured);
        for what in better {
            println!("{group}: {what}\n  to keep it: tests/cost/run --accept");
        }
        ensure!(worse.is_empty(), "{group}: {}\n{HOW}", worse.join("\n"));
        Ok(())
    }

    fn entries(&self, group: &str) -> Result<BTreeMap<String, Entry>> {
        let table: toml::Table = self.text.parse()?;
        let Some(group) = table.get(group) else {
            return Ok(BTreeMap::new());
        };
        let group = group.as_table().context("a table of numbers")?;
        let mut entries = BTreeMap::new();
        for (what, entry) in group {
            let number = |key: &str| {
                entry
                    .get(key)
                    .and_then(|value| {
                        value
                            .as_float()
                            .or_else(|| value.as_integer().map(|whole| whole as f64))
                    })
                    .with_context(|| format!("{what:?} has no number `{key}`"))
            };
            let entry = Entry {
                value: number("value")?,
                tolerance: number("tolerance")?,
                ceiling: number("ceiling")?,
            };
            entries.insert(what.clone(), entry);
        }
        Ok(entries)
    }

    /// Returns the file's text with the measured numbers. Comments, tolerances and other groups stay.
    fn accepting(&self, group: &str, measured: &Measured) -> Result<String> {
        let entries = self.entries(group)?;
        ensure!(!measured.0.is_empty(), "nothing was measured");
        // Otherwise a new name would get a new ceiling.
        if let Some(what) = entries.keys().find(|what| !measured.0.contains_key(*what)) {
            ensure!(
                self.is_release,
                "{group}: {what}: measured no more; rename or remove it in tests/cost/baseline.toml"
            );
        }
        let mut lines = String::new();
        for (what, (value, _)) in &measured.0 {
            let tolerance = entries.get(what).map_or(TOLERANCE, |entry| entry.tolerance);
            let kept = entries.get(what).filter(|_| !self.is_release);
            let ceiling = kept.map_or(value * (1.0 + tolerance), |entry| entry.ceiling);
            writeln!(
                lines,
                "{what:?} = {{ value = {}, tolerance = {tolerance}, ceiling = {} }}",
                shown(*value),
                shown(ceiling)
            )?;
        }
        let header = format!("[{group}]");
        let mut text = String::new();
        let mut here = false;
        let mut found = false;
        for line in self.text.lines() {
            if line.starts_with('[') {
                here = line == header;
            }
            // Skip the old numbers of the group, because the new ones follow its header.
            if here && line.starts_with('"') {
                continue;
            }
            text.push_str(line);
            text.push('\n');
            if line == header {
                ensure!(!found, "{header} appears twice");
                found = true;
                text.push_str(&lines);
            }
        }
        if !found {
            write!(text, "\n{header}\n{lines}")?;
        }
        Ok(text)
    }
}

fn above_ceilings(entries: &BTreeMap<String, Entry>, measured: &Measured) -> Vec<String> {
    let above = measured.0.iter().filter_map(|(what, (value, _))| {
        let ceiling = entries.get(what)?.ceiling;
        let (now, most) = (shown(*value), shown(ceiling));
        (value.is_nan() || *value > ceiling)
            .then(|| format!("{what}: {now} is above the ceiling of this release, {most}"))
    });
    above.collect()
}

#[derive(Debug, Default, PartialEq)]
struct Verdict {
    worse: Vec<String>,
    better: Vec<String>,
}

fn compare(entries: &BTreeMap<String, Entry>, measured: &Measured) -> Verdict {
    let mut verdict = Verdict::default();
    for (what, (value, detail)) in &measured.0 {
        let Some(entry) = entries.get(what) else {
            verdict.worse.push(format!(
                "{what}: {} has no baseline in tests/cost/baseline.toml",
                shown(*value)
            ));
            continue;
        };
        let (least, most) = (
            entry.value * (1.0 - entry.tolerance),
            entry.value * (1.0 + entry.tolerance),
        );
        let change = format!(
            "{what}: {} where it was {} ({:+.0} %, tolerated are {:.0} %)",
            shown(*value),
            shown(entry.value),
            (value / entry.value - 1.0) * 100.0,
            entry.tolerance * 100.0
        );
        // NaN and infinity fail, too.
        if !value.is_finite() || *value > most {
            let now = if detail.is_empty() { "" } else { "\n  now: " };
            verdict.worse.push(format!("{change}{now}{detail}"));
        } else if *value < least {
            verdict.better.push(change);
        }
    }
    for what in entries
        .keys()
        .filter(|what| !measured.0.contains_key(*what))
    {
        verdict.worse.push(format!(
            "{what}: in tests/cost/baseline.toml, and measured no more"
        ));
    }
    verdict
}

/// Formats a number with its significant digits.
fn shown(value: f64) -> String {
    if value.abs() >= 1000.0 {
        format!("{value:.0}")
    } else {
        format!("{value:.2}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# What the numbers are.\n\n[other]\n\"x\" = { value = 1, tolerance = 0.5, ceiling = 2 }\n\n\
        [here]\n\"a\" = { value = 100.0, tolerance = 0.2, ceiling = 140 }\n\"b\" = { value = 4, tolerance = 0, ceiling = 4 }\n\n\
        # Behind.\n";

    fn file() -> Baseline {
        Baseline {
            text: FILE.into(),
            accept_at: None,
            is_release: false,
        }
    }

    fn measured(numbers: &[(&str, f64)]) -> Measured {
        let mut measured = Measured::default();
        for (what, value) in numbers {
            measured.add(*what, *value, "this and that");
        }
        measured
    }

    fn verdict(numbers: &[(&str, f64)]) -> Verdict {
        compare(&file().entries("here").unwrap(), &measured(numbers))
    }

    #[test]
    fn numbers_within_the_tolerance_pass() {
        for a in [80.0, 100.0, 120.0] {
            assert_eq!(verdict(&[("a", a), ("b", 4.0)]), Verdict::default(), "{a}");
        }
        file()
            .check("here", &measured(&[("a", 120.0), ("b", 4.0)]))
            .unwrap();
    }

    #[test]
    fn higher_numbers_fail() {
        let error = file()
            .check("here", &measured(&[("a", 120.1), ("b", 4.0)]))
            .unwrap_err()
            .to_string();
        for part in [
            "here: a: 120.10 where it was 100.00 (+20 %, tolerated are 20 %)",
            "this and that",
            "tests/cost/run --accept",
        ] {
            assert!(error.contains(part), "{part:?} is not in {error:?}");
        }
        assert_eq!(verdict(&[("a", 100.0), ("b", 4.1)]).worse.len(), 1);
        assert_eq!(verdict(&[("a", f64::NAN), ("b", 4.0)]).worse.len(), 1);
        assert_eq!(verdict(&[("a", f64::INFINITY), ("b", 9.0)]).worse.len(), 2);
    }

    #[test]
    fn lower_numbers_are_reported_without_failure() {
        let Verdict { worse, better } = verdict(&[("a", 79.0), ("b", 4.0)]);
        assert!(worse.is_empty());
        assert_eq!(
            better,
            ["a: 79.00 where it was 100.00 (-21 %, tolerated are 20 %)"]
        );
    }

    #[test]
    fn file_and_measurement_have_the_same_numbers() {
        let new = verdict(&[("a", 100.0), ("b", 4.0), ("c", 1.0)]).worse;
        assert_eq!(new, ["c: 1.00 has no baseline in tests/cost/baseline.toml"]);
        let gone = verdict(&[("a", 100.0)]).worse;
        assert_eq!(
            gone,
            ["b: in tests/cost/baseline.toml, and measured no more"]
        );
    }

    #[test]
    fn accepting_changes_the_numbers_of_one_group() {
        let text = file()
            .accepting(
                "here",
                &measured(&[("a", 130.0), ("b", 4.0), ("c", 5000.2)]),
            )
            .unwrap();
        let expected = "# What the numbers are.\n\n[other]\n\"x\" = { value = 1, tolerance = 0.5, ceiling = 2 }\n\n\
            [here]\n\"a\" = { value = 130.00, tolerance = 0.2, ceiling = 140.00 }\n\
            \"b\" = { value = 4.00, tolerance = 0, ceiling = 4.00 }\n\
            \"c\" = { value = 5000, tolerance = 0.25, ceiling = 6250 }\n\n\
            # Behind.\n";
        assert_eq!(text, expected);
        let accepted = Baseline { text, ..file() };
        let entries = accepted.entries("here").unwrap();
        let again = compare(
            &entries,
            &measured(&[("a", 130.0), ("b", 4.0), ("c", 5000.4)]),
        );
        assert_eq!(again, Verdict::default());
        let text = file().accepting("new", &measured(&[("n", 1.5)])).unwrap();
        assert!(text.starts_with(FILE), "{text}");
        let new = Baseline { text, ..file() }.entries("new").unwrap();
        let entry = Entry {
            value: 1.5,
            tolerance: TOLERANCE,
            ceiling: 1.88,
        };
        assert_eq!(new.get("n"), Some(&entry));
    }

    #[test]
    fn accepted_steps_end_at_the_ceiling_until_a_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cost.toml");
        std::fs::write(&path, FILE).unwrap();
        let check = |a: f64, accepts: bool, is_release: bool| {
            let baseline = Baseline {
                text: std::fs::read_to_string(&path).unwrap(),
                accept_at: accepts.then(|| path.clone()),
                is_release,
            };
            baseline.check("here", &measured(&[("a", a), ("b", 4.0)]))
        };
        check(125.0, true, false).unwrap();
        check(140.0, true, false).unwrap();
        let accepted = std::fs::read_to_string(&path).unwrap();
        for (accepts, is_release) in [(false, false), (true, false), (true, true)] {
            assert_eq!(
                check(141.0, accepts, is_release).unwrap_err().to_string(),
                format!(
                    "here: a: 141.00 is above the ceiling of this release, 140.00\n{HOW_AT_CEILING}"
                )
            );
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), accepted);

        check(50.0, true, true).unwrap();
        check(60.0, true, false).unwrap();
        assert!(check(61.0, true, false).is_err());
    }

    #[test]
    fn a_new_name_does_not_escape_its_ceiling() {
        let renamed = measured(&[("renamed", 999.0), ("b", 4.0)]);
        let error = file().accepting("here", &renamed).unwrap_err().to_string();
        assert!(error.starts_with("here: a: measured no more"), "{error}");
    }

    #[test]
    fn invalid_files_are_errors() {
        for (text, why) in [
            ("[here]\n\"a\" = { value = 1 }", "tolerance"),
            ("[here]\n\"a\" = { value = \"1\", tolerance = 1 }", "value"),
            ("[here]\n\"a\" = { value = 1, tolerance = 1 }", "ceiling"),
            ("here = 1", "table"),
            ("[here", ""),
        ] {
            let file = Baseline {
                text: text.into(),
                ..file()
            };
            let error = file.entries("here").unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
