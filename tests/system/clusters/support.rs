//! Checks of what operators and users observe.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use mesh_harness::Result;
use mesh_harness::probe::{PATIENCE, pause_after};
use node::admin_api::{Route, Status, TunnelReport, Tunnels};

use crate::clusters::hosts::{A, B, FAR_WEB, NEAR_WEB, Place, TwoClusters};

/// Waits until `check` succeeds; returns the time that it took.
pub(crate) fn until(what: &str, mut check: impl FnMut() -> Result) -> Result<Duration> {
    let started = Instant::now();
    loop {
        let checked = Instant::now();
        match check() {
            Ok(()) => return Ok(started.elapsed()),
            Err(error) if started.elapsed() > PATIENCE => {
                return Err(error.context(format!("waited {PATIENCE:?} for: {what}")));
            }
            Err(_) => std::thread::sleep(pause_after(checked.elapsed())),
        }
    }
}

impl TwoClusters {
    /// The tunnels that a proxy of B lists.
    pub(crate) fn list(&self, index: usize) -> Result<Tunnels> {
        let text = self.must(B, index, &["tunnel", "ls", "--json"])?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Checks that `mesh tunnel ls` at the first proxy of B contains all `texts`.
    pub(crate) fn list_has(&self, texts: &[&str]) -> Result {
        let listed = self.must(B, 0, &["tunnel", "ls"])?;
        ensure!(texts.iter().all(|text| listed.contains(text)), "{listed}");
        Ok(())
    }

    /// The report of a proxy of B on its tunnel to A.
    pub(crate) fn tunnel_to_a(&self, index: usize) -> Result<TunnelReport> {
        let mut tunnels = self.list(index)?.tunnels;
        tunnels.retain(|tunnel| tunnel.cluster == A);
        tunnels.pop().context("there is no tunnel to A")
    }

    pub(crate) fn status(&self, cluster: &str, index: usize) -> Result<Status> {
        let text = self.must(cluster, index, &["status", "--json"])?;
        Ok(serde_json::from_str(&text)?)
    }

    /// The sessions from B that A can dial through, such as `a1<b2`.
    pub(crate) fn agent_connections(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        for index in 0..self.a.len() {
            // The exit code only reports whether there is a route.
            let output = self.node(A, index, &["routes", B, "--json"])?;
            let route: Route = serde_json::from_str(&output.text()).context(output.stderr)?;
            for holder in route.holders.iter().filter(|holder| holder.here) {
                for session in &holder.sessions {
                    let other = session
                        .proxy
                        .as_deref()
                        .context("the session has no proxy of another cluster")?;
                    found.push(format!("{}<{other}", holder.proxy));
                }
            }
        }
        found.sort();
        Ok(found)
    }

    /// The number of sessions from B at A, including draining ones.
    pub(crate) fn held(&self) -> Result<f64> {
        let of = |index| self.metrics(A, index)?.get("mesh_proxy_agents");
        Ok(of(0)? + of(1)?)
    }

    /// Waits until A has exactly these sessions from B.
    pub(crate) fn until_sessions(&self, expected: &[&str]) -> Result<Duration> {
        until("sessions of B at A", || {
            let (sessions, held) = (self.agent_connections()?, self.held()?);
            ensure!(
                sessions == expected && held == expected.len() as f64,
                "{sessions:?} and {held} in all, not {expected:?}"
            );
            Ok(())
        })
    }

    /// Waits until each proxy of B is connected to each proxy of A, and both sides report it.
    pub(crate) fn until_connected(&self) -> Result {
        until("the tunnel is connected", || {
            for index in 0..self.b.len() {
                let tunnel = self.tunnel_to_a(index)?;
                ensure!(
                    (tunnel.connected, tunnel.wanted) == (Some(2), Some(2)),
                    "b{}: {tunnel:?}",
                    index + 1
                );
            }
            Ok(())
        })?;
        self.until_sessions(&["a1<b1", "a1<b2", "a2<b1", "a2<b2"])?;
        // The proxies are checked one by one, because one may still be reconnecting to the store.
        (0..self.b.len()).try_for_each(|index| {
            until("the proxy reports the tunnel", || {
                self.has_counts(index, &[("connected", 1)])
            })
            .map(drop)
        })
    }

    /// Checks that `mesh tunnel ls`, `mesh status` and `/metrics` of a proxy of B report exactly these counts by state.
    pub(crate) fn has_counts(&self, index: usize, expected: &[(&str, usize)]) -> Result {
        let (list, status, metrics) = (
            self.list(index)?,
            self.status(B, index)?.proxy.context("no proxy")?,
            self.metrics(B, index)?,
        );
        for state in ["connecting", "connected", "failing", "invalid"] {
            let wanted = expected.iter().find(|(name, _)| *name == state);
            let wanted = wanted.map_or(0, |(_, count)| *count);
            let listed = list.tunnels.iter().filter(|tunnel| tunnel.state == state);
            let counts = (
                listed.count(),
                status.tunnels.get(state).copied(),
                metrics
                    .get(&format!("mesh_tunnel_resources{{state=\"{state}\"}}"))?
                    .to_string(),
            );
            ensure!(
                counts == (wanted, Some(wanted), wanted.to_string()),
                "{state}: ls, status and metrics of b{} report {counts:?}, not {wanted}",
                index + 1
            );
        }
        let connected = metrics.get("mesh_store_connected")? == 1.0;
        let up_to_date = status.store.context("no store")?.up_to_date;
        ensure!(
            (connected, up_to_date) == (list.store.up_to_date, list.store.up_to_date),
            "the store: {connected}, {up_to_date}, {:?}",
            list.store
        );
        Ok(())
    }

    /// The body of a successful GET through a proxy of A.
    pub(crate) fn get(&self, index: usize, path: &str) -> Result<String> {
        let finished = self.curl(index, &["--fail-with-body"], path)?;
        Ok(finished.must()?.text())
    }

    /// The status and reason of a refused GET through a proxy of A, and the response's text.
    pub(crate) fn refusal(&self, index: usize, path: &str) -> Result<(String, String)> {
        let form = ["--write-out", "\n%{http_code} %header{x-mesh-error}"];
        let answer = self.curl(index, &form, path)?.must()?.text();
        let (text, reason) = answer.rsplit_once('\n').context("no answer")?;
        Ok((reason.to_owned(), text.to_owned()))
    }

    /// Checks that both of A's proxies reach both web servers of B.
    pub(crate) fn reaches_all(&self) -> Result {
        let with_default_port = NEAR_WEB.trim_end_matches(":80");
        for index in 0..self.a.len() {
            let near = self.get(index, &format!("{B}/http/{with_default_port}/"))?;
            let far = self.get(index, &format!("db.{B}/http/{FAR_WEB}/"))?;
            ensure!(
                (near.as_str(), far.as_str()) == ("inside", "hidden"),
                "{near:?} {far:?}"
            );
        }
        Ok(())
    }

    /// Waits until both of A's proxies report that no proxy of B is connected.
    pub(crate) fn until_no_agent(&self) -> Result<Duration> {
        self.until_refused(&["502 no_agent"])
    }

    /// Waits until both of A's proxies refuse all dials to B with one of these reasons.
    pub(crate) fn until_refused(&self, expected: &[&str]) -> Result<Duration> {
        until("all dials to B are refused", || {
            for index in 0..self.a.len() {
                for path in [
                    format!("{B}/http/{NEAR_WEB}/"),
                    format!("db.{B}/http/{FAR_WEB}/"),
                ] {
                    let (reason, text) = self.refusal(index, &path)?;
                    ensure!(expected.contains(&reason.as_str()), "{reason}: {text}");
                }
            }
            Ok(())
        })
    }

    /// Opens an ssh session from A to a place in B.
    pub(crate) fn ssh(&self, place: Place, index: usize) -> Result<Ssh> {
        let (sshd, ingress) = self.sshd(place, index)?;
        let mut ssh = sshd.ssh(ingress)?;
        ssh.arg("while read line; do echo \"got $line\"; done");
        let mut child = self
            .as_user(&ssh)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut ssh = Ssh {
            input: Some(child.stdin.take().context("no stdin")?),
            output: BufReader::new(child.stdout.take().context("no stdout")?).lines(),
            child,
        };
        ssh.exchange("hello")?;
        Ok(ssh)
    }
}

/// An ssh session whose remote end returns each line.
pub(crate) struct Ssh {
    child: Child,
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
}

impl Ssh {
    /// Sends a line and checks the reply.
    pub(crate) fn exchange(&mut self, word: &str) -> Result {
        let input = self.input.as_mut().context("the input is closed")?;
        writeln!(input, "{word}")?;
        let answer = self.output.next().context("the session has ended")??;
        ensure!(answer == format!("got {word}"), "{answer}");
        Ok(())
    }

    /// Closes the input; the session must end successfully.
    pub(crate) fn end(mut self) -> Result {
        self.input = None;
        let ended = self.child.wait()?;
        if !ended.success() {
            bail!("ssh: {ended}");
        }
        Ok(())
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        // The process keeps its host's namespace in use.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
