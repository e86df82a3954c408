//! Finds the variables that name a port of localhost, which means another machine in a session.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::workload::Workload;
use mesh_proto::wire::clean_message;

const LOCALHOST: [&str; 4] = ["localhost", "127.0.0.1", "[::1]", "::1"];

/// The most ports that get a warning.
const WARNINGS_MAX: usize = 8;

/// Returns the port on which the program itself will listen.
pub(super) fn own_port(variables: &BTreeMap<String, String>) -> Option<u16> {
    variables.get("PORT")?.parse().ok()
}

/// Returns the other ports that the variables name, each with these variables.
pub(super) fn ports(variables: &BTreeMap<String, String>) -> BTreeMap<u16, BTreeSet<&str>> {
    let own = own_port(variables);
    let mut by_port: BTreeMap<u16, BTreeSet<&str>> = BTreeMap::new();
    for (name, value) in variables {
        // As in `DB_HOST` with `DB_PORT`, and `PGHOST` with `PGPORT`.
        let beside = name
            .strip_suffix("HOST")
            .filter(|_| LOCALHOST.contains(&value.as_str()));
        let beside =
            beside.and_then(|prefix| variables.get(&format!("{prefix}PORT"))?.parse().ok());
        for port in ports_in(value)
            .chain(beside)
            .filter(|port| Some(*port) != own)
        {
            by_port.entry(port).or_default().insert(name);
        }
    }
    by_port
}

/// Returns a warning for each port that a variable names and that is not `expected`. None has a value.
pub(crate) fn warnings(workload: &Workload, expected: &[u16], has_namespace: bool) -> Vec<String> {
    let warning = |(port, names): (u16, BTreeSet<&str>)| {
        let names = clean_message(&Vec::from_iter(names).join(", "));
        let remedy = match &workload.pod_ports_setting {
            _ if !has_namespace => "use the name of a service instead".to_owned(),
            Some(setting) => format!("add the port to {} at the agent", clean_message(setting)),
            None => format!("add --remote localhost:{port}, or the port to workload.sidecar_ports"),
        };
        format!(
            "localhost:{port} in {names} is this host, not the workload's: {remedy}; --local localhost:{port} hides this warning"
        )
    };
    ports(&workload.variables)
        .into_iter()
        .filter(|(port, _)| !expected.contains(port))
        .take(WARNINGS_MAX)
        .map(warning)
        .collect()
}

pub(super) fn ports_in(value: &str) -> impl Iterator<Item = u16> {
    let is_of_host = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    let words = value.split(move |c| !(is_of_host(c) || ":[]".contains(c)));
    words.filter_map(move |word| {
        let (host, port) = word.trim_end_matches([']', '.', ':']).rsplit_once(':')?;
        let before = LOCALHOST[..3]
            .iter()
            .find_map(|localhost| host.strip_suffix(localhost))?;
        port.parse().ok().filter(|_| !before.ends_with(is_of_host))
    })
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    localhost_ports,
    ["redis://localhost:6379/0", "[[::1]:80, a.localhost:81]"],
    |text: &str| {
        assert!(ports_in(text).all(|port| text.contains(&port.to_string())));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_localhost_are_found_in_common_forms() {
        for (value, expected) in [
            ("redis://:secret@localhost:6379/0", &[6379][..]),
            ("127.0.0.1:9092,[::1]:9093", &[9092, 9093]),
            ("user:pw@tcp(127.0.0.1:3306)/shop", &[3306]),
            ("[localhost:1]", &[1]),
            (
                "http://app.localhost:80 http://mylocalhost:80 localhost localhost:70000",
                &[],
            ),
        ] {
            assert_eq!(ports_in(value).collect::<Vec<_>>(), expected, "{value}");
        }
        let variables = [
            ("PORT", "80"),
            ("SELF", "http://localhost:80"),
            ("PGHOST", "localhost"),
            ("PGPORT", "5432"),
            ("CACHE", "localhost:6379"),
        ];
        let found = warnings(
            &Workload {
                variables: variables
                    .map(|(name, value)| (name.into(), value.into()))
                    .into(),
                ..Workload::default()
            },
            &[6379],
            true,
        );
        assert!(
            matches!(&found[..], [only] if only.starts_with("localhost:5432 in PGHOST ")),
            "{found:?}"
        );
    }
}
