//! `mesh setup site`: one more file in the proxy's shared directory, which the proxy reads without a restart.

use clap::Args;
use mesh_core::config::{ConfigFiles, WarningKind};
use mesh_proto::name::NodeName;

use super::host::Host;
use super::plan::{Content, Plan};
use super::templates::quoted;
use super::{HostArgs, check_config, execute, usage};
use crate::CliError;

#[derive(Debug, Args)]
pub(super) struct SiteArgs {
    /// The DNS name of the site, which must lead to the proxy.
    #[arg(value_name = "DNS-NAME")]
    site: String,
    /// The agent that serves the site.
    #[arg(long)]
    agent: String,
    /// The web server as the agent reaches it: HOST:PORT, unix:PATH or service:NAME.
    #[arg(long)]
    target: String,
    /// The name of the proxy on this host.
    #[arg(long, default_value = "proxy-1")]
    name: NodeName,
    #[command(flatten)]
    host: HostArgs,
}

pub(super) fn run(args: &SiteArgs) -> Result<(), CliError> {
    let site = args.site.to_ascii_lowercase();
    // The name becomes part of a path.
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-';
    if !site.chars().all(is_valid) {
        return Err(usage(format!(
            "{site:?} is not a DNS name: write one such as app.example.com"
        )));
    }
    let host = Host::detect(args.host.dir.as_deref())?;
    let config = host.config(&args.name);
    if !config.is_file() || !host.shared_dir().is_dir() {
        return Err(usage(format!(
            "{} is not the config of a proxy from `mesh setup`: run this on the host of one, as root or with its \
             --dir, and give its --name",
            config.display()
        )));
    }
    let mut text = "[[site]]\n".to_owned();
    for (key, value) in [
        ("name", &site),
        ("agent", &args.agent),
        ("target", &args.target),
    ] {
        text += &format!("{key} = {}\n", quoted(value));
    }
    let place = host.shared_dir().join(format!("site-{site}.toml"));
    let staged = ConfigFiles::Staged {
        place: place.clone(),
        text: text.as_str().into(),
    };
    let warnings = check_config(&config, &staged)?;
    if warnings
        .iter()
        .any(|it| it.kind == WarningKind::NoSitesIngress)
    {
        return Err(usage(
            "the proxy has no ingress for sites: repeat `mesh setup cluster` with --email, which opens ports 80 and 443",
        ));
    }
    let mut plan = Plan {
        config,
        next: format!(
            "The site is public as soon as the proxy has its certificate. `mesh status` reports a failed order.\n\
             next: curl https://{site}/\n"
        ),
        ..Plan::default()
    };
    plan.file(place, &text, Content::Config, host.config_owner);
    execute(&plan, &host, args.host.dry_run)
}
