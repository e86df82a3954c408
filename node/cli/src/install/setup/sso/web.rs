//! The client for websites. A run without its options keeps it, because sites depend on it.

use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::Args;
use mesh_api::sso::web::CALLBACK_PATH;
use mesh_config::LoginUrl;

use crate::install::certs::serve::SSO_FILE;
use crate::install::setup::host::Host;
use crate::install::setup::node::{Proxy, values_in};
use crate::install::setup::plan::{Content, Plan};
use crate::install::setup::templates::quoted;
use crate::terminal::error::{CliError, usage};
use crate::terminal::input::read_input;
use crate::terminal::program::PROGRAM;

const SECRET_FILE: &str = "sso-web-client-secret";

/// The keys of `[sso]` for this client.
pub(super) const SIGNER_KEYS: [&str; 3] = ["web_client_id", "web_client_secret_file", "web_issuer"];

#[derive(Debug, Args)]
pub(super) struct WebArgs {
    /// The id of a second client at the provider, with which people log in at websites. Later runs keep it.
    #[arg(long, value_name = "ID")]
    web_client_id: Option<String>,
    /// A file with that client's secret, or - for standard input. Only the signer's host reads it.
    #[arg(long, value_name = "FILE", requires = "web_client_id")]
    web_client_secret_file: Option<PathBuf>,
    /// The issuer of that client, if the provider gives each client its own.
    #[arg(long, value_name = "URL", requires = "web_client_id")]
    web_issuer: Option<String>,
    /// The HTTPS port that browsers use, if a load balancer or a router in front of the proxies changes it.
    #[arg(long, value_name = "PORT", requires = "web_client_id")]
    web_port: Option<NonZeroU16>,
    /// With --replace: remove the client for websites.
    #[arg(long, conflicts_with = "web_client_id", requires = "replace")]
    no_web_client: bool,
}

impl WebArgs {
    pub(super) fn is_given(&self) -> bool {
        self.web_client_id.is_some()
    }

    /// Plans the file of the secret, and returns the lines for `[sso]`.
    pub(super) fn signer_lines(
        &self,
        plan: &mut Plan,
        host: &Host,
        issuer: &str,
    ) -> Result<String, CliError> {
        let secret_path = host.signer_dir.join(SECRET_FILE);
        if self.no_web_client {
            plan.remove(secret_path, Content::ChangedSecret);
            plan.notices.push(
                "without the client for websites, no one can log in at a site with auth.sso"
                    .to_owned(),
            );
            return Ok(String::new());
        }
        let old = &values_in(&host.signer_dir.join(SSO_FILE))?["sso"];
        let [old_id, old_secret, old_issuer] = SIGNER_KEYS.map(|key| old[key].as_str());
        let Some(id) = self.web_client_id.as_deref().or(old_id) else {
            return Ok(String::new());
        };
        let is_same = old_id == Some(id) && old["issuer"] == issuer;
        let secret = match &self.web_client_secret_file {
            Some(source) => {
                plan.file(
                    secret_path,
                    &read_input(source)?.1,
                    Content::Opaque,
                    host.signer_owner,
                );
                Some(SECRET_FILE)
            }
            None if is_same => old_secret,
            None if self.is_given() => {
                return Err(usage(
                    "the client for websites needs its secret: add --web-client-secret-file",
                ));
            }
            None => {
                return Err(usage(format!(
                    "websites use the client {id} of the former issuer: add --web-client-id and \
                     --web-client-secret-file for the new one, or --no-web-client"
                )));
            }
        };
        if !self.is_given() {
            plan.next += &format!(
                "Websites keep the client {id}. To remove it, add --no-web-client --replace.\n"
            );
        }
        let web_issuer = self
            .web_issuer
            .as_deref()
            .or(old_issuer.filter(|_| is_same));
        let keys = SIGNER_KEYS.into_iter().zip([Some(id), secret, web_issuer]);
        Ok(keys
            .filter_map(|(key, value)| Some(format!("{key} = {}\n", quoted(value?))))
            .collect())
    }

    /// Returns the `login_url` of the site `site`, and explains its use.
    pub(super) fn login_url(
        &self,
        plan: &mut Plan,
        proxy: &Proxy,
        site: &str,
    ) -> Result<Option<LoginUrl>, CliError> {
        if self.no_web_client {
            return match proxy.spec.sites.iter().find(|it| it.sso().is_some()) {
                Some(site) => Err(usage(format!(
                    "the site {} needs the client for websites, so nothing was changed: first remove each site for \
                     which `{PROGRAM} sites` shows sso, or protect it in another way",
                    site.label
                ))),
                None => Ok(None),
            };
        }
        let old = &values_in(&proxy.file)?["site"][0]["login_url"];
        let old = old.as_str().and_then(|it| it.parse::<LoginUrl>().ok());
        if old.is_none() && !self.is_given() {
            return Ok(None);
        }
        let port = self
            .web_port
            .map(NonZeroU16::get)
            .or(old.as_ref().map(|it| it.port));
        let port = port.or_else(|| proxy.public_https_port()).ok_or_else(|| {
            usage(
                format!("logins at websites need HTTPS, but no ingress for sites has it: repeat `{PROGRAM} setup cluster` with \
                 --email, or set trusted_proxies at the ingress if a load balancer terminates TLS"),
            )
        })?;
        let url = LoginUrl {
            host: site.to_owned(),
            port,
        };
        if old.is_some_and(|old| old != url) {
            plan.notices.push(
                "the redirect address for websites changes, so their logins fail until the provider has the new one".to_owned(),
            );
        }
        plan.next += &format!(
            "\nRegister this redirect address for the client for websites:\n  {url}{CALLBACK_PATH}\n\
             Then `{PROGRAM} setup site` with --sso group:NAME publishes a site for a group.\n\n"
        );
        Ok(Some(url))
    }
}

impl Proxy {
    /// The port of a load balancer in front is unknown, so the usual one is assumed.
    fn public_https_port(&self) -> Option<u16> {
        let ports = self.ingresses().filter_map(|it| match it.has_tls() {
            _ if !it.trusted_proxies().is_empty() => Some(443),
            true if !it.kind_keys.accept_proxy.is_empty() => Some(443),
            true => Some(it.listen.port()),
            false => None,
        });
        ports.min_by_key(|port| *port != 443)
    }
}
