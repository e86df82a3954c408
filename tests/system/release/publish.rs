//! The scripts that publish a release, with a registry on loopback.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{command, must_finish, run};
use mesh_harness::services::echoes;

use crate::release::containers::{USER, contained};
use crate::release::dist;
use crate::release::relay::Relay;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");

#[cfg_attr(feature = "release", tokio::test)]
async fn the_published_chart_names_an_image_that_runs() -> Result {
    let (dir, address) = (tempfile::tempdir()?, free_port()?);
    let config = format!(
        "{{ version: 0.1, http: {{ addr: '{address}' }}, storage: {{ filesystem: {{ rootdirectory: store }} }} }}"
    );
    fs::write(dir.path().join("registry.yml"), config)?;
    let mut registry = command("docker-registry")?;
    registry.args(["serve", "registry.yml"]).current_dir(&dir);
    let mut registry = Process::spawn(registry)?;
    registry.wait_for_log("listening on")?;

    let place = format!("localhost:{}/team", address.port());
    let mut publish = Command::new(format!("{DEPLOY}/publish"));
    must_finish(publish.arg(place.to_uppercase()).arg(dist::dir()?))?;
    let script = format!(
        "export XDG_CONFIG_HOME=$PWD XDG_CACHE_HOME=$PWD
        helm template oci://{place}/charts/mesh --plain-http --devel >manifests \\
            --set prometheusRule.enabled=true,grafanaDashboard.enabled=true
        grep -q 'runbook_url: .*/blob/v[0-9].*/docs/ALERTS.md#meshnodedown' manifests
        grep -q 'mesh.json: .*Agents online' manifests
        image=$(grep -om1 '{place}/mesh:[^\"]*' manifests)
        skopeo copy --quiet --src-tls-verify=false docker://$image dir:image
        mkdir root
        tar -xf image/$(jq -r '.layers[0].digest[7:]' image/manifest.json) -C root
        skopeo inspect --config dir:image | jq -c '.config | [.User, .Entrypoint, (.Env | any(. == \"STATE_DIRECTORY=/var/lib/mesh\"))]'"
    );
    let shown = run(command("bash")?.args(["-ec", &script]).current_dir(&dir))?.must()?;
    assert_eq!(
        shown.text().trim(),
        r#"["65532:65532",["/usr/bin/mesh"],true]"#
    );
    let root = dir.path().join("root");
    assert_eq!(root.join("var/lib/mesh").metadata()?.uid(), USER);
    let packaged = fs::read(dist::unpack_archive()?.path().join("mesh"))?;
    ensure!(fs::read(root.join("usr/bin/mesh"))? == packaged);
    for notice in ["LICENSE", "THIRD-PARTY-LICENSES"] {
        let file = root.join("usr/share/doc/mesh").join(notice);
        ensure!(file.is_file(), "the image lacks {notice}");
    }
    let args = ["/usr/bin/mesh", "demo", "--check"].map(str::to_owned);
    run(&mut contained(&root, &[].into(), &args)?)?.must()?;

    let mut relay = Relay::start().await?;
    relay
        .variables
        .insert("STATE_DIRECTORY".into(), "/var/lib/mesh".into());
    let _agent = Process::spawn(contained(&root, &relay.variables, &args[..1])?)?;
    relay.proxy.wait_for_log("agent connected")?;
    echoes(relay.port, b"with variables alone").await
}

#[test]
fn a_tag_of_another_version_has_no_notes() -> Result {
    let notes = run(Command::new(format!("{DEPLOY}/notes")).arg("v0.1.0"))?;
    let error = notes.must().unwrap_err().to_string();
    ensure!(error.contains("Cargo.toml lacks the line"), "{error}");
    Ok(())
}
