//! `mesh kube credential`: the credential plugin, which kubectl runs once for each command.

use mesh_io::clock::WallClock;
use mesh_link::renewal;
use mesh_user::LoginEnd;
use serde_json::json;

use super::UserArgs;
use crate::client::identity::{self, Logins, UserIdentity};
use crate::process::runtime::block_on;
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::program;

pub(super) const API_VERSION: &str = "client.authentication.k8s.io/v1";

/// How long a client keeps a certificate whose renewal is overdue, before it runs the plugin again.
const OVERDUE_CACHE_SECS: i64 = 300;

/// The command with which kubectl gets the user's certificate.
#[derive(Debug)]
pub(super) struct Plugin {
    pub(super) command: String,
    pub(super) args: Vec<String>,
}

pub(super) fn run(args: &UserArgs) -> Result<(), CliError> {
    let logins = Logins::of_user();
    let identity = UserIdentity::select(args.identity.as_deref(), &logins, "kube credential")?;
    identity.warn_of_end();
    // Without proxies, the certificate is still valid at the ingress.
    if let Ok(config) = identity.config(&args.proxy, &logins) {
        block_on(async {
            Box::pin(identity.renew_if_due(config)).await;
            Ok(())
        })?;
    }
    let (_, credentials) = identity.file.read_pem().map_err(CliError::Failed)?;
    let now = WallClock::system().unix_time();
    let until = match LoginEnd::of(&credentials) {
        // A client that keeps running returns once for the warning, and then for the next login.
        Some(end) => end.unchanged_until(now).unwrap_or(now),
        None => cached_until(renewal::due(&credentials), credentials.not_after(), now),
    };
    let (cert, key) = credentials.to_pem();
    let credential = json!({
        "apiVersion": API_VERSION,
        "kind": "ExecCredential",
        "status": {
            "clientCertificateData": cert,
            "clientKeyData": key,
            "expirationTimestamp": certs::format_utc(until),
        },
    });
    print(&format!("{credential}\n"))
}

/// Returns the `exec` of a kubeconfig's user. It depends neither on the environment nor on the selected login.
pub(super) fn exec_config(identity: &UserIdentity, proxies: &[String]) -> Result<Plugin, CliError> {
    let no_path = |error| CliError::Failed(format!("cannot determine an absolute path: {error}"));
    let text = |path: &std::path::Path| {
        path.to_str().map(str::to_owned).ok_or_else(|| {
            let path = path.display();
            CliError::Usage(format!(
                "{path} is not UTF-8, which a kubeconfig needs: use another path"
            ))
        })
    };
    let file = identity.file.absolute().map_err(no_path)?;
    // An empty value selects the proxies of the file.
    let proxies = if identity::names_proxies(proxies) {
        identity::proxies(proxies)?.join(",")
    } else {
        String::new()
    };
    Ok(Plugin {
        command: text(&program::path().map_err(no_path)?)?,
        args: vec![
            "kube".into(),
            "credential".into(),
            "--identity".into(),
            text(file.path())?,
            format!("--proxy={proxies}"),
        ],
    })
}

/// Returns when a client that keeps running must run the plugin again, so that it renews before the expiry.
fn cached_until(due: i64, not_after: i64, now: i64) -> i64 {
    if now < due {
        due.min(not_after)
    } else {
        now.saturating_add(OVERDUE_CACHE_SECS).min(not_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_return_for_the_renewal() {
        for (now, expected) in [(0, 2000), (1999, 2000), (2000, 2300), (2900, 3000)] {
            assert_eq!(cached_until(2000, 3000, now), expected, "{now}");
        }
    }
}
