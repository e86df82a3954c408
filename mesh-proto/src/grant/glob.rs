//! Compares texts with patterns that have at most one star.

pub(super) fn glob_matches(glob: &str, text: &str) -> bool {
    match glob.split_once('*') {
        None => glob == text,
        // The two ends must not share characters: `ab*ba` does not match `aba`.
        Some((start, end)) => text
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
    }
}

/// Whether some text matches both globs.
pub(super) fn globs_overlap(one: &str, other: &str) -> bool {
    match (one.split_once('*'), other.split_once('*')) {
        (None, _) => glob_matches(other, one),
        (_, None) => glob_matches(one, other),
        (Some((start, end)), Some((other_start, other_end))) => {
            (start.starts_with(other_start) || other_start.starts_with(start))
                && (end.ends_with(other_end) || other_end.ends_with(end))
        }
    }
}

/// Like [`glob_matches`], but the star matches no dot.
pub(super) fn glob_matches_in_label(glob: &str, text: &str) -> bool {
    // Only the star can match additional dots.
    glob_matches(glob, text) && glob.matches('.').count() == text.matches('.').count()
}

/// Checks that a pattern can match a valid name, by parsing it with some text in place of the star.
/// Otherwise returns the error for the most likely text.
pub(super) fn check_filled<T, E>(text: &str, parse: impl Fn(&str) -> Result<T, E>) -> Result<T, E> {
    let first = parse(&text.replace('*', "x"));
    if first.is_ok() || !text.contains('*') {
        return first;
    }
    // Empty, for a name of the maximum length; two labels, for a cluster.
    parse(&text.replace('*', ""))
        .or_else(|_| parse(&text.replace('*', "x.x")))
        .or(first)
}
