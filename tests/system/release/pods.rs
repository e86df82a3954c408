//! Runs the pods of `deploy/kubernetes` with their files, environment, arguments, ports and probes.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, PodSpec};
use mesh_harness::Result;
use mesh_harness::probe::PATIENCE;
use mesh_harness::programs::{self, Daemon};
use serde_json::Value;
use tempfile::TempDir;

use crate::packages::kubernetes::Manifests;
use crate::packages::manual;
use crate::release::containers::{Container, Lan, Running};

/// The Secrets that the manual's commands create, stored as files by a fake `kubectl`.
fn secrets() -> Result<TempDir> {
    const KUBECTL: &str = "#!/bin/sh\n\
        [ \"$*\" != 'apply --filename -' ] || exec cat >applied.yaml\n\
        # kubectl --namespace mesh create secret generic NAME --from-file=PATH\n\
        [ \"$3 $4 $5\" = 'create secret generic' ] || exit 0\n\
        mkdir -p \"$SECRETS/$6\" && p=${7#--from-file=} && if [ -d \"$p\" ]; then cp \"$p\"/* \"$SECRETS/$6\"; else cp \"$p\" \"$SECRETS/$6\"; fi\n";
    let dir = tempfile::tempdir()?;
    let bin = dir.path().join("bin");
    fs::create_dir(&bin)?;
    manual::program(&bin.join("kubectl"), KUBECTL)?;
    let image = Container::new()?;
    std::os::unix::fs::symlink(image.at("usr/bin/mesh"), bin.join("mesh"))?;
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
    std::os::unix::fs::symlink(&deploy, dir.path().join("deploy"))?;
    let path = std::env::var("PATH").unwrap_or_default();
    for heading in ["## Proxies", "## Monitoring"] {
        let script = manual::commands("docs/guides/kubernetes.md", heading)?.join("\n");
        let mut shell = programs::command("sh")?;
        shell
            .args(["-e", "-c", &script])
            .current_dir(dir.path())
            .env("SECRETS", dir.path().join("secrets"))
            .env("PATH", format!("{}:{path}", bin.display()));
        programs::run(&mut shell)?.must()?;
    }
    let read = |path| -> Result<Value> { Ok(serde_saphyr::from_str(&fs::read_to_string(path)?)?) };
    let rule = read(dir.path().join("applied.yaml"))?;
    let alerts = read(deploy.join("prometheus/alerts.yml"))?;
    ensure!(
        rule["kind"] == "PrometheusRule" && rule["spec"] == alerts,
        "{rule}"
    );
    Ok(dir)
}

/// A container as the pod specifies it.
fn container(
    manifests: &Manifests,
    secrets: &Path,
    pod: &PodSpec,
    name: &str,
    ip: &str,
) -> Result<Container> {
    let [spec] = &pod.containers[..] else {
        bail!("{} containers", pod.containers.len())
    };
    let mut container = Container::new()?;
    for mount in spec.volume_mounts.iter().flatten() {
        let mut volumes = pod.volumes.iter().flatten();
        let Some(volume) = volumes.find(|volume| volume.name == mount.name) else {
            // The volume claim of a StatefulSet: the image has the directory.
            ensure!(container.at(&mount.mount_path).is_dir(), "{mount:?}");
            continue;
        };
        if let Some(config) = &volume.config_map {
            let config: ConfigMap = manifests.get("ConfigMap", &config.name)?;
            for (file, text) in config.data.into_iter().flatten() {
                container.file(&format!("{}/{file}", mount.mount_path), text.as_bytes())?;
            }
        } else if let Some(secret) = &volume.secret {
            ensure!(secret.default_mode == Some(0o440), "{secret:?}");
            let secret = secret.secret_name.as_deref().context("no name")?;
            for file in fs::read_dir(secrets.join(secret)).context(secret.to_owned())? {
                let file = file?;
                let name = file.file_name().into_string().ok().context("no name")?;
                let path = format!("{}/{name}", mount.mount_path);
                container.file(&path, &fs::read(file.path())?)?;
            }
        }
    }
    let mut env = BTreeMap::<String, String>::new();
    for variable in spec.env.iter().flatten() {
        let field = variable
            .value_from
            .as_ref()
            .and_then(|from| from.field_ref.as_ref());
        let value = match field.map(|field| field.field_path.as_str()) {
            Some("metadata.name") => name.to_owned(),
            Some("status.podIP") => ip.to_owned(),
            Some(other) => bail!("{other}"),
            None => {
                let mut value = variable.value.clone().context("no value")?;
                for (name, earlier) in &env {
                    value = value.replace(&format!("$({name})"), earlier);
                }
                value
            }
        };
        env.insert(variable.name.clone(), value);
    }
    container.env = env;
    Ok(container)
}

/// The URL of a probe, on the pod's own host.
fn probe(pod: &PodSpec, probe: Option<&k8s_openapi::api::core::v1::Probe>) -> Result<String> {
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
    let get = probe
        .and_then(|probe| probe.http_get.as_ref())
        .context("no probe")?;
    let IntOrString::String(name) = &get.port else {
        bail!("{:?}", get.port)
    };
    let mut ports = pod.containers[0].ports.iter().flatten();
    let port = ports
        .find(|port| port.name.as_ref() == Some(name))
        .with_context(|| format!("no port {name}"))?;
    let path = get.path.as_deref().context("no path")?;
    Ok(format!("http://127.0.0.1:{}{path}", port.container_port))
}

/// The longest default of `proxy.drain_deadline`.
const LARGE_FLEET_DRAIN_SECONDS: i64 = 600;

/// The node's `drain_deadline` in seconds, from its effective config.
fn drain_seconds(container: &Container, args: &[String]) -> Result<i64> {
    let show = [
        &["/usr/bin/mesh", "config", "show"].map(str::to_owned)[..],
        args,
    ]
    .concat();
    let shown = container.run(&show)?.must()?.text();
    let line = shown
        .lines()
        .find_map(|line| line.strip_prefix("drain_deadline = \""));
    // The source of the value follows on the same line.
    let seconds = line
        .and_then(|line| line.split('"').next())
        .and_then(|value| value.strip_suffix('s'))
        .context(shown.clone())?;
    Ok(seconds.parse()?)
}

/// Starts two proxies and an agent from the manifests, with the Secrets that the manual's commands create. Probes
/// succeed, the ports match their declarations, and a user with a token reaches a service of the cluster.
#[cfg_attr(feature = "release", test)]
fn pods_form_a_mesh() -> Result {
    let manifests = Manifests::read()?;
    let made = secrets()?;
    let secrets = made.path().join("secrets");
    let proxies: StatefulSet = manifests.get("StatefulSet", "proxy")?;
    let agents: Deployment = manifests.get("Deployment", "agent")?;
    let proxies = proxies
        .spec
        .context("no spec")?
        .template
        .spec
        .context("no pods")?;
    let agents = agents
        .spec
        .context("no spec")?
        .template
        .spec
        .context("no pods")?;

    // The headless Service resolves to every proxy.
    let service = "web.default.svc.cluster.local";
    let lan = Lan::new(&[
        &["proxy-0", "proxies"],
        &["proxy-1", "proxies"],
        &["agent"],
        &["web", service],
    ])?;
    let web = lan.host("web")?;
    let files = tempfile::tempdir()?;
    fs::write(files.path().join("index.html"), "a service\n")?;
    let mut server = web.command("python3")?;
    server
        .args(["-u", "-m", "http.server", "80"])
        .current_dir(files.path());
    let _server = Daemon::start_when(server, "Serving HTTP on")?;

    let mut running = Vec::new();
    for (name, pod) in [
        ("proxy-0", &proxies),
        ("proxy-1", &proxies),
        ("agent", &agents),
    ] {
        let container = container(&manifests, &secrets, pod, name, lan.address(name)?)?;
        let spec = &pod.containers[0];
        let args = spec.args.clone().unwrap_or_default();
        let mut drain_seconds = drain_seconds(&container, &args)?;
        if name != "agent" {
            drain_seconds = drain_seconds.max(LARGE_FLEET_DRAIN_SECONDS);
        }
        let grace = pod.termination_grace_period_seconds.unwrap_or(30);
        ensure!(
            grace > drain_seconds,
            "{name}: its grace period is {grace} s, but a drain takes {drain_seconds} s"
        );
        if name != "agent" {
            // Until its drain has ended, a proxy must stay in the Service, or its connections would break.
            let url = probe(pod, spec.readiness_probe.as_ref())?;
            ensure!(url.ends_with("/readyz?exclude=draining"), "{name}: {url}");
        }
        let args = [&["/usr/bin/mesh".to_owned()][..], &args].concat();
        running.push((pod, container.start(&lan, name, &args)?));
    }
    for (pod, node) in &mut running {
        let spec = &pod.containers[0];
        for configured_probe in [&spec.readiness_probe, &spec.liveness_probe] {
            wait_for_probe(node, &probe(pod, configured_probe.as_ref())?)?;
        }
        let mut declared: Vec<_> = spec
            .ports
            .iter()
            .flatten()
            .map(|port| {
                let protocol = port.protocol.as_deref().unwrap_or("TCP").to_lowercase();
                format!("{protocol}/{}", port.container_port)
            })
            .collect();
        declared.sort();
        let dials = pod.containers[0].name == "agent";
        wait_for_listeners(node, &declared, dials)?;
    }
    let tokens = fs::read_to_string(secrets.join("tokens/tokens"))?;
    let (_, token) = tokens.trim().split_once(':').context("no token")?;
    for (_, node) in &running[..2] {
        let header = format!("X-Mesh-Token: {token}");
        let url = format!("http://127.0.0.1:8123/client/cluster/http/{service}/");
        let output = node
            .host
            .must("curl", &["-sSf", "--max-time", "30", "-H", &header, &url])?;
        ensure!(output == "a service\n", "{output}");
    }
    while let Some((_, node)) = running.pop() {
        node.stop()?;
    }
    Ok(())
}

/// Waits until the node listens on exactly the declared ports. During a look-up of a name or a route it has one more
/// UDP socket. An agent `dials` from UDP ports that the system chooses.
fn wait_for_listeners(node: &Running, declared: &[String], dials: bool) -> Result {
    let started = Instant::now();
    loop {
        let mut listeners = node.listeners()?;
        if dials {
            listeners.retain(|listener| listener.starts_with("tcp/"));
        }
        if listeners == declared {
            return Ok(());
        }
        ensure!(
            started.elapsed() < PATIENCE,
            "listening on {listeners:?}, not on {declared:?}"
        );
        thread::sleep(Duration::from_millis(100));
    }
}

/// Waits until a probe succeeds.
fn wait_for_probe(node: &Running, url: &str) -> Result {
    let args = [
        "-sSf",
        "--retry",
        "60",
        "--retry-delay",
        "1",
        "--retry-all-errors",
        url,
    ];
    let mut curl: Command = node.host.command("curl")?;
    programs::run(curl.args(args))?
        .must()
        .with_context(|| node.process.log())?;
    Ok(())
}
