//! `mesh setup sso`: the same command configures the signer and the proxy of a host, whichever it has.

mod access;
mod dropped;
mod later_keys;
mod provider;
mod proxy;
mod signer;
mod ssh;
mod web;

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use mesh_api::sso::{JOB_PREFIX, PERSON_PREFIX, Redirect};
use mesh_proto::name::{Cluster, NodeName, UserGroup};
use mesh_proto::target::HostName;

use super::HostArgs;
use super::execute::execute;
use super::host::Host;
use super::node::Proxy;
use super::plan::{Doctor, Plan};
use super::signer::Signer;
use super::templates::{host_of, proxy_addresses};
use crate::terminal::error::{CliError, usage};
use crate::terminal::program;

#[derive(Debug, Args)]
pub(super) struct SsoArgs {
    /// The OpenID Connect provider, exactly as its tokens name it.
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// The id of the mesh at the provider.
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// Put the people whose claim has this value into a group, as in `ops=groups:platform-ops`; may be repeated. A
    /// group has no access until it gets a grant. Write a colon in the claim's name as `\:`.
    #[arg(long, value_name = "NAME=CLAIM:VALUE", required = true)]
    group: Vec<GroupArg>,
    /// The domain of people's addresses; by default the name of the cluster.
    #[arg(long)]
    domain: Option<Cluster>,
    /// A further domain of addresses, as of contractors or a subsidiary; may be repeated.
    #[arg(long, value_name = "DOMAIN")]
    other_domain: Vec<Cluster>,
    /// A file with the client's secret, or - for standard input. Only the signer's host reads it. Later runs for
    /// the same client keep it.
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// The CA of the provider's HTTPS certificate, if the system does not trust it. Only the signer's host reads it.
    #[arg(long, value_name = "FILE")]
    provider_ca: Option<PathBuf>,
    /// A scope to request besides openid, email and profile; may be repeated. By default groups, if a rule uses that
    /// claim and the provider advertises the scope.
    #[arg(long)]
    scope: Vec<String>,
    /// The claim from which names are derived, in place of email. Only administrators may be able to change it.
    #[arg(long, value_name = "CLAIM")]
    name_claim: Option<String>,
    /// Accept addresses without the claim email_verified; only for an issuer with a single tenant.
    #[arg(long)]
    trust_email: bool,
    /// The host and the port of the redirect address, in place of 127.0.0.1:7446.
    #[arg(long, value_name = "HOST:PORT")]
    redirect: Option<Redirect>,
    /// Permit `mesh login --device`, which needs no browser but can be phished.
    #[arg(long)]
    device: bool,
    /// Give each login an ssh certificate, which machines accept after `mesh setup ssh`. This creates the key of an ssh
    /// CA on the signer's host, unless it exists. Later runs keep it.
    #[arg(long)]
    ssh: bool,
    /// With --replace: give new logins no ssh certificate. The key of the ssh CA stays.
    #[arg(long, conflicts_with = "ssh", requires = "replace")]
    no_ssh: bool,
    /// The contact that refusals name, as in it@example.com.
    #[arg(long, value_name = "TEXT")]
    contact: Option<String>,
    /// The address at which users reach the proxies; may be repeated. By default, that in the files of this host.
    #[arg(long, value_name = "HOST[:PORT]")]
    proxy: Vec<String>,
    /// The name at which people log in; by default the host of the first proxy.
    #[arg(long, value_name = "DNS-NAME")]
    site: Option<HostName>,
    #[command(flatten)]
    web: web::WebArgs,
    /// The name of the proxy, if this host has several.
    #[arg(long)]
    name: Option<NodeName>,
    #[command(flatten)]
    host: HostArgs,
}

/// A value of `--group`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupArg {
    name: UserGroup,
    claim: String,
    value: String,
}

impl FromStr for GroupArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const REMEDY: &str = "write NAME=CLAIM:VALUE, as in ops=groups:platform-ops";
        let (name, rest) = text.split_once('=').ok_or(REMEDY)?;
        // The name of a claim may be a URL, and a value may have colons.
        let (claim, value) = rest
            .match_indices(':')
            .map(|(at, _)| (&rest[..at], &rest[at + 1..]))
            .find(|(claim, value)| !claim.ends_with('\\') && !value.starts_with("//"))
            .filter(|(claim, value)| !claim.is_empty() && !value.is_empty())
            .ok_or(REMEDY)?;
        Ok(Self {
            name: UserGroup::from_str(name).map_err(|error| error.to_string())?,
            claim: claim.replace("\\:", ":"),
            value: value.to_owned(),
        })
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_group_argument,
    ["ops=groups:a:b", "a=https://a.test/b\\:c:d=e"],
    |text: &str| {
        if let Ok(group) = text.parse::<GroupArg>() {
            assert!(!group.claim.is_empty() && text.ends_with(&format!(":{}", group.value)));
        }
    }
);

pub(super) fn run(args: &SsoArgs) -> Result<(), CliError> {
    let host = Host::detect(args.host.dir.as_deref())?;
    let mut plan = Plan::default();
    (plan.doctor, plan.previews_next) = (Doctor::Skipped, true);
    plan.lock = super::node::lock(&host)?;
    let (signer, proxy) = match Signer::beside_follower(&host, args.name.as_ref())? {
        Some(signer) => (Some(signer), None),
        None => (
            Signer::find(&host)?,
            Proxy::without_login_site(&host, args.name.as_ref())?,
        ),
    };
    let (cluster, own_addresses) = match (&proxy, &signer) {
        (Some(proxy), _) => (&proxy.spec.common.cluster, proxy.addresses()),
        (None, Some(signer)) => (signer.issuer.authority.cluster(), signer.proxies.clone()),
        (None, None) => return Err(Signer::none_and_no_proxy(&host)),
    };
    let proxies = proxy_addresses(&args.proxy, own_addresses)?;
    let site = site_name(args, &proxies)?;

    let port = match &proxy {
        Some(proxy) => proxy.prepare(&mut plan, args, &host, &site)?,
        None => {
            plan.next += "Run the same command on the host of each proxy that follows no other.\n";
            if args.web.is_given() {
                plan.next += "There it prints the redirect address of the client for websites.\n";
            }
            SitePort::Https(443)
        }
    };
    plan.next += &format!(
        "People get names that begin with {PERSON_PREFIX}, and jobs with {JOB_PREFIX}. Check `who` and `secrets_for` \
         in the workloads and the Kubernetes rules of your agents for patterns that match them, such as user:*.\n\n"
    );
    match &signer {
        Some(signer) => signer.prepare(&mut plan, args, &host, &proxies)?,
        None => {
            plan.next += "Run the same command on the signer's host, which prints the redirect address and \
                                  the pin of the CA.\n";
        }
    }
    let pin = signer
        .as_ref()
        .map_or_else(|| "PIN".to_owned(), |signer| signer.pin().to_string());
    plan.next += &format!(
        "Users log in on their own machines:\nnext: {} login {}\n",
        program::name(),
        login_arguments(&site, port, cluster, &pin)
    );
    execute(plan, &host, &args.host)
}

/// The port of the ingress that serves the site.
#[derive(Debug, Clone, Copy)]
enum SitePort {
    Https(u16),
    Http(u16),
}

fn site_name(args: &SsoArgs, proxies: &[String]) -> Result<String, CliError> {
    let host = proxies.first().and_then(|address| host_of(address));
    let host =
        host.ok_or_else(|| usage("the first proxy has no host name: add one with --proxy"))?;
    match (&args.site, host.parse::<IpAddr>()) {
        (Some(site), _) => Ok(site.to_string()),
        (None, Err(_)) => Ok(host.trim_end_matches('.').to_ascii_lowercase()),
        (None, Ok(ip)) if ip.is_loopback() => Ok("localhost".to_owned()),
        (None, Ok(ip)) => Err(usage(format!(
            "people log in at a DNS name, but the proxy has only the address {ip}: add its name, as in --proxy proxy.example.com"
        ))),
    }
}

/// `mesh login` relies on the site's certificate only for a name within the cluster's domain.
fn login_arguments(site: &str, port: SitePort, cluster: &Cluster, pin: &str) -> String {
    let address = match port {
        SitePort::Https(443) => site.to_owned(),
        SitePort::Https(port) => format!("{site}:{port}"),
        SitePort::Http(port) => return format!("http://{site}:{port} --ca {pin}"),
    };
    if format!(".{site}").ends_with(&format!(".{cluster}")) {
        address
    } else {
        format!("{address} --ca {pin}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_and_values_may_have_colons() {
        for (text, claim, value) in [
            ("ops=groups:org:team", "groups", "org:team"),
            ("ops=groups:cn=ops,dc=test", "groups", "cn=ops,dc=test"),
            ("ops=https://a.test/roles:x", "https://a.test/roles", "x"),
            ("ops=role:https://a.test/x", "role", "https://a.test/x"),
            ("ops=cognito\\:groups:x", "cognito:groups", "x"),
        ] {
            let group: GroupArg = text.parse().unwrap();
            assert_eq!((&*group.claim, &*group.value), (claim, value));
        }
        for text in ["ops", "ops=groups", "ops=:x", "ops=groups:", "o p=a:b"] {
            assert!(text.parse::<GroupArg>().is_err(), "{text}");
        }
    }

    #[test]
    fn users_get_the_pin_unless_the_site_proves_the_cluster() {
        let cluster = "example.com".parse().unwrap();
        for (site, port, expected) in [
            ("a.example.com", SitePort::Https(443), "a.example.com"),
            ("example.com", SitePort::Https(8443), "example.com:8443"),
            (
                "myexample.com",
                SitePort::Https(443),
                "myexample.com --ca P",
            ),
            (
                "example.com",
                SitePort::Http(80),
                "http://example.com:80 --ca P",
            ),
        ] {
            assert_eq!(login_arguments(site, port, &cluster, "P"), expected);
        }
    }
}
