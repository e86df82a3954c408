//! The template of `mesh config init`: the example for a role, which explains every key.

use mesh_config::Role;
use mesh_config::setup_layout::{ADMIN_SOCKET, DENY_FILE, RUNTIME_ROOT, STATE_ROOT};
use mesh_proto::name::NodeName;

use crate::terminal::error::CliError;

/// The examples of `deploy/examples`, as links, which a package contains as files. Tests check that
/// they load unchanged.
const PROXY: &str = include_str!("proxy.toml");
const AGENT: &str = include_str!("agent.toml");

/// The name of the section for the keys before the first header.
const TOP: &str = "";

const REMARK_START: &str = "  # ";

/// The values of the command line.
#[derive(Clone, Copy)]
pub(super) struct Values<'a> {
    pub(super) role: Role,
    pub(super) name: Option<&'a NodeName>,
    pub(super) proxies: &'a [String],
    pub(super) allow: &'a [String],
}

/// An example with values filled in.
pub(super) struct Template<'a> {
    values: Values<'a>,
    lines: Vec<Line>,
}

impl<'a> Template<'a> {
    /// Returns the example for a role, with the known values filled in.
    pub(super) fn new(values: Values<'a>) -> Result<Self, CliError> {
        let role = values.role;
        let (mut text, own, dials) = match role {
            Role::Proxy => (PROXY.to_owned(), "proxy-1", "peers"),
            Role::Agent => (AGENT.to_owned(), "a1", "proxies"),
        };
        if let Some(name) = values.name {
            for (before, after) in [("\"", "\""), ("\"", "."), (" ", "`")] {
                text = text.replace(
                    &format!("{before}{own}{after}"),
                    &format!("{before}{name}{after}"),
                );
            }
        }
        let lines = text.lines().map(Line::parse).collect();
        let mut template = Self { values, lines };
        if !values.proxies.is_empty() {
            template.set(&role.to_string(), dials, values.proxies.to_vec())?;
        }
        if role == Role::Agent {
            // Replace the rules of the example even if there are none, so that it permits nothing by
            // default.
            template.set("agent", "allow", values.allow.to_vec())?;
        }
        Ok(template)
    }

    pub(super) fn text(&self) -> String {
        self.lines
            .iter()
            .flat_map(|line| [&line.setting, &line.remark, "\n"])
            .collect()
    }

    /// Returns only the settings, with the paths of the unit `mesh@NAME`.
    pub(super) fn for_unit(
        mut self,
        name: &NodeName,
        include: &[String],
    ) -> Result<String, CliError> {
        let values = self.values;
        let role = values.role;
        // The only lasting directory to which the unit can write.
        let state = format!("{STATE_ROOT}/{name}");
        self.set(TOP, "join", format!("{state}/{name}.join"))?;
        if !include.is_empty() {
            self.set(TOP, "include", include.to_vec())?;
        }
        for key in ["ca", "cert", "key"] {
            self.remove("tls", key)?;
        }
        self.set("tls", "deny", format!("{state}/{DENY_FILE}"))?;
        self.set(&role.to_string(), "state_dir", state)?;
        self.set("metrics", "listen", "127.0.0.1:7481")?;
        self.set(
            "admin",
            "listen",
            format!("unix:{RUNTIME_ROOT}/{name}/{ADMIN_SOCKET}"),
        )?;
        match role {
            Role::Proxy => self.remove("quic", "listen")?,
            Role::Agent => {
                // The join file and the services then supply them.
                for (key, given) in [("proxies", values.proxies), ("allow", values.allow)] {
                    if given.is_empty() {
                        self.remove("agent", key)?;
                    }
                }
            }
        }

        let mut text = format!(
            "# The config of the unit mesh@{name}. `mesh config init {role}` explains every key.\n"
        );
        let mut header = None;
        for line in &self.lines {
            let setting = line.setting.trim_end();
            if setting.starts_with('[') {
                header = Some(setting);
            } else if !setting.is_empty() && !setting.starts_with('#') {
                text.extend(header.take().map(|header| format!("\n{header}\n")));
                text.extend([setting, "\n"]);
            }
        }
        Ok(text)
    }

    /// Sets a key, and activates it and its section if they are commented out.
    pub(super) fn set(
        &mut self,
        section: &str,
        key: &str,
        value: impl Into<toml::Value>,
    ) -> Result<(), CliError> {
        let (header, line) = self.find(section, key)?;
        if let Some(header) = header {
            self.lines[header].setting = self.lines[header].uncommented().to_owned();
        }
        self.lines[line].setting = format!("{key} = {}", value.into());
        Ok(())
    }

    fn remove(&mut self, section: &str, key: &str) -> Result<(), CliError> {
        let (_, line) = self.find(section, key)?;
        self.lines.remove(line);
        Ok(())
    }

    /// Returns the index of the section's header, and that of the key's first line after it.
    fn find(&self, section: &str, key: &str) -> Result<(Option<usize>, usize), CliError> {
        let position = |start: &str, from: usize| {
            let mut lines = self.lines.iter().skip(from);
            let found = lines.position(|line| line.uncommented().starts_with(start));
            found
                .map(|index| from + index)
                .ok_or_else(|| CliError::Failed(format!("the example has no `{start}`")))
        };
        let header = (section != TOP)
            .then(|| position(&format!("[{section}]"), 0))
            .transpose()?;
        Ok((header, position(&format!("{key} = "), header.unwrap_or(0))?))
    }
}

/// A line of an example.
struct Line {
    /// A key with its value, a header, or a whole line of prose. It may be commented out.
    setting: String,
    /// The explanation at the end of the line, from [`REMARK_START`] on.
    remark: String,
}

impl Line {
    fn parse(line: &str) -> Self {
        let (setting, remark) = line.split_at(line.find(REMARK_START).unwrap_or(line.len()));
        Self {
            setting: setting.to_owned(),
            remark: remark.to_owned(),
        }
    }

    fn uncommented(&self) -> &str {
        self.setting.strip_prefix("# ").unwrap_or(&self.setting)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    fn filled(
        role: Role,
        name: Option<&NodeName>,
        proxies: &[String],
        allow: &[String],
    ) -> Result<String, CliError> {
        Ok(Template::new(Values {
            role,
            name,
            proxies,
            allow,
        })?
        .text())
    }

    #[test]
    fn known_values_are_filled_in() {
        let texts = |texts: &[&str]| -> Vec<String> {
            texts.iter().map(|text| (*text).to_owned()).collect()
        };
        let name = "web-7".parse().unwrap();
        let agent = filled(
            Role::Agent,
            Some(&name),
            &texts(&["p1:7443", "p2:7443"]),
            &texts(&["10.0.0.0/8:*"]),
        )
        .unwrap();
        for line in [
            "\ncert = \"web-7.pem\"  ",
            "\nkey = \"web-7.key\"  ",
            "# name = \"web-7\" ",
            "`mesh certs issue agent web-7`",
            "\nproxies = [\"p1:7443\", \"p2:7443\"]  # a proxy",
            "\nallow = [\"10.0.0.0/8:*\"]  # the only targets",
        ] {
            assert!(agent.contains(line), "{line} is not in\n{agent}");
        }
        assert!(!agent.contains("a1"), "{agent}");
        // Without rules the file permits nothing, whatever the example contains.
        let closed = filled(Role::Agent, None, &[], &[]).unwrap();
        assert!(closed.contains("\nallow = []"), "{closed}");
        let proxy = filled(Role::Proxy, Some(&name), &texts(&["p1:7443"]), &[]).unwrap();
        assert!(
            proxy.contains("\npeers = [\"p1:7443\"]  # other"),
            "{proxy}"
        );
        assert!(!proxy.contains("proxy-1"), "{proxy}");
        assert_eq!(filled(Role::Proxy, None, &[], &[]).unwrap(), PROXY);
    }
}
