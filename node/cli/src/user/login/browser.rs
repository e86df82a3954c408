//! The login in a browser: an authorization code with PKCE (RFC 7636), which arrives on loopback (RFC 8252).

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA256, digest};
use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use data_encoding::BASE64URL_NOPAD;
use http::{Method, StatusCode, Uri};
use mesh_api::sso::{BrowserStart, Proof, Redirect, secure_url, switch_prompt};
use mesh_io::http::serve::{CLOSE_GRACE, serve};
use mesh_io::tasks::Tasks;
use mesh_os::browser;
use mesh_os::shell::Shell;
use mesh_quic::random::Random;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::LoginArgs;
use super::page::{self, Outcome};
use super::signer::Signer;
use super::site::foreign;
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::remark;

/// The longest wait for the person.
const WAIT_MAX: Duration = Duration::from_secs(10 * 60);

/// The longest address that is opened or printed.
const URL_BYTES_MAX: usize = 8192;

/// A login that waits for the browser.
pub(super) struct BrowserLogin {
    verifier: String,
    nonce: String,
    port: u16,
    /// Whom to ask after a refusal.
    contact: String,
    codes: mpsc::Receiver<Code>,
    outcome: watch::Sender<Option<Outcome>>,
    stop: CancellationToken,
    server: Tasks,
}

/// The authorization code, or the provider's reason for a refusal.
type Code = Result<String, String>;

/// The only request that the listener accepts.
struct ExpectedRedirect {
    path: String,
    state: String,
}

struct RedirectHandler {
    expected: ExpectedRedirect,
    codes: mpsc::Sender<Code>,
    outcome: watch::Receiver<Option<Outcome>>,
}

/// RFC 6749, section 4.1.2.
#[derive(Deserialize)]
struct RedirectQuery {
    state: String,
    code: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

impl BrowserLogin {
    /// Listens for the redirect, prints the provider's address, and starts a browser.
    pub(super) async fn start(signer: &Signer, args: &LoginArgs) -> Result<Self, CliError> {
        let start: BrowserStart = signer.start(false).await?;
        let issuer = signer.issuer()?;
        let (listener, port) = listen(start.redirect.port)?;
        let redirect = Redirect {
            port,
            ..start.redirect
        };
        let random = || BASE64URL_NOPAD.encode(&Random::system().bytes::<32>());
        let (state, nonce, verifier) = (random(), random(), random());
        let challenge = BASE64URL_NOPAD.encode(digest(&SHA256, verifier.as_bytes()).as_ref());
        let (endpoint, redirect) = (&start.authorization_endpoint, redirect.address(&issuer));
        let mut query = vec![
            ("response_type", "code"),
            ("client_id", &start.client_id),
            ("redirect_uri", &redirect),
            ("scope", &start.scope),
            ("state", &state),
            ("nonce", &nonce),
            ("code_challenge", &challenge),
            ("code_challenge_method", "S256"),
        ];
        if args.switch_account {
            query.push(("prompt", switch_prompt(endpoint)));
        }
        let url = with_query(endpoint, &query)?;

        let (sender, codes) = mpsc::channel(1);
        let outcome = watch::Sender::new(None);
        let handler = RedirectHandler {
            expected: ExpectedRedirect {
                path: issuer.redirect_path(),
                state,
            },
            codes: sender,
            outcome: outcome.subscribe(),
        };
        let routes = Router::new().fallback(handle).with_state(Arc::new(handler));
        let (stop, mut server) = (CancellationToken::new(), Tasks::new("redirect of a login"));
        server.spawn(serve(listener, routes, stop.clone()));

        let advice = if !args.no_browser && open(&url) {
            "continue in your browser; if none has opened, open this address on this host"
        } else {
            "open this address in a browser on this host, or use --device"
        };
        remark(&format!(
            "to log in to {}, {advice}:\n{url}\n",
            signer.cluster
        ));
        Ok(Self {
            verifier,
            nonce,
            port,
            contact: foreign(start.contact.as_deref().unwrap_or("the cluster's operator")),
            codes,
            outcome,
            stop,
            server,
        })
    }

    /// Waits for the redirect. The browser then waits for [`Self::end`].
    pub(super) async fn proof(&mut self) -> Result<Proof, CliError> {
        match tokio::time::timeout(WAIT_MAX, self.codes.recv()).await {
            Ok(Some(Ok(code))) => Ok(Proof::Code {
                code,
                verifier: self.verifier.clone(),
                nonce: self.nonce.clone(),
                port: self.port,
            }),
            Ok(Some(Err(why))) => Err(CliError::Failed(format!(
                "the provider has refused the login ({why}): try again, or ask {}",
                self.contact
            ))),
            Ok(None) | Err(_) => Err(CliError::Failed(format!(
                "the browser has not returned within {}: run the command again, or use --device if the browser is on another host",
                humantime::format_duration(WAIT_MAX)
            ))),
        }
    }

    /// Answers the browser, and stops listening.
    pub(super) async fn end(mut self, outcome: Outcome) {
        self.outcome.send_replace(Some(outcome));
        self.stop.cancel();
        self.server.shutdown(CLOSE_GRACE).await;
    }
}

impl ExpectedRedirect {
    /// Returns `None` for any other request. A code for another cluster has another path.
    fn code(&self, target: &Uri) -> Option<Code> {
        let query: RedirectQuery = serde_urlencoded::from_str(target.query()?).ok()?;
        verify_slices_are_equal(query.state.as_bytes(), self.state.as_bytes()).ok()?;
        if target.path() != self.path {
            return None;
        }
        Some(match (query.error, query.error_description) {
            (None, _) => Ok(query.code?),
            (Some(error), None) => Err(foreign(&error)),
            (Some(error), Some(description)) => Err(foreign(&format!("{error}: {description}"))),
        })
    }
}

/// Parses an address that the signer has sent, for a browser.
pub(super) fn provider_url(text: &str) -> Result<Uri, CliError> {
    let url = secure_url(text).filter(|_| text.len() <= URL_BYTES_MAX);
    url.ok_or_else(|| {
        failed("the signer names an address for the browser that is not a valid https:// URL: ask the cluster's operator")
    })
}

fn with_query(endpoint: &str, pairs: &[(&str, &str)]) -> Result<String, CliError> {
    // This drops a fragment, which would hide the query from the provider.
    let endpoint = provider_url(endpoint)?;
    let separator = if endpoint.query().is_some() { '&' } else { '?' };
    let query = serde_urlencoded::to_string(pairs).map_err(failed)?;
    Ok(provider_url(&format!("{endpoint}{separator}{query}"))?.to_string())
}

async fn handle(
    State(handler): State<Arc<RedirectHandler>>,
    method: Method,
    target: Uri,
) -> Response {
    let code = handler.expected.code(&target);
    let Some(code) = code.filter(|_| method == Method::GET) else {
        let text = "This is not the answer that the running login expects.\n";
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    // Only the first code is used. A reload of the page gets the same result.
    let _ = handler.codes.try_send(code);
    let mut outcome = handler.outcome.clone();
    match outcome.wait_for(Option::is_some).await.as_deref() {
        Ok(Some(outcome)) => page::response(outcome),
        Ok(None) | Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// Listens on `wanted`, or else on any port, and returns the port.
fn listen(wanted: u16) -> Result<(TcpListener, u16), CliError> {
    let bind = |port| {
        let listener = mesh_os::net::listen_tcp((Ipv4Addr::LOCALHOST, port).into())?;
        let port = listener.local_addr()?.port();
        std::io::Result::Ok((listener, port))
    };
    let busy = match bind(wanted) {
        Ok(bound) => return Ok(bound),
        Err(error) => error,
    };
    let (listener, port) = bind(0).map_err(|error| {
        CliError::Failed(format!("cannot listen on 127.0.0.1: {error}; use --device"))
    })?;
    remark(&format!(
        "note: using port {port}, because port {wanted} is not available ({busy}); if the provider rejects that, end the program that uses port {wanted}\n"
    ));
    Ok((listener, port))
}

/// Starts a browser without waiting for it. Returns whether one has started.
fn open(url: &str) -> bool {
    let variable = std::env::var("BROWSER").unwrap_or_default();
    commands(&variable, url).iter().any(|words| {
        words
            .split_first()
            .is_some_and(|(program, arguments)| browser::start(program, arguments).is_ok())
    })
}

/// Returns the commands of `$BROWSER`, which is a list like `PATH`. The address is always an argument of its own: in
/// place of the word `%s`, or else the last.
fn commands(variable: &str, url: &str) -> Vec<Vec<String>> {
    let variable = variable.trim();
    if variable.is_empty() {
        return vec![browser::default_command(url)];
    }
    let command = |text: &str| {
        let mut words = if Path::new(text).is_file() {
            vec![text.to_owned()]
        } else {
            Shell::LOCAL.split(text)?
        };
        match words.get_mut(1..)?.iter_mut().find(|word| *word == "%s") {
            Some(word) => url.clone_into(word),
            None => words.push(url.to_owned()),
        }
        Some(words)
    };
    let texts = variable.split(browser::SEPARATOR);
    texts.filter_map(command).collect()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    login_redirect,
    [
        "/p?code=a%20b&state=s&iss=x",
        "/p?state=s&error=e&error_description=%1b%ff",
        "https://a.test/b?c#d"
    ],
    |text: &str| {
        let expected = ExpectedRedirect {
            path: "/p".into(),
            state: "s".into(),
        };
        if let Ok(target) = text.parse()
            && let Some(Err(why)) = expected.code(&target)
        {
            assert!(!why.contains(mesh_io::escape::is_unprintable));
        }
        if let Ok(url) = with_query(text, &[("state", "s")]) {
            assert!(url.ends_with("state=s") && !url.contains('#'), "{url}");
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    browser_command,
    [r#""C:\Program Files\b.exe" --dir="a b" %s"#],
    |text: &str| {
        if let Some(words) = Shell::PowerShell.split(text) {
            let quoted = Vec::from_iter(words.iter().map(|word| format!("\"{word}\"")));
            assert_eq!(Shell::PowerShell.split(&quoted.join(" ")), Some(words));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_expected_redirect_is_accepted() {
        let expected = ExpectedRedirect {
            path: "/mesh/ab".into(),
            state: "secret".into(),
        };
        for (target, code) in [
            ("/mesh/ab?code=a%2Fb&state=secret&iss=x", Some(Ok("a/b"))),
            (
                "/mesh/ab?state=secret&error=denied&error_description=no%0Away",
                Some(Err("denied: no way")),
            ),
            ("/mesh/cd?code=a&state=secret", None),
            ("/mesh/ab?code=a&state=other", None),
            ("/mesh/ab?code=a&code=b&state=secret", None),
            ("/mesh/ab?error=denied", None),
            ("/mesh/ab?state=secret", None),
            ("/favicon.ico", None),
        ] {
            let code =
                code.map(|code: Result<&str, &str>| code.map(Into::into).map_err(Into::into));
            assert_eq!(expected.code(&target.parse().unwrap()), code, "{target}");
        }
    }

    #[test]
    fn the_query_follows_that_of_the_endpoint() {
        let url = |endpoint: &str| with_query(endpoint, &[("a", "b c&d")]).ok();
        assert_eq!(
            url("https://a.test#x").unwrap(),
            "https://a.test/?a=b+c%26d"
        );
        assert_eq!(
            url("https://a.test/?p=1").unwrap(),
            "https://a.test/?p=1&a=b+c%26d"
        );
        assert_eq!(url("file:///etc/passwd"), None);
        assert_eq!(url(&format!("https://a.test/{}", "a".repeat(8175))), None);
    }

    #[test]
    fn the_address_is_one_argument() {
        let url = "https://a.test/;$(id)";
        assert_eq!(commands(" ", url), [["xdg-open", url]]);
        assert_eq!(
            commands("'my browser' %s -n::sh -c 'x %s'", url),
            [vec!["my browser", url, "-n"], vec!["sh", "-c", "x %s", url]]
        );
    }
}
