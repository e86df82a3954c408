//! The digests by which proxies compare their grants and sites. Their input is part of the protocol, and must not
//! change.

use std::collections::BTreeSet;

use super::ProxySpec;
use super::rights::listed;
use super::secret::{Digest, digest_of};

impl ProxySpec {
    /// Returns the digests of the grants and of the sites.
    pub fn config_digests(&self) -> [Digest; 2] {
        [self.grant_lines(), self.site_lines()]
            .map(|lines| digest_of(String::from_iter(lines).as_bytes()))
    }

    fn grant_lines(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        let mut patterns = BTreeSet::new();
        for kind in self.kinds_without_grants() {
            lines.insert(format!("default\t{kind}\n"));
        }
        if self.read_needs_grant {
            lines.insert("needs_grant\tread\n".to_owned());
        }
        for (right, who) in self.rights() {
            let names = listed(who.iter().map(|(_, who)| without_host(who)));
            let [agents, targets] =
                [&right.agents, &right.targets].map(|list| listed(list.iter().flatten()));
            lines.insert(format!("{}\t{names}\t{agents}\t{targets}\n", right.may));
            patterns.extend(who.into_iter().map(|(_, who)| who));
            patterns.extend(right.agents.into_iter().flatten());
        }
        for (set, members) in self.sets.members() {
            if patterns.contains(&set) {
                let members = listed(members.iter().map(|member| without_host(member)));
                lines.insert(format!("{set}\t{members}\n"));
            }
        }
        lines
    }

    fn site_lines(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for site in self.sites.iter() {
            for (key, value) in site.canonical_values() {
                lines.insert(format!("{}\t{key}\t{value}\n", site.label));
            }
        }
        lines
    }
}

/// Removes the IP address from the principal of an ingress, because each host has its own.
pub(super) fn without_host(who: &str) -> String {
    match who.rsplit_once(':') {
        Some((start, port)) if start.starts_with("ingress:udp:") => format!("ingress:udp:*:{port}"),
        Some((start, port)) if start.starts_with("ingress:") => format!("ingress:*:{port}"),
        Some(_) | None => who.to_owned(),
    }
}
