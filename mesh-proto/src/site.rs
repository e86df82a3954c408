//! The table of sites: finds the entry for a host name and a path.

use std::collections::{BTreeMap, BTreeSet};

/// The sites of one name, by path.
type Paths<T> = BTreeMap<String, T>;

/// Sites by name and path.
///
/// A name is exact (`shop.example.com`), a wildcard for the names below it at any depth
/// (`*.example.com`), or `*`. A path is `/`, or whole segments without a final slash. The table compares
/// bytes, so callers normalize hosts and paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteTable<T> {
    exact: BTreeMap<String, Paths<T>>,
    /// By the text after the star, which is empty for `*`.
    wildcards: BTreeMap<String, Paths<T>>,
    /// The [`stem`] of each exact name.
    stems: BTreeSet<String>,
}

/// The name that matches a host best.
#[derive(Debug)]
#[non_exhaustive]
pub struct NameMatch<'a, T> {
    /// The labels that the `*.` of the name covers; empty for other names.
    pub covered: &'a str,
    /// Whether the name is `*`.
    pub is_catch_all: bool,
    host: &'a str,
    paths: &'a Paths<T>,
    table: &'a SiteTable<T>,
}

impl<T> Default for SiteTable<T> {
    fn default() -> Self {
        Self {
            exact: BTreeMap::new(),
            wildcards: BTreeMap::new(),
            stems: BTreeSet::new(),
        }
    }
}

impl<T> SiteTable<T> {
    /// Adds a site. Returns the one that it replaces.
    pub fn insert(&mut self, name: &str, path: &str, site: T) -> Option<T> {
        let paths = match name.strip_prefix('*') {
            Some(suffix) => self.wildcards.entry(suffix.to_owned()),
            None => {
                self.stems.insert(stem(name));
                self.exact.entry(name.to_owned())
            }
        };
        paths.or_default().insert(path.to_owned(), site)
    }

    /// Finds the name for a host in lower case, without port and final dot: the exact name, else the
    /// longest wildcard, else `*`.
    #[must_use]
    pub fn lookup<'a>(&'a self, host: &'a str) -> Option<NameMatch<'a, T>> {
        if let Some(paths) = self.exact.get(host) {
            return Some(NameMatch {
                covered: "",
                is_catch_all: false,
                host,
                paths,
                table: self,
            });
        }
        host.match_indices('.')
            .map(|(dot, _)| host.split_at(dot))
            .filter(|(covered, _)| !covered.is_empty())
            .chain([("", "")])
            .find_map(|(covered, suffix)| {
                Some(NameMatch {
                    covered,
                    is_catch_all: suffix.is_empty(),
                    host,
                    paths: self.wildcards.get(suffix)?,
                    table: self,
                })
            })
    }

    /// All sites, those with exact names first.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.exact
            .values()
            .chain(self.wildcards.values())
            .flat_map(Paths::values)
    }

    /// Like [`Self::iter`], to change the sites.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.exact
            .values_mut()
            .chain(self.wildcards.values_mut())
            .flat_map(Paths::values_mut)
    }
}

/// Shortens the first label of `host` to its first word.
fn stem(host: &str) -> String {
    let (label, domain) = host.split_once('.').unwrap_or((host, ""));
    let word = label.split_once('-').map_or(label, |(word, _)| word);
    format!("{word}.{domain}")
}

impl<'a, T> NameMatch<'a, T> {
    /// The host that was looked up.
    #[doc(hidden)]
    #[must_use]
    pub fn host(&self) -> &'a str {
        self.host
    }

    /// Whether an exact name in the domain of the host begins with the same word, as `web.test` and `web-80.test` do.
    #[doc(hidden)]
    #[must_use]
    pub fn has_similar_name(&self) -> bool {
        self.table.stems.contains(&stem(self.host))
    }

    /// The sites of the exact name that has `covered` in place of the labels that the wildcard covers.
    #[doc(hidden)]
    pub fn sites_beside(&self, covered: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        let domain = self.host.strip_prefix(self.covered).unwrap_or_default();
        let paths = self.table.exact.get(&[covered, domain].concat());
        paths.into_iter().flat_map(Paths::values)
    }

    /// All sites of this name, at least one, sorted by path.
    pub fn sites(&self) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.paths.values()
    }

    /// Returns the site whose path is the longest prefix of whole segments of `path`, which has no query.
    #[must_use]
    pub fn for_path(&self, path: &str) -> Option<&'a T> {
        std::iter::successors(Some(path), |path| Some(path.rsplit_once('/')?.0))
            .chain(["/"])
            .find_map(|prefix| self.paths.get(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_name_matches() {
        let mut table = SiteTable::default();
        for name in ["*.test", "a.apps.test", "*.apps.test"] {
            table.insert(name, "/", name);
        }
        assert!(table.lookup("example.com").is_none());
        table.insert("*", "/", "*");
        for (host, name, covered) in [
            ("a.apps.test", "a.apps.test", ""),
            ("b.apps.test", "*.apps.test", "b"),
            ("b.a.apps.test", "*.apps.test", "b.a"),
            ("apps.test", "*.test", "apps"),
            ("myapps.test", "*.test", "myapps"),
            ("test", "*", ""),
            (".test", "*", ""),
            ("a.apps.test.example.com", "*", ""),
        ] {
            let found = table.lookup(host).unwrap();
            assert_eq!(found.for_path("/x"), Some(&name), "{host}");
            assert_eq!((found.covered, found.is_catch_all), (covered, name == "*"));
        }
        assert_eq!(table.iter().count(), 4);
    }

    #[test]
    fn similar_names_share_their_first_word_and_domain() {
        let mut table = SiteTable::default();
        for name in ["*", "*.test", "web.test", "db-80--data.test"] {
            table.insert(name, "/", ());
        }
        for (host, is_similar) in [
            ("web-80.test", true),
            ("db--data.test", true),
            ("webmail-80.test", false),
            ("web-80.other.test", false),
            ("web", false),
        ] {
            let found = table.lookup(host).unwrap();
            assert_eq!(found.has_similar_name(), is_similar, "{host}");
        }
    }

    #[test]
    fn paths_match_whole_segments_within_one_name() {
        let mut table = SiteTable::default();
        table.insert("*", "/", 0);
        table.insert("a.test", "/api", 1);
        table.insert("a.test", "/api/v2", 2);
        let found = table.lookup("a.test").unwrap();
        assert_eq!(found.sites().count(), 2);
        for (path, site) in [
            ("/api", Some(1)),
            ("/api/", Some(1)),
            ("/api/v22", Some(1)),
            ("/api/v2/x/y", Some(2)),
            ("/apis", None),
            ("/", None),
            ("", None),
        ] {
            assert_eq!(found.for_path(path).copied(), site, "{path}");
        }
    }
}
