//! Log filters: a level or a list of directives, as in the config and on the command line.

use regex_automata::dfa::dense;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use super::errors::{nearest, quoted};

/// The levels, from least to most verbose.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// The first words of the targets of a node.
const OWN_TARGETS: [&str; 3] = ["access", "audit", "node"];

/// The total length of the directives that have fields, in bytes.
const FIELDS_BYTES_MAX: usize = 4 << 10;

/// The total memory for the automata of a filter's regular expressions, in bytes.
const AUTOMATA_BYTES_MAX: usize = 4 << 20;

/// An invalid log filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {remedy}")]
pub struct InvalidFilter {
    /// The problem.
    pub what: String,
    /// The remedy.
    pub remedy: String,
}

/// Parses a level (`debug`) or a filter (`info,node::quic=debug`). Targets without a level have `warn`, and the
/// target `audit` stays enabled unless the filter names it or has the level `off`.
///
/// # Errors
/// Also rejects a single word that is not a level, which `tracing` would accept as the name of a
/// module.
pub fn log_filter(text: &str) -> Result<EnvFilter, InvalidFilter> {
    let filter = trim_directives(text);
    let is_level = LEVELS
        .iter()
        .any(|level| level.eq_ignore_ascii_case(&filter));
    let is_word = filter.chars().all(|c| c.is_ascii_alphabetic());
    let directives = without_stray_off(&filter);
    // A later directive replaces an earlier one for the same target.
    let defaults = if default_level(&directives) == Some(LevelFilter::OFF) {
        ""
    } else {
        "warn,audit=info"
    };
    let remedy = match parse(&format!("{defaults},{directives}")) {
        Ok(_) if is_word && !is_level => match nearest(&filter, LEVELS) {
            Some(meant) => format!("did you mean {meant:?}?"),
            None => format!(
                "write one of {}, or a filter as in \"info,node::quic=debug\"",
                LEVELS.map(quoted).join(", ")
            ),
        },
        Ok(filter) => return Ok(filter),
        Err(error) => {
            format!("write a level, or a filter as in \"info,node::quic=debug\" ({error})")
        }
    };
    Err(InvalidFilter {
        what: format!("{} is neither a level nor a filter", quoted(text)),
        remedy,
    })
}

/// Like [`log_filter`], but the target `audit` stays enabled even if the filter names it.
pub fn log_filter_with_audit(text: &str) -> Result<EnvFilter, InvalidFilter> {
    // Errors must quote the text as it was written.
    log_filter(text)?;
    // A directive with fields would take precedence over the appended one.
    let kept = text
        .split(',')
        .filter(|directive| !directive.trim().starts_with("audit["));
    log_filter(&Vec::from_iter(kept.chain(["audit=info"])).join(","))
}

/// Removes the spaces around each directive. With them, the parser of `tracing` misreads it or panics.
fn trim_directives(text: &str) -> String {
    Vec::from_iter(text.split(',').map(str::trim)).join(",")
}

fn parse(directives: &str) -> Result<EnvFilter, String> {
    check_fields(directives)?;
    let parsed = EnvFilter::builder().parse(directives);
    parsed.map_err(|error| error.to_string())
}

/// Bounds the work of the parser. `tracing` builds an automaton for the value of each field, and its size can grow
/// exponentially.
fn check_fields(directives: &str) -> Result<(), &'static str> {
    let with_fields = || directives.split(',').filter(|text| text.contains('{'));
    if with_fields().map(str::len).sum::<usize>() > FIELDS_BYTES_MAX {
        return Err("the directives with fields are longer than 4 KiB");
    }
    let mut bytes_left = AUTOMATA_BYTES_MAX;
    for value in with_fields().flat_map(|directive| directive.split(['=', '}']).skip(1)) {
        let limits = dense::Config::new()
            .dfa_size_limit(Some(bytes_left))
            .determinize_size_limit(Some(bytes_left));
        match dense::Builder::new().configure(limits).build(value) {
            Ok(automaton) => bytes_left = bytes_left.saturating_sub(automaton.memory_usage()),
            Err(error) if error.is_size_limit_exceeded() => {
                return Err("the regular expressions of the fields are too complex");
            }
            // `tracing` reports syntax errors.
            Err(_) => {}
        }
    }
    Ok(())
}

/// Returns a warning if a valid filter probably does not do what its author meant.
pub fn log_filter_warning(text: &str) -> Option<String> {
    let filter = trim_directives(text);
    let mut faults = Vec::from_iter(filter.split(',').find_map(mistyped_target));
    let directives = without_stray_off(&filter);
    if directives != filter {
        faults
            .push("\"off\" after a comma is ignored, because it would turn off all targets".into());
    }
    if default_level(&directives).is_none() {
        faults.push("the filter has no level for other targets, so they log only warnings, errors and audit lines".into());
    }
    (!faults.is_empty()).then(|| {
        format!(
            "{}: write a level and then targets, separated by commas, as in \"info,access=off\"",
            faults.join("; ")
        )
    })
}

/// Removes each `off` that follows a level or a target without one, as in `info,access,off`: its comma should be `=`.
fn without_stray_off(filter: &str) -> String {
    let mut follows_word = false;
    let kept = filter.split(',').filter(|directive| {
        let is_stray = follows_word && default_level(directive) == Some(LevelFilter::OFF);
        follows_word |= !directive.is_empty() && !directive.contains('=');
        !is_stray
    });
    Vec::from_iter(kept).join(",")
}

/// Returns the level for the targets that a filter does not name.
fn default_level(filter: &str) -> Option<LevelFilter> {
    filter
        .rsplit(',')
        .filter(|directive| !directive.is_empty())
        .find_map(|directive| directive.parse().ok())
}

/// `tracing` accepts any text as a target. Libraries have targets too, so an unknown name alone is no mistake.
fn mistyped_target(directive: &str) -> Option<String> {
    let target = directive.split(['=', '[']).next()?;
    if default_level(directive).is_some() || OWN_TARGETS.contains(&target) {
        return None;
    }
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let is_mistyped = !target.split("::").all(is_name)
        || nearest(target, LEVELS.into_iter().chain(OWN_TARGETS)).is_some();
    is_mistyped.then(|| {
        format!(
            "{} is read as a target, but is not the name of one",
            quoted(target)
        )
    })
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    log_directives,
    [
        "info,node::quic=debug",
        "acess,off",
        "[conn{a=b.*}], é=warn"
    ],
    |text: &str| {
        std::hint::black_box((log_filter(text).is_ok(), log_filter_warning(text)));
        let directives = without_stray_off(text);
        assert_eq!(without_stray_off(&directives), directives);
    }
);

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Returns whether errors and audit lines are logged.
    fn enabled(filter: EnvFilter) -> (bool, bool) {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            (
                tracing::enabled!(target: "node::proxy", Level::ERROR),
                tracing::event_enabled!(target: "audit", Level::INFO, who),
            )
        })
    }

    #[test]
    fn filters_that_would_hang_are_errors() {
        let filter = |pattern: &str, count| format!("[c{{agent={pattern}}}]=debug,").repeat(count);
        for (pattern, count, cause) in [
            (format!("a{}", ".".repeat(60)), 1, "too complex"),
            (format!("a{}", ".".repeat(8)), 100, "too complex"),
            (format!("({})*a", "|".repeat(5_000)), 1, "longer than 4 KiB"),
        ] {
            let error = log_filter(&filter(&pattern, count)).unwrap_err();
            assert!(error.remedy.contains(cause), "{error}");
        }
        for pattern in ["web-.*", "(web|db)-[0-9]+", "10.0.0.1:.*"] {
            assert_eq!(log_filter(&filter(pattern, 20)).err(), None);
        }
    }

    #[test]
    fn no_directive_turns_off_audit_lines_at_run_time() {
        for filter in [
            "off",
            "info,audit=off",
            "audit[{who}]=off",
            "info, audit[{who}]=off",
            "info,aud[{who}]=off",
            "info,[{who}]=off",
        ] {
            let (_, has_audit) = enabled(log_filter_with_audit(filter).unwrap());
            assert!(has_audit, "{filter}");
        }
    }

    #[test]
    fn spaces_around_commas_change_nothing() {
        for filter in [
            "info,access=off",
            "info,é=debug",
            "info,[conn{agent=a1}]",
            "info,access,off",
        ] {
            let read = |text: &str| {
                let parsed = log_filter(text).unwrap();
                (parsed.to_string(), log_filter_warning(text))
            };
            for comma in [", ", " ,", ",\u{a0}", ",\r\n\t"] {
                let spaced = filter.replace(',', comma);
                assert_eq!(read(&spaced), read(filter), "{spaced}");
            }
        }
    }

    #[test]
    fn errors_and_audit_lines_stay_unless_they_are_turned_off() {
        for (filter, has_errors, has_audit, warns) in [
            ("info,access=off", true, true, false),
            ("ERROR,", true, true, false),
            (
                "warn,h2=debug,node::quic,[conn{agent=a1}]=trace",
                true,
                true,
                false,
            ),
            ("access=off", true, true, true),
            ("node::quic=debug", true, true, true),
            ("info;access=off", true, true, true),
            ("info access=off", true, true, true),
            ("info , audit=off", true, false, false),
            ("inof,access=off", true, true, true),
            ("info,acess=off", true, true, true),
            ("info,node:quic=debug", true, true, true),
            ("info,access,off", true, true, true),
            ("access,off", true, true, true),
            ("audit=info,off", false, true, false),
            ("debug.", true, true, true),
            ("info,audit=off", true, false, false),
            ("info,audit[{who}]=off", true, false, false),
            ("info,node=off", false, true, false),
            ("off,audit=info", false, true, false),
            ("off", false, false, false),
        ] {
            let enabled = enabled(log_filter(filter).unwrap());
            assert_eq!(enabled, (has_errors, has_audit), "{filter}");
            assert_eq!(log_filter_warning(filter).is_some(), warns, "{filter}");
        }
    }
}
