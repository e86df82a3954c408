//! The names in all that a running fleet reports: output of verbs, the admin API, metrics and logs.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::probe::eventually;
use mesh_harness::{Result, http};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::fleet::{MixedVersions, api};
use super::{Names, Version, fields, items, lost, members};

/// Names by their source, such as a command line.
type Sample = BTreeMap<String, Names>;

/// The reports of a fleet of the release, to a client of the release.
pub(super) struct Baseline(Sample);

impl Baseline {
    /// Keeps only the names that two samples have, because some fields exist only for a moment.
    pub(super) async fn record(fleet: &MixedVersions) -> Result<Self> {
        let mut first = sample(fleet, Version::Released).await?;
        let second = sample(fleet, Version::Released).await?;
        for (source, names) in &mut first {
            ensure!(!names.is_empty(), "{source} has no names");
            // A route has this field only while the tunnel has a stream.
            names
                .retain(|name| second[source].contains(name) && !name.ends_with(".claimed:string"));
        }
        Ok(Self(first))
    }

    /// Checks that the fleet reports all of the baseline to a client of this version.
    pub(super) async fn check(&self, fleet: &MixedVersions, client: Version) -> Result {
        eventually("the fleet reports all that the release does", || async {
            let sample = sample(fleet, client).await?;
            let missing: Vec<_> = (self.0.iter())
                .flat_map(|(source, names)| lost(source, names, &sample[source]))
                .collect();
            ensure!(missing.is_empty(), "lost for {client:?}: {missing:#?}");
            Ok(())
        })
        .await
    }
}

/// Queries p1 and a1.
async fn sample(fleet: &MixedVersions, client: Version) -> Result<Sample> {
    let (proxy, agent) = (fleet.proxies[0], fleet.nodes["a1"].admin);
    // An open stream, so that the list of streams has an entry.
    let mut stream = TcpStream::connect(proxy.tcp).await?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
        .await?;
    stream.read_u8().await?;

    let mut sample = Sample::new();
    for template in command_lines() {
        let line = template
            .replace("ADMIN", &format!("--admin http://{}", proxy.admin))
            .replace("AGENT", &format!("--admin http://{agent}"))
            .replace("PROXY", &format!("--proxy {}", proxy.quic))
            .replace("UPSERT", &fleet.upsert_tunnel());
        let line = match line.strip_suffix("FORBIDDEN") {
            Some(start) => format!("{start}{}", free_port()?),
            None => line,
        };
        sample.insert(template, output(fleet, client, &line)?);
    }
    for route in [
        "status",
        "agents",
        "services",
        "streams",
        "peers",
        "routes/a1",
        "tunnels",
        "log-level",
    ] {
        let names = fields("", &api(proxy.admin, route).await?);
        sample.insert(format!("GET {route}"), names);
    }
    sample.insert(
        "OpenAPI".into(),
        operations(&api(proxy.admin, "openapi.json").await?),
    );
    for (name, admin) in [("p1", proxy.admin), ("a1", agent)] {
        let metrics = http::get(admin, "/metrics").await?.text();
        sample.insert(format!("metrics of {name}"), series(&metrics));
    }
    Ok(sample)
}

/// Returns command lines, in which [`sample`] replaces the words in capitals.
fn command_lines() -> Vec<String> {
    let mut lines = Vec::new();
    for (verb, arguments) in [
        ("status", ""),
        ("peers", ""),
        ("routes", "a1"),
        ("routes", "absent"),
        ("agents", ""),
        ("agents", "a* --state connected"),
        ("services", ""),
        ("streams", ""),
        ("tunnel ls", ""),
        ("explain", "--as token:ci a1 service:web"),
        ("explain", "--as token:ci a1 FORBIDDEN"),
        ("log-level", ""),
    ] {
        for flags in [
            "ADMIN",
            "ADMIN --json",
            "PROXY --identity certs/alice.pem --json",
        ] {
            lines.push(format!("{verb} {flags} {arguments}"));
        }
    }
    let others = [
        "status AGENT --json",
        "status PROXY --identity certs/eve.pem",
        "certs show certs/a1.pem --json",
        "doctor --config a1.toml --json",
        "log-level info --for 1h ADMIN",
        "log-level --reset ADMIN",
        "debug bundle ADMIN",
        "agents kick absent ADMIN",
        "agents forget absent ADMIN",
        "UPSERT ADMIN",
        "tunnel del absent.example ADMIN",
    ];
    lines.extend(others.map(str::to_owned));
    lines
}

/// Returns the exit code of a command, and the fields of its JSON.
fn output(fleet: &MixedVersions, client: Version, line: &str) -> Result<Names> {
    let finished = client.run(fleet.dir(), line)?;
    ensure!(
        !finished.stderr.contains("Usage:"),
        "{line}: {}",
        finished.stderr
    );
    let mut names = Names::from([finished.status.to_string()]);
    if line.contains("--json") && !finished.stdout.is_empty() {
        let document = serde_json::from_slice(&finished.stdout).context(line.to_owned())?;
        names.extend(fields("", &document));
    }
    // `debug bundle` overwrites no file.
    for entry in fs::read_dir(fleet.dir())? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "gz") {
            fs::remove_file(path)?;
        }
    }
    Ok(names)
}

/// Returns routes with their statuses and parameters, and the names that a generated client uses.
fn operations(document: &Value) -> Names {
    let schemas = members(&document["components"]["schemas"]);
    let mut names: Names = schemas.map(|(name, _)| format!("schema {name}")).collect();
    for (path, methods) in members(&document["paths"]) {
        for (method, operation) in members(methods) {
            let details = members(&operation["responses"])
                .map(|(status, _)| status.clone())
                .chain(items(&operation["parameters"]).map(|it| it["name"].to_string()))
                .chain([operation["operationId"].to_string()]);
            names.extend(details.map(|detail| format!("{method} {path} {detail}")));
        }
    }
    names
}

/// Returns the types of the metrics, and the series with their labels.
fn series(metrics: &str) -> Names {
    metrics
        .lines()
        .filter(|line| !line.starts_with("# HELP") && !line.starts_with("mesh_build_info"))
        .filter_map(|line| {
            if line.starts_with('#') {
                Some(line)
            } else {
                Some(line.rsplit_once(' ')?.0)
            }
        })
        .map(str::to_owned)
        .collect()
}

/// Returns the fields of the lines that programs read: the access log, the audit log, and the events of a start.
pub(super) fn log_fields(process: &Process) -> Names {
    let mut names = Names::new();
    for line in process.log().lines() {
        let Ok(line) = serde_json::from_str::<Value>(line) else {
            continue;
        };
        if let (Some(kind @ "ready"), _)
        | (Some(kind @ ("connected" | "moved")), None)
        | (None, Some(kind @ ("access" | "audit"))) =
            (line["event"].as_str(), line["target"].as_str())
        {
            names.extend(fields(kind, &line));
        }
    }
    names
}
