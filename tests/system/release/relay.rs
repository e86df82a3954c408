//! A native proxy with a port that leads through the agent `a1`, which the test starts, to an echo.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use tempfile::TempDir;

pub(super) struct Relay {
    pub(super) proxy: Process,
    pub(super) port: SocketAddr,
    /// All that the agent needs.
    pub(super) variables: BTreeMap<String, String>,
    _echo: Service,
    _dir: TempDir,
}

impl Relay {
    pub(super) async fn start() -> Result<Self> {
        let (dir, echo) = (tempfile::tempdir()?, Service::echo().await?);
        let (quic, port, target) = (free_port()?, free_port()?, echo.addr);
        let mesh = |line: &str| binary::must(dir.path(), &Vec::from_iter(line.split(' ')));
        mesh("certs init --cluster example.com")?;
        mesh(&format!(
            "certs bundle proxy p1 --proxy {quic} --output p1.join"
        ))?;
        let join = mesh(&format!("certs bundle agent a1 --proxy {quic}"))?;
        let config = format!(
            "join = 'p1.join'\nquic.listen = '{quic}'\n\
             [[ingress]]\nkind = 'tcp'\nlisten = '{port}'\nagent = 'a1'\ntarget = '{target}'\n"
        );
        std::fs::write(dir.path().join("p1.toml"), config)?;
        let variables = [("MESH__JOIN", join), ("MESH__AGENT__ALLOW", echo.rule())];
        Ok(Self {
            proxy: Process::start(dir.path(), &["--config", "p1.toml"])?,
            port,
            variables: variables.map(|(name, it)| (name.to_owned(), it)).into(),
            _echo: echo,
            _dir: dir,
        })
    }
}
