//! Compares the signer's new config with the provider, and with the installed config.

use std::sync::Arc;

use mesh_api::sso::RENAMES_PEOPLE;
use mesh_config::{Resolved, SsoKeys};
use mesh_io::clock::WallClock;
use mesh_io::net::SystemNetwork;
use mesh_link::web_client::{WebClient, provider_tls_config};
use mesh_signer::CheckedProvider;

use super::SsoArgs;
use crate::install::setup::plan::Plan;
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed};

/// The name of both the claim and its scope.
const GROUPS: &str = "groups";

/// Adds warnings and advice to the plan. Returns a scope that the config should also have.
pub(super) fn check(
    plan: &mut Plan,
    args: &SsoArgs,
    installed: Option<&Resolved>,
    loaded: &Resolved,
) -> Result<Option<&'static str>, CliError> {
    let keys = &loaded.settings.0.keys.sso;
    let installed = installed.map(|it| &it.settings.0.keys.sso);
    let provider = discover(loaded)?;
    plan.notices.extend(provider.warnings);
    if let Some(key) = installed.and_then(|old| old.renaming_key(keys)) {
        plan.notices.push(format!("the new {key} {RENAMES_PEOPLE}"));
    }
    plan.next += "To see the claims that the provider sends, log in with --test.\n";
    if keys.name_claim == "email" && !keys.trust_email {
        plan.next += "If it does not mark addresses as verified, as is usual with Authentik and imported accounts at Okta, and \
                      only your administrators can set them, add --trust-email --replace.\n";
    }
    let uses_groups = args.group.iter().any(|group| group.claim == GROUPS);
    if !uses_groups || !provider.has_groups_scope || args.scope.iter().any(|it| it == GROUPS) {
        return Ok(None);
    }
    // Keycloak also advertises the scopes of other clients, and refuses them. A working client must therefore not get it.
    let lacks_scope = |old: &SsoKeys| {
        (&old.issuer, &old.client_id) == (&keys.issuer, &keys.client_id)
            && !old.scopes.iter().any(|it| it == GROUPS)
    };
    if !args.scope.is_empty() || installed.is_some_and(lacks_scope) {
        plan.next += "If the claim groups is missing, add --scope groups --replace.\n";
        return Ok(None);
    }
    plan.next += "Logins request the scope groups. If the provider answers invalid_scope, permit it there, or omit it \
                  with --scope openid --replace.\n";
    Ok(Some(GROUPS))
}

fn discover(loaded: &Resolved) -> Result<CheckedProvider, CliError> {
    let spec = &loaded.settings.0;
    let tls = provider_tls_config(spec.keys.sso.ca.as_ref(), &WallClock::system());
    let client = WebClient {
        network: Arc::new(SystemNetwork),
        tls: Arc::new(tls.map_err(failed)?),
        http_proxy: spec.transport.http_proxy.clone(),
    };
    block_on(async {
        let checked = mesh_signer::check_sso_provider(client, &spec.keys.sso).await;
        checked.map_err(|why| {
            failed(format!(
                "{why}\nnothing was changed; correct the cause and repeat this command"
            ))
        })
    })
}
