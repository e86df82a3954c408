//! Adds and removes the rules and services of an agent's config, names its deny list, and keeps its other text.

use std::collections::BTreeSet;

use mesh_proto::allow::AllowRule;
use toml_edit::{Array, ArrayOfTables, DocumentMut, Item, Table, value};

use super::entries::{Entry, ServiceEntry};
use super::record::Record;
use crate::install::setup::checksum;

/// The config of an agent, with the record of what setup has added to it.
#[derive(Default)]
pub(in crate::install::setup) struct AgentConfig {
    document: DocumentMut,
    record: Record,
}

/// Returns the text of a config from `mesh setup agent`, with the entries that were added to `old`, unless the new one has
/// their names. It also keeps the deny list of `old`.
pub(in crate::install::setup) fn with_additions(new: &str, old: &str) -> String {
    let Some(mut config) = AgentConfig::parse(new) else {
        return new.to_owned();
    };
    config.record_first_services();
    let existing = AgentConfig::parse(old).unwrap_or_default();
    for entry in existing.record.added.iter().flat_map(|it| it.parse()) {
        let _ = config.add(&entry, false);
    }
    if let Some(file) = existing
        .deny_list()
        .filter(|_| config.deny_list().is_none())
    {
        config.set_deny_list(file);
    }
    // Another form of the record is no reason to replace the file.
    let [planned, installed] = [&config, &existing].map(|it| it.document.to_string());
    let is_same = |a: &[String], b: &[String]| BTreeSet::from_iter(a) == BTreeSet::from_iter(b);
    let (wanted, found) = (&config.record, &existing.record);
    if planned.lines().eq(installed.lines())
        && is_same(&wanted.added, &found.added)
        && (is_same(&wanted.service_rules, &found.service_rules) || !checksum::is_unedited(old))
    {
        return checksum::strip(old).to_owned();
    }
    config.text()
}

impl AgentConfig {
    /// Returns `None` unless the text is TOML.
    pub(in crate::install::setup) fn parse(text: &str) -> Option<Self> {
        let (mut record, rest) = Record::split(checksum::strip(text));
        let document: DocumentMut = rest.parse().ok()?;
        let all = services(&document);
        // An entry that someone has deleted by hand must not return.
        record.added.retain(|entry| match entry.parse() {
            Ok(Entry::Rule(rule)) => count(&document, &rule) > 0,
            Ok(Entry::Service(service)) => all.contains(&service),
            Err(_) => false,
        });
        record
            .service_rules
            .retain(|rule| count(&document, rule) > 0);
        let mut config = Self { document, record };
        // Version 0.4.0 has not recorded the services of `mesh setup agent`.
        if checksum::is_unedited(text) && !Record::is_in(text) {
            config.record_first_services();
        }
        Some(config)
    }

    pub(in crate::install::setup) fn text(&self) -> String {
        let mut text = self.document.to_string();
        self.record.append_to(&mut text);
        text
    }

    /// The value of `tls.deny`.
    pub(in crate::install::setup) fn deny_list(&self) -> Option<&str> {
        self.document.get("tls")?.get("deny")?.as_str()
    }

    /// Without a table `[tls]`, this writes a dotted key. Its place then does not depend on the tables that other
    /// commands add before or after it, so that [`with_additions`] arrives at the same text.
    pub(in crate::install::setup) fn set_deny_list(&mut self, file: &str) {
        let tls = self.document.entry("tls").or_insert_with(|| {
            let mut table = Table::new();
            table.set_dotted(true);
            Item::Table(table)
        });
        if let Some(tls) = tls.as_table_like_mut() {
            tls.insert("deny", value(file));
        }
    }

    /// `mesh setup agent` lists an address once for each of its services, and once more if `--allow` names it.
    fn record_first_services(&mut self) {
        let mut first = services(&self.document);
        first.retain(|it| {
            !self
                .record
                .added
                .contains(&Entry::Service(it.clone()).to_string())
        });
        for rule in first.iter().map(ServiceEntry::rule) {
            let uses = first.iter().filter(|it| it.rule() == rule).count();
            if count(&self.document, &rule) == uses && !self.record.added.contains(&rule) {
                self.record.service_rules.push(rule);
            }
        }
    }

    pub(super) fn add(&mut self, entry: &Entry, may_replace: bool) -> Result<(), String> {
        match entry {
            Entry::Rule(rule) => {
                rule.parse::<AllowRule>()
                    .map_err(|error| match rule.split_once("://") {
                        Some((_, address)) => {
                            format!("{rule} needs a name: write web={rule}, or {address}")
                        }
                        None => error.to_string(),
                    })?;
                let is_new = self.add_rule(rule)?;
                // A rule that the operator names outlasts the services at its address.
                if !take(&mut self.record.service_rules, rule) && !is_new {
                    return Ok(());
                }
            }
            Entry::Service(service) => {
                match self.service_named(entry) {
                    Some(old) if old == *service => return Ok(()),
                    Some(old) if !may_replace => {
                        return Err(format!(
                            "the agent already has the service {}, so nothing was changed: add --replace",
                            Entry::Service(old)
                        ));
                    }
                    Some(old) => self.remove_service(old),
                    None => {}
                }
                // Without a list, the agent allows exactly its services.
                if rules(&self.document).is_some() && self.add_rule(&service.rule())? {
                    self.record.service_rules.push(service.rule());
                }
                add_service(&mut self.document, service)?;
            }
        }
        self.record.added.push(entry.to_string());
        Ok(())
    }

    /// Returns `false` if the config has no such entry.
    pub(super) fn remove(&mut self, entry: &Entry) -> Result<bool, String> {
        match (self.service_named(entry), entry) {
            (Some(service), _) => self.remove_service(service),
            (None, Entry::Rule(rule)) => {
                if let Some(service) = self.service_at(rule) {
                    return Err(format!(
                        "the service {} has the address {rule}, so nothing was changed: remove it by its name",
                        service.name
                    ));
                }
                if count(&self.document, rule) == 0 {
                    return Ok(false);
                }
                self.remove_rule(rule);
            }
            (None, Entry::Service(_)) => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the service that has the name of `entry`.
    pub(super) fn service_named(&self, entry: &Entry) -> Option<ServiceEntry> {
        let mut all = services(&self.document).into_iter();
        all.find(|it| it.name == entry.name())
    }

    fn service_at(&self, rule: &str) -> Option<ServiceEntry> {
        let mut all = services(&self.document).into_iter();
        all.find(|it| it.rule() == rule)
    }

    fn remove_service(&mut self, service: ServiceEntry) {
        let list = self.document.get_mut("service");
        if let Some(list) = list.and_then(Item::as_array_of_tables_mut) {
            list.retain(|it| it.get("name").and_then(Item::as_str) != Some(&service.name));
        }
        let rule = service.rule();
        take(&mut self.record.added, &Entry::Service(service).to_string());
        // The rule goes with the last service that has its address.
        if self.record.service_rules.contains(&rule) && self.service_at(&rule).is_none() {
            self.remove_rule(&rule);
        }
    }

    /// Returns `false` if the list has the rule already. A new list must also cover the services.
    fn add_rule(&mut self, rule: &str) -> Result<bool, String> {
        if count(&self.document, rule) > 0 {
            return Ok(false);
        }
        let addresses = Vec::from_iter(services(&self.document).iter().map(ServiceEntry::rule));
        if rules(&self.document).is_none() {
            self.record.service_rules.clone_from(&addresses);
        }
        let agent = self
            .document
            .entry("agent")
            .or_insert_with(toml_edit::table);
        let allow = agent.as_table_like_mut().map(|it| {
            it.entry("allow")
                .or_insert(value(Array::from_iter(addresses)))
        });
        let list = allow
            .and_then(Item::as_array_mut)
            .ok_or("agent.allow is not a list: correct the config")?;
        list.push(rule);
        Ok(true)
    }

    fn remove_rule(&mut self, rule: &str) {
        let Record {
            added,
            service_rules,
        } = &mut self.record;
        take(added, rule);
        take(service_rules, rule);
        let all = services(&self.document);
        let addresses = Vec::from_iter(all.iter().map(ServiceEntry::rule));
        let Some(agent) = self
            .document
            .get_mut("agent")
            .and_then(Item::as_table_like_mut)
        else {
            return;
        };
        let Some(list) = agent.get_mut("allow").and_then(Item::as_array_mut) else {
            return;
        };
        list.retain(|it| it.as_str() != Some(rule));
        if !list.to_string().contains('\n') {
            list.fmt();
        }
        let is_default = list
            .iter()
            .map(|it| it.as_str())
            .eq(addresses.iter().map(|it| Some(&**it)));
        // Without the list, a rule that the operator has named would go with its service.
        let is_named = |it: ServiceEntry| {
            !service_rules.contains(&it.rule())
                && (added.contains(&it.rule()) || added.contains(&Entry::Service(it).to_string()))
        };
        if is_default && !all.into_iter().any(is_named) {
            agent.remove("allow");
            service_rules.clear();
        }
        if agent.is_empty() {
            self.document.remove("agent");
        }
    }
}

/// Removes a text from a list, and returns whether it was there.
fn take(list: &mut Vec<String>, text: &str) -> bool {
    let before = list.len();
    list.retain(|it| it != text);
    list.len() < before
}

fn services(config: &DocumentMut) -> Vec<ServiceEntry> {
    let list = config.get("service").and_then(Item::as_array_of_tables);
    list.into_iter()
        .flatten()
        .filter_map(ServiceEntry::of)
        .collect()
}

fn rules(config: &DocumentMut) -> Option<&Array> {
    config.get("agent")?.get("allow")?.as_array()
}

/// Returns how often `agent.allow` has the rule.
fn count(config: &DocumentMut, rule: &str) -> usize {
    let all = rules(config).into_iter().flatten();
    all.filter(|it| it.as_str() == Some(rule)).count()
}

fn add_service(config: &mut DocumentMut, service: &ServiceEntry) -> Result<(), String> {
    let list = config
        .entry("service")
        .or_insert(Item::ArrayOfTables(ArrayOfTables::new()));
    let list = list.as_array_of_tables_mut();
    let list = list.ok_or("the config has its services in an inline list: add this one there")?;
    list.push(Table::from_iter([
        ("name", &service.name),
        ("address", &service.address),
        ("protocol", &service.protocol),
    ]));
    Ok(())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    setup_allow_entry,
    ["a=udp:127.0.0.1:53", "unix:/a=b", "10.0.0.0/8:*"],
    |text: &str| {
        let mut config = AgentConfig::default();
        if text
            .parse()
            .is_ok_and(|entry| config.add(&entry, false).is_ok())
        {
            assert!(config.text().parse::<DocumentMut>().is_ok());
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    setup_allow_config,
    [
        "[agent]\nallow = ['a:1', 'b:2']\n[[service]]\nname = 'web'\naddress = 'b:2'\n# Added by mesh setup allow: web=tcp://b:2 and its rule\n",
        "agent.allow = ['a:1']\n# Record of mesh setup: {\"added\":[\"a:1\"]}",
        "agent = { allow = [] } # a"
    ],
    |text: &str| {
        let is_toml = |text: String| text.parse::<DocumentMut>().is_ok();
        assert!(AgentConfig::parse(&with_additions("role = 'agent'\n", text)).is_some());
        let Some(mut config) = AgentConfig::parse(text) else {
            return;
        };
        for entry in ["a:1", "web=c:3"].into_iter().flat_map(str::parse::<Entry>) {
            assert!(config.add(&entry, true).is_err() || is_toml(config.text()));
            assert!(config.remove(&entry).is_err() || is_toml(config.text()));
        }
    }
);

#[cfg(test)]
mod tests;
