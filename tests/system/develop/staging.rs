//! An [`Office`] whose service `web` can be intercepted. Callers run on the remote host.

use std::fs;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::Process;

use super::support::{DEV, Office, ROOT};

/// `service.listen` of `web` at the agents a1 and a2.
pub(super) const A1: &str = "127.0.0.1:81";
pub(super) const A2: &str = "127.0.0.1:82";
/// The targets of a1 at the proxy's ingress.
pub(super) const INGRESS: &str = "127.0.0.1:8123/client/a1/http";

const AGENT: &str = r#"
[agent]
proxies = ["10.99.0.1:7441", "10.99.0.1:7442"]
allow = ["127.0.0.1:*"]
drain_deadline = "10m"

[admin]
listen = "127.0.0.1:7480"

[[service]]
name = "web"
address = "127.0.0.1:3000"
protocol = "http"
port = 80
listen = "127.0.0.1:81"

[[service]]
name = "db"
address = "127.0.0.1:8001"
listen = "127.0.0.1:8100"

[[workload]]
name = "web"
who = ["user:alice", "user:bob"]
intercept = ["web", "db"]
intercept_all = true
expose = true

[[workload]]
name = "jobs"
who = ["user:carol"]
"#;

/// The deadline is longer than a test waits, so that a delayed drain fails it.
const PROXY: &str = "drain_deadline = '10m'\n[[ingress]]\nkind = 'http'\nlisten = '127.0.0.1:8123'";

pub(super) struct Staging {
    pub(super) original: Process,
    pub(super) office: Office,
}

/// A session that runs `service.js`.
pub(super) struct Developer {
    pub(super) session: Process,
    user: &'static str,
}

impl Developer {
    /// Returns the flag that the session has printed.
    pub(super) fn flag(&self) -> Result<String> {
        let log = self.session.log();
        let (_, rest) = log
            .split_once("X-Mesh-Session: ")
            .with_context(|| format!("no flag: {log}"))?;
        Ok(rest
            .chars()
            .take(self.user.len() + "-k3v9x2m7".len())
            .collect())
    }

    /// Returns the option of curl that selects this session.
    pub(super) fn header(&self) -> Result<String> {
        Ok(format!("-H 'X-Mesh-Session: {}'", self.flag()?))
    }
}

impl Staging {
    pub(super) fn start() -> Result<Self> {
        let office = Office::with(AGENT, PROXY)?;
        let shared = office.shared.dir();
        fs::write(shared.join("service.js"), include_str!("service.js"))?;
        fs::write(shared.join("callers.py"), include_str!("callers.py"))?;
        office.remote.sh(ROOT, "chmod a+r /shared/service.js")?;
        let original = office.remote.start(
            ROOT,
            "nodejs /shared/service.js original 127.0.0.1 3000",
            "service is ready",
        )?;
        Ok(Self { original, office })
    }

    pub(super) fn second_agent(&self) -> Result<Process> {
        self.sh("sed 's/a1/a2/; s/:81/:82/; s/:7480/:7482/' /shared/a1.toml >/shared/a2.toml")?;
        self.office.remote.start(
            ROOT,
            "mesh --config /shared/a2.toml",
            "connected to a proxy",
        )
    }

    /// Starts a session. The program of alice listens on 127.0.0.1:3001, and that of bob on `[::1]:3002`.
    pub(super) fn developer(&self, user: &'static str, arguments: &str) -> Result<Developer> {
        let address = if user == "alice" {
            "127.0.0.1 3001"
        } else {
            "::1 3002"
        };
        let command = format!(
            "mesh session exec {arguments} --identity /shared/{user}.pem -- nodejs /shared/service.js {user} {address}"
        );
        let session = self
            .office
            .laptop
            .start(DEV, &command, "service is ready")?;
        Ok(Developer { session, user })
    }

    /// Runs a script on the remote host.
    pub(super) fn sh(&self, script: &str) -> Result<String> {
        self.office.remote.sh(ROOT, script)
    }

    pub(super) fn curl(&self, arguments: &str) -> Result<String> {
        self.sh(&format!("curl -sS --max-time 60 {arguments}"))
    }

    /// Repeats a request until a line of its response is `expected`.
    pub(super) fn wait_for_response(&self, arguments: &str, expected: &str) -> Result {
        self.sh(&format!(
            "eventually \"curl {arguments} | grep -x '{expected}'\""
        ))
        .map(drop)
    }

    /// Returns the number of intercepted requests with this result at a1.
    pub(super) fn intercepted(&self, result: &str) -> Result<u64> {
        Ok(self.curl(&format!("127.0.0.1:7480/metrics | grep '^mesh_agent_intercepted_total.*{result}' | cut -d' ' -f2"))?.parse()?)
    }
}
