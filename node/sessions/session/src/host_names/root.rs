//! The hidden verb `host-names`: the root process of a session.
//!
//! Requests and responses are lines of JSON on standard input and output. The input ends when the session's process
//! does, also after SIGKILL. This process then undoes its changes.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mesh_api::workload::is_host_name;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::changes::{self, HostChanges};
use crate::hosts::{self, HostsFile};
use crate::redirects;
use crate::services::{LocalService, hosts_entries};

/// The interval at which a missing block or table is restored. VPN clients replace the hosts file, and a reload of the
/// firewall removes all tables.
const RESTORE_INTERVAL: Duration = Duration::from_secs(2);

/// The largest block in the hosts file.
const BLOCK_BYTES_MAX: usize = 4 << 20;

#[derive(Serialize, Deserialize)]
pub(super) enum NamesRequest {
    /// Responds when abandoned changes are undone.
    Recover,
    Lock {
        id: String,
    },
    Unlock,
    Set(NameSet),
}

#[derive(Serialize, Deserialize)]
pub(super) struct NameSet {
    pub(super) services: Vec<LocalService>,
    pub(super) origin: String,
    /// The id of the developer.
    pub(super) user: u32,
}

/// Serves a session until its process ends, or `stop` completes.
pub async fn serve(stop: impl Future) -> Result<()> {
    let mut server = NamesServer::default();
    let result = server.serve(stop).await;
    server.locked = None;
    if let Some((changes, _)) = &server.changes {
        changes.undo().await?;
    }
    result
}

#[derive(Default)]
struct NamesServer {
    changes: Option<(HostChanges, File)>,
    locked: Option<HostsFile>,
    names: Option<NameSet>,
}

impl NamesServer {
    async fn serve(&mut self, stop: impl Future) -> Result<()> {
        let mut stop = pin!(stop);
        let mut requests = BufReader::new(tokio::io::stdin()).lines();
        loop {
            tokio::select! {
                _ = &mut stop => return Ok(()),
                () = tokio::time::sleep(RESTORE_INTERVAL) => self.restore().await,
                line = requests.next_line() => {
                    let Some(line) = line? else { return Ok(()) };
                    let response = self.handle(serde_json::from_slice(line.as_bytes())?).await;
                    let response = response.map_err(|error| format!("{error:#}"));
                    writeln!(io::stdout(), "{}", serde_json::to_string(&response)?)?;
                }
            }
        }
    }

    async fn handle(&mut self, request: NamesRequest) -> Result<()> {
        match request {
            // The session warns of changes that remain.
            NamesRequest::Recover => changes::recover(&|_: &str| {}).await,
            NamesRequest::Lock { id } => {
                if self.changes.is_none() {
                    let changes = HostChanges::of(&id)?;
                    let held = changes.hold()?;
                    self.changes = Some((changes, held));
                }
                self.locked = Some(self.lock().await?);
            }
            NamesRequest::Unlock => self.locked = None,
            NamesRequest::Set(names) => {
                ensure!(
                    names.is_valid(),
                    "the names are invalid, or exceed {BLOCK_BYTES_MAX} bytes"
                );
                self.names = Some(names);
                self.apply().await?;
            }
        }
        Ok(())
    }

    async fn restore(&mut self) {
        // A paused session must not block others.
        self.locked = None;
        if let (Some((changes, _)), Some(names)) = (&self.changes, &self.names)
            && !names.services.is_empty()
            && !(hosts::has_entries(
                &changes.block,
                &hosts_entries(&names.services, &names.origin),
            ) && redirects::exists(&changes.table).await)
        {
            // The next attempt follows.
            let _ = self.apply().await;
        }
    }

    async fn lock(&mut self) -> Result<HostsFile> {
        match self.locked.take() {
            Some(file) => Ok(file),
            None => HostsFile::lock()
                .await
                .context("cannot lock /etc/hosts for writing"),
        }
    }

    async fn apply(&mut self) -> Result<()> {
        let file = self.lock().await?;
        let (
            (changes, _),
            NameSet {
                services,
                origin,
                user,
            },
        ) = self
            .changes
            .as_ref()
            .zip(self.names.as_ref())
            .context("the session is unknown")?;
        let addresses: BTreeSet<_> = services
            .iter()
            .map(|service| service.address.ip().to_string())
            .collect();
        redirects::set(
            &changes.table,
            services,
            &Vec::from_iter(addresses).join(", "),
            Some(*user),
        )
        .await?;
        file.set_block(&changes.block, &hosts_entries(services, origin))
            .context("cannot change /etc/hosts")
    }
}

impl NameSet {
    /// The session has fewer rights than this process: it may only map names into 127.1.0.0/16.
    fn is_valid(&self) -> bool {
        !self.origin.contains(char::is_control)
            && hosts_entries(&self.services, &self.origin).len() <= BLOCK_BYTES_MAX
            && self.services.iter().all(|service| {
                matches!(service.address.ip(), IpAddr::V4(ip) if ip.octets().starts_with(&[127, 1]))
                    && service
                        .names
                        .iter()
                        .all(|name| is_host_name(name) && !name.eq_ignore_ascii_case("localhost"))
            })
    }
}
