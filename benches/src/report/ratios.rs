//! A table of single measurements, each beside its control.

use std::fmt;

use comfy_table::{Table, presets};

/// The table. It is displayed as Markdown.
#[derive(Debug)]
pub(crate) struct Ratios(Table);

impl Ratios {
    pub(crate) fn new() -> Self {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header(["", "measured", "control", "its value", "ratio"]);
        Self(table)
    }

    /// Adds a row. `name` includes the unit of both values.
    pub(crate) fn add(&mut self, name: &str, value: f64, control: &str, control_value: f64) {
        eprintln!("  {name}: {value:.3}; {control}: {control_value:.3}");
        self.0.add_row([
            name.to_owned(),
            shown(value),
            control.to_owned(),
            shown(control_value),
            shown(value / control_value),
        ]);
    }
}

impl fmt::Display for Ratios {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Formats a value with its significant digits.
pub(crate) fn shown(value: f64) -> String {
    match value.abs() {
        not_measured if not_measured.is_nan() => "–".to_owned(),
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        0.0995.. => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    }
}
