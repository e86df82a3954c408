//! `/api/v1/debug/bundle`: an archive with the information for the diagnosis of a node. It contains no secrets:
//! the config has only the names of the files with keys and tokens, and secrets are never logged.

use std::fmt::Write as _;
use std::io;

use axum::Extension;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use flate2::Compression;
use flate2::write::GzEncoder;
use mesh_api::admin_api::{AgentsQuery, ServicesQuery, StreamsQuery};
use mesh_io::clock::WallClock;
use mesh_proxy::{Caller, View};
use serde::Serialize;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse};
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![(Access::Admin, routes!(bundle))]
}

/// Returns an archive for the diagnosis of the node: config, metrics, state, log, host.
#[utoipa::path(
    get, path = "/api/v1/debug/bundle", tag = "node", operation_id = "debug_bundle",
    responses((status = 200, description = "A tar archive, compressed by gzip", content_type = "application/gzip", body = Vec<u8>))
)]
async fn bundle(api: Api, Extension(caller): Extension<Caller>) -> ApiResult<impl IntoResponse> {
    let archive = archive(&api).map_err(|error| {
        let message = format!("cannot create the archive: {error}");
        ErrorResponse(StatusCode::INTERNAL_SERVER_ERROR, message)
    })?;
    tracing::info!(target: "audit", who = %caller, action = "debug-bundle", bytes = archive.len(), "a debug bundle was sent");
    Ok(([(header::CONTENT_TYPE, "application/gzip")], archive))
}

fn archive(api: &Api) -> io::Result<Vec<u8>> {
    let status = api.node.status();
    let mut archive = Archive::new(format!("{}-{}", status.role, status.name));
    archive.json("status.json", &status)?;
    archive.text("config.toml", &api.config_text.now())?;
    let metrics = mesh_link::observe::metrics::encode(&api.registry);
    archive.text(
        "metrics.txt",
        &metrics.unwrap_or_else(|error| error.to_string()),
    )?;
    if let Ok(proxy) = api.proxy() {
        archive.json("peers.json", &proxy.peers())?;
        // The default queries are valid, so that these calls return no error.
        if let Ok(agents) = proxy.agents(&View::Everything, &AgentsQuery::default()) {
            archive.json("agents.json", &agents)?;
        }
        if let Ok(services) = proxy.services(&View::Everything, &ServicesQuery::default()) {
            archive.json("services.json", &services)?;
        }
        if let Ok(streams) = proxy.streams(&View::Everything, &StreamsQuery::default()) {
            archive.json("streams.json", &streams)?;
        }
        if let Some(tunnels) = proxy.tunnels() {
            archive.json("tunnels.json", &tunnels.report())?;
        }
    }
    if let Some(log) = &api.log {
        let lines = log.last_lines();
        archive.json("log-level.json", &log.level())?;
        archive.text("log.txt", &lines.other)?;
        archive.text("access.txt", &lines.access)?;
    }
    archive.text("host.txt", &host())?;
    archive.finish()
}

/// Returns the version of the program, and the limits and the state of this process and of the host.
fn host() -> String {
    let mut text = format!(
        "node {} for {} on {}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH,
        std::env::consts::OS
    );
    let _ = match std::thread::available_parallelism() {
        Ok(processors) => writeln!(text, "{processors} processors for this process"),
        Err(error) => writeln!(text, "processors: {error}"),
    };
    for (title, content) in mesh_os::host::report() {
        let _ = writeln!(text, "\n--- {title}\n{}", content.trim_end());
    }
    text
}

/// A tar archive with all files in one folder.
struct Archive {
    tar: tar::Builder<GzEncoder<Vec<u8>>>,
    folder: String,
    /// The modification time of the files, in Unix seconds.
    now: u64,
}

impl Archive {
    fn new(folder: String) -> Self {
        let gzip = GzEncoder::new(Vec::new(), Compression::default());
        Self {
            tar: tar::Builder::new(gzip),
            folder,
            now: WallClock::system().unix_seconds(),
        }
    }

    fn text(&mut self, name: &str, text: &str) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.now);
        let path = format!("{}/{name}", self.folder);
        self.tar.append_data(&mut header, path, text.as_bytes())
    }

    fn json(&mut self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_string_pretty(value)?;
        self.text(name, &text)
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        self.tar.into_inner()?.finish()
    }
}
