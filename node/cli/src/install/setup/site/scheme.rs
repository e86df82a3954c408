//! Chooses whether a site connects to its target with TLS.

use clap::{Args, ValueEnum};
use mesh_api::admin_api::{Services, ServicesQuery};
use mesh_config::KeyPin;

use crate::client::admin::with_query;
use crate::install::setup::node::{Proxy, values_in};
use crate::install::setup::plan::Plan;
use crate::install::setup::verify::Running;
use crate::operate::checks::Finding;
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, usage};

#[derive(Debug, Args)]
pub(super) struct SchemeArgs {
    /// The protocol of the target. The default is the one that the agent announces for the service, or else http.
    #[arg(long, value_enum)]
    scheme: Option<Scheme>,
    /// Accept this public key of an HTTPS target, whose certificate may then be self-signed; may be repeated. The
    /// checks print the key of a certificate that the proxy rejects.
    #[arg(long, value_name = "sha256//DIGEST")]
    pin: Vec<KeyPin>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scheme {
    Http,
    Https,
}

impl SchemeArgs {
    /// Returns the target without the scheme of a URL, and the further lines of the site.
    pub(super) fn resolve<'t>(
        &self,
        plan: &mut Plan,
        proxy: &Proxy,
        agent: &str,
        target: &'t str,
    ) -> Result<(&'t str, String), CliError> {
        let (of_url, target) = match target.trim_end_matches('/').split_once("://") {
            Some(("http", rest)) => (Some(Scheme::Http), rest),
            Some(("https", rest)) => (Some(Scheme::Https), rest),
            Some(_) | None => (None, target),
        };
        let of_pins = self.pin.first().map(|_| Scheme::Https);
        let mut given = [self.scheme, of_url, of_pins].into_iter().flatten();
        let first = given.next();
        if given.any(|other| Some(other) != first) {
            return Err(usage(
                "--target, --scheme and --pin name both http and https: correct one of them",
            ));
        }
        let scheme = first
            .or_else(|| announced(proxy, agent, target))
            .or_else(|| previous(proxy, target));
        if scheme.is_none() && [":443", ":8443"].iter().any(|port| target.ends_with(port)) {
            plan.warnings.push(Finding::warning(
                "tls",
                format!("{target} has a port of HTTPS, but the site sends it plain HTTP"),
                "repeat this command with --replace --scheme https, or confirm it with --scheme http",
            ));
        }
        let mut lines = String::new();
        if scheme == Some(Scheme::Https) {
            lines += "scheme = \"https\"\n";
        }
        if !self.pin.is_empty() {
            let pins = Vec::from_iter(self.pin.iter().map(KeyPin::to_string));
            lines += &format!("target_pins = {}\n", toml::Value::from(pins));
        }
        Ok((target, lines))
    }
}

/// Returns `None` unless the agent is connected to the proxy of this host, and announces a web service.
fn announced(proxy: &Proxy, agent: &str, target: &str) -> Option<Scheme> {
    let common = &proxy.spec.common;
    let local = agent.strip_suffix(&format!(".{}", common.cluster));
    let query = ServicesQuery {
        name: Some(target.strip_prefix("service:")?.to_owned()),
        agent: Some(local.unwrap_or(agent).to_owned()),
    };
    let path = with_query("/api/v1/services", &query);
    let request = async { Running::of(common).await.ok()?.client.get(&path).await.ok() };
    let Services { services } = block_on(async { Ok(request.await) }).ok()??;
    services
        .iter()
        .find_map(|it| Scheme::from_str(&it.protocol, false).ok())
}

/// A repeated command keeps TLS to the same target, also while the agent is offline.
fn previous(proxy: &Proxy, target: &str) -> Option<Scheme> {
    let config = values_in(&proxy.file).ok()?;
    let site = &config["site"][0];
    (site["target"] == target && site["scheme"] == "https").then_some(Scheme::Https)
}
