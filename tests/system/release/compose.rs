//! `deploy/docker/compose.yaml`: its containers, and the commands in its comments.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{self, Daemon, run};
use serde_json::Value;
use tempfile::TempDir;

use crate::release::containers::{Container, Lan, Running};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/docker");

fn texts(value: &Value) -> Vec<String> {
    let list = value.as_array().into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The compose file, and the contents of its volumes.
struct Compose {
    text: String,
    file: Value,
    volumes: TempDir,
}

impl Compose {
    fn read() -> Result<Self> {
        let text = fs::read_to_string(Path::new(DIR).join("compose.yaml"))?;
        Ok(Self {
            file: serde_saphyr::from_str(&text)?,
            text,
            volumes: tempfile::tempdir()?,
        })
    }

    fn service(&self, name: &str) -> Result<&Value> {
        let service = self.file["services"].get(name);
        service.with_context(|| format!("no service {name}"))
    }

    /// The directory on this host of the volume with this key or name.
    fn volume(&self, name: &str) -> Result<PathBuf> {
        let mut volumes = self.file["volumes"].as_object().into_iter().flatten();
        let (key, _) = volumes
            .find(|(key, volume)| *key == name || volume["name"] == name)
            .with_context(|| format!("no volume {name} is declared"))?;
        Ok(self.volumes.path().join(key))
    }

    /// The container of a service, with its files. A new volume starts with the image's content of that directory.
    fn container(&self, name: &str, further_volume: Option<String>) -> Result<Container> {
        let service = self.service(name)?;
        ensure!(service["image"] == "mesh", "{service}");
        let mut container = Container::new()?;
        for volume in texts(&service["volumes"]).into_iter().chain(further_volume) {
            let mut parts = volume.split(':');
            let (from, to) = parts.next().zip(parts.next()).context("no volume")?;
            if from.starts_with('.') {
                container.file(to, &fs::read(Path::new(DIR).join(from))?)?;
                continue;
            }
            let volume = self.volume(from)?;
            if container.at(to).exists() {
                fs::remove_dir(container.at(to))?;
            }
            if !volume.exists() {
                // The copy keeps the owner of the image's directory.
                let empty = Container::new()?;
                run(programs::command("cp")?
                    .arg("-a")
                    .arg(empty.at(to))
                    .arg(&volume))?
                .must()?;
            }
            container.directory(&volume, to)?;
        }
        let env = service["environment"].as_object();
        for (name, value) in env.into_iter().flatten() {
            let value = value
                .as_str()
                .context("the variable's value is not a string")?;
            container.env.insert(name.clone(), value.to_owned());
        }
        Ok(container)
    }

    /// Does what `docker compose run --rm [--volume VOLUME] NAME ARGS` does. `line` is the text after `--rm`.
    fn run(&self, line: &str) -> Result {
        let mut words = line.split_whitespace().map(str::to_owned).peekable();
        let further_volume = words.next_if_eq("--volume").and_then(|_| words.next());
        let name = words.next().context("no service")?;
        let container = self.container(&name, further_volume)?;
        let mut args = self.entrypoint(&name)?;
        args.extend(words);
        container.run(&args)?.must()?;
        // Copies the files that the command wrote back to the volume, which has the name of the service.
        let volume = self.volume(&name)?;
        fs::remove_dir_all(&volume)?;
        let written = container.at("/var/lib/mesh");
        run(programs::command("cp")?.arg("-a").arg(written).arg(volume))?.must()?;
        Ok(())
    }

    fn entrypoint(&self, name: &str) -> Result<Vec<String>> {
        let own = self.service(name)?.get("entrypoint");
        Ok(own.map_or_else(|| vec!["/usr/bin/mesh".to_owned()], texts))
    }

    /// Starts a node, which must have no private key but its own.
    fn start(&self, lan: &Lan, name: &str) -> Result<Running> {
        let container = self.container(name, None)?;
        let keys = run(programs::command("grep")?
            .args(["--recursive", "--files-with-matches", "-I", "PRIVATE KEY"])
            .current_dir(container.at("")))?;
        ensure!(keys.text() == "var/lib/mesh/node.join\n", "{keys:?}");
        let mut args = self.entrypoint(name)?;
        args.extend(texts(&self.service(name)?["command"]));
        container.start(lan, name, &args)
    }
}

/// Creates certificates with the file's commands, starts every container, and sends a request through each proxy.
#[cfg_attr(feature = "release", test)]
fn compose_services_form_a_mesh() -> Result {
    let compose = Compose::read()?;
    let mut certificates = 0;
    for line in compose.text.lines() {
        if let Some(args) = line.strip_prefix("#   docker compose run --rm ") {
            compose.run(args)?;
            certificates += 1;
        }
    }
    ensure!(certificates == 4, "{certificates}");

    let names = ["proxy-1", "proxy-2", "agent", "web", "prometheus"];
    let lan = Lan::new(&names.each_ref().map(std::slice::from_ref))?;
    let web = lan.host("web")?;
    let files = tempfile::tempdir()?;
    fs::write(files.path().join("index.html"), "the web server\n")?;
    let mut server = web.command("python3")?;
    server
        .args(["-u", "-m", "http.server", "80"])
        .current_dir(files.path());
    let _server = Daemon::start_when(server, "Serving HTTP on")?;
    let mut running = BTreeMap::new();
    for name in ["proxy-1", "proxy-2", "agent"] {
        let mut node = compose.start(&lan, name)?;
        node.process.wait_for_log(" started")?;
        running.insert(name, node);
    }
    for name in ["proxy-1", "proxy-2"] {
        let node = running.get_mut(name).context("no proxy")?;
        node.process.wait_for_log("agent connected")?;
        let listeners = node.listeners()?;
        let ports = texts(&compose.service(name)?["ports"]);
        ensure!(!ports.is_empty());
        for port in ports {
            let (host, inside) = port.rsplit_once(':').context("no port")?;
            ensure!(
                listeners.contains(&format!("tcp/{inside}")),
                "{port}: {listeners:?}"
            );
            // The file's own curl command, with the port inside the container.
            let (_, published) = host.rsplit_once(':').context("no loopback address")?;
            let url = format!("http://{host}/client/a1/http/web/");
            ensure!(compose.text.contains(&format!("#   curl {url}\n")), "{url}");
            ensure!(published == host.trim_start_matches("127.0.0.1:"), "{host}");
            let url = url.replace(host, &format!("127.0.0.1:{inside}"));
            let output = node
                .host
                .must("curl", &["-sSf", "--max-time", "30", &url])?;
            ensure!(output == "the web server\n", "{output}");
        }
    }
    // Prometheus can scrape all its targets.
    let scraped: Value =
        serde_saphyr::from_str(&fs::read_to_string(Path::new(DIR).join("prometheus.yml"))?)?;
    let targets = texts(&scraped["scrape_configs"][0]["static_configs"][0]["targets"]);
    ensure!(targets.len() == running.len(), "{targets:?}");
    for target in targets {
        let (name, port) = target.split_once(':').context("no port")?;
        let url = format!("http://{}:{port}/metrics", lan.address(name)?);
        let metrics = web.must("curl", &["-sSf", "--max-time", "30", &url])?;
        ensure!(metrics.contains("mesh_build_info"), "{metrics}");
    }
    // The stop grace period is longer than a drain.
    for name in ["agent", "proxy-1", "proxy-2"] {
        let stop_grace = compose.service(name)?["stop_grace_period"].as_str();
        ensure!(stop_grace == Some("620s"), "{stop_grace:?}");
        let node = running.remove(name).context("no node")?;
        node.stop()?;
    }
    Ok(())
}
