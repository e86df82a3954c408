//! Suggests names for a misspelled agent or service.

/// The maximum number of similar names in a message.
const SUGGESTIONS_MAX: usize = 3;

/// The lowest similarity of names that are suggested, from 0 to 1 (Jaro-Winkler).
const SIMILARITY_MIN: f64 = 0.85;

/// The maximum number of names that are compared.
pub(super) const COMPARED_MAX: usize = 20_000;

/// Suggests the most similar names, as the end of a sentence.
pub(super) fn similar<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> String {
    let mut similar: Vec<(f64, &str)> = names
        .take(COMPARED_MAX)
        .map(|other| (strsim::jaro_winkler(name, other), other))
        .filter(|(score, _)| *score >= SIMILARITY_MIN)
        .collect();
    similar.sort_by(|(a, one), (b, other)| b.total_cmp(a).then_with(|| one.cmp(other)));
    similar.truncate(SUGGESTIONS_MAX);
    let names: Vec<&str> = similar.into_iter().map(|(_, name)| name).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!("; there is {}", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_are_suggested_most_similar_first() {
        let names = ["db-1", "db-2", "web", "dbb-1", "a-much-longer-name", "db"];
        assert_eq!(similar("db1", names.into_iter()), "; there is db-1, db");
        assert_eq!(similar("ftp", names.into_iter()), "");
    }
}
