//! The short config of `mesh config init --production`, which has the safe settings of `mesh setup`.

use mesh_config::Role;
use mesh_config::setup_layout::{ADMIN_SOCKET, DENY_FILE, RUNTIME_ROOT, STATE_ROOT};
use mesh_proto::name::NodeName;

/// The values of the config that differ between nodes.
pub(super) struct ProductionConfig<'a> {
    pub(super) role: Role,
    pub(super) name: &'a NodeName,
    pub(super) include: &'a [String],
    pub(super) proxies: &'a [String],
    pub(super) allow: &'a [String],
}

impl ProductionConfig<'_> {
    /// Returns the text of the file.
    pub(super) fn text(&self) -> String {
        let Self { role, name, .. } = self;
        let state = self.state_dir();
        let include = list_line("include", self.include);
        let role_keys = match role {
            Role::Proxy => format!(
                "{peers}\
                 dial_needs_grant = true  # otherwise, deleting the last grant opens every target\n\
                 read_needs_grant = true  # otherwise, every user sees the activity of all others\n\
                 end_revoked = true  # a revocation also ends open connections\n\
                 \n\
                 # Users whose certificate has `--group admins`. Sites and ports need grants of their own.\n\
                 [[grant]]\n\
                 who = [\"group:admins\"]\n\
                 may = [\"dial\", \"admin\"]\n",
                peers = list_line("peers", self.proxies),
            ),
            Role::Agent => list_line("proxies", self.proxies) + &list_line("allow", self.allow),
        };
        format!(
            "# The config of the unit mesh@{name}. `mesh config init {role}` explains every key.\n\
             role = \"{role}\"\n\
             join = \"{state}/{name}.join\"\n\
             {include}\
             \n\
             [tls]\n\
             deny = \"{state}/{DENY_FILE}\"\n\
             \n\
             [{role}]\n\
             state_dir = \"{state}\"\n\
             {role_keys}\
             \n\
             [metrics]\n\
             listen = \"127.0.0.1:7481\"\n\
             \n\
             [admin]\n\
             listen = \"unix:{RUNTIME_ROOT}/{name}/{ADMIN_SOCKET}\"\n"
        )
    }

    /// Returns the steps that remain after the file was written.
    pub(super) fn next_steps(&self) -> String {
        let name = self.name;
        format!(
            "next: check that {} has {name}.join and a {DENY_FILE}, which may be empty, and that the user mesh owns them\n\
             next: systemctl enable --now mesh@{name}\n",
            self.state_dir()
        )
    }

    /// The only lasting directory to which the unit can write.
    fn state_dir(&self) -> String {
        format!("{STATE_ROOT}/{}", self.name)
    }
}

/// Returns the line that sets `key`, or nothing if there are no entries.
fn list_line(key: &str, entries: &[String]) -> String {
    if entries.is_empty() {
        return String::new();
    }
    format!("{key} = {}\n", toml::Value::from(entries.to_vec()))
}
