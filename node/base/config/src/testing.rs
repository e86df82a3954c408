//! Config files for the tests of this crate and of the roles.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::new_without_default,
    reason = "only tests use it"
)]

use std::fs;

use certs::{Authority, Kind, Request, Validity};
use tempfile::TempDir;

use super::{AgentSpec, ConfigErrors, Resolved, RoleSpec, Sources, resolve};

pub const TLS: &str = "tls = { cert = 'proxy.pem', key = 'proxy.key' }";
pub const LOGIN: &str = "auth = { forward_auth = 'http://127.0.0.1:4180/sso/auth' }";

/// A directory with certificates and tokens.
pub struct Files(pub(super) TempDir);

impl Files {
    pub fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let days = Validity::days(90).unwrap();
        let authority = Authority::create("example.com".parse().unwrap(), &days).unwrap();
        authority.save(dir.path()).unwrap();
        for (kind, name) in [(Kind::Proxy, "proxy"), (Kind::Agent, "agent")] {
            let request = Request::new(kind, name.parse().unwrap(), days);
            authority.issue(&request).unwrap().save(dir.path()).unwrap();
        }
        let files = Self(dir);
        files.write("tokens.txt", "ci:0123456789abcdef");
        files
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    pub(super) fn load(
        &self,
        role: &str,
        text: &str,
        set: &[(&str, &str)],
    ) -> Result<Resolved, ConfigErrors> {
        resolve(&self.sources(role, text, set))
    }

    /// Writes a config with the identity of `role`.
    pub fn sources(&self, role: &str, text: &str, set: &[(&str, &str)]) -> Sources {
        let tls = format!("[tls]\nca = 'ca.pem'\ncert = '{role}.pem'\nkey = '{role}.key'");
        self.write("node.toml", &format!("role = '{role}'\n{text}\n{tls}"));
        Sources {
            file: Some(self.0.path().join("node.toml")),
            set: set
                .iter()
                .map(|&(key, value)| (key.into(), value.into()))
                .collect(),
            ..Sources::default()
        }
    }

    pub fn agent(&self, text: &str) -> AgentSpec {
        let RoleSpec::Agent(config) = self
            .load("agent", text, &[])
            .unwrap()
            .settings
            .0
            .into_role()
        else {
            panic!("a proxy")
        };
        *config
    }
}

pub fn ingress(kind: &str, listen: &str, keys: &str) -> String {
    format!("[[ingress]]\nkind = '{kind}'\nlisten = '{listen}'\n{keys}\n")
}
