//! The checks at the end of a run: whether what it has made works. A change that a running node has not applied is an
//! error. Most other problems are only warnings, because a later step on another host may still correct them.

use std::time::Duration;

use http::{Method, StatusCode};
use mesh_api::admin_api::{
    DenyMatches, DenyQuery, DenyScope, DetailedExplanation, ExplainRequest, Peer, Problem,
    ProblemKind, ReloadState, SiteList, SiteTls, SiteTlsState, SitesQuery, Status, Step, StepState,
};
use mesh_config::CommonConfig;
use mesh_proto::remedy::Remedy;
use mesh_proto::target::{IpProtocol, Target};
use tokio::time::{Instant, sleep, timeout};

use crate::client::admin::{self, AdminClient, ClientError};
use crate::operate::checks::{self, Finding, Health};
use crate::terminal::progress::Progress;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time limit for the first answer of the node.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The time for a reload. A node waits 5 s after a file was removed, and longer while others change.
pub(super) const RELOAD_MAX: Duration = Duration::from_secs(20);

/// A shorter wait needs no explanation.
pub(super) const QUIET_WAIT: Duration = Duration::from_secs(2);

/// The time for a node that has just started to connect to others.
const CONNECT_MAX: Duration = Duration::from_secs(10);

const CERTIFICATE_MAX: Duration = Duration::from_secs(60);

/// The warnings of these steps concern earlier dials and certificates, or repeat those about the peers.
const IGNORED_STEPS: [&str; 4] = ["deny", "peers", "refused", "time"];

const CORRECTION: &str = "correct a mistake by repeating this command with --replace";

/// Something that must work after a run.
pub(super) enum Check {
    /// The host name resolves.
    Name(String),
    /// The target accepts connections from this host.
    Listens(Target),
    /// The proxy reaches an agent or its target, as `mesh explain` shows it.
    Dial(ExplainRequest),
    /// The proxy accepts the certificate of the target, if the site of this URL uses TLS to it. It follows a `Dial`.
    TargetTls(ExplainRequest),
    /// The proxy has a certificate for this site.
    Certificate(String),
    /// The node enforces this entry of its deny list.
    Denies(String),
    /// The node no longer enforces this entry.
    Lifts(String),
}

impl Check {
    /// Returns the host name that it resolves.
    pub(super) fn name(&self) -> Option<&str> {
        if let Self::Name(host) = self {
            Some(host)
        } else {
            None
        }
    }

    pub(super) fn dial(agent: &str, target: Option<&str>, principal: Option<String>) -> Self {
        Self::Dial(ExplainRequest {
            agent: agent.to_owned(),
            target: target.map(str::to_owned),
            principal,
        })
    }
}

/// The node of a config, which answers at its admin listener.
pub(super) struct Running {
    pub(super) client: AdminClient,
    name: String,
    /// How often it had loaded its config before this run.
    reloaded: Option<u64>,
    pub(super) is_new: bool,
}

impl Running {
    /// The error is the finding for a node that cannot be queried.
    pub(super) async fn of(node: &CommonConfig) -> Result<Self, Finding> {
        let name = node.name.as_str();
        match &node.admin {
            Some(admin) => Self::at(AdminClient::of_config(admin), name).await,
            None => Err(unchecked(
                name,
                "its config names no admin listener",
                "set admin.listen".into(),
            )),
        }
    }

    pub(super) async fn at(client: AdminClient, name: &str) -> Result<Self, Finding> {
        let status = timeout(ANSWER_MAX, client.get::<Status>("/api/v1/status")).await;
        let why = match status {
            Ok(Ok(status)) if status.name == name => {
                return Ok(Self {
                    client,
                    name: status.name,
                    reloaded: None,
                    is_new: false,
                });
            }
            Ok(Ok(other)) => format!("{} has its admin port", other.name),
            Ok(Err(ClientError::Unreachable { .. })) => "it is not running".to_owned(),
            Ok(Err(error)) => return Err(unconfirmed(name, &error)),
            Err(_) => {
                let found = format!("cannot check {name}: it does not answer");
                return Err(Finding::error("check", found, "read its log"));
            }
        };
        Err(unchecked(name, &why, "start it".into()))
    }

    /// Marks a node that this run has started, so that the checks give it time to connect.
    pub(super) fn just_started(self) -> Self {
        Self {
            is_new: true,
            ..self
        }
    }

    /// Call this before the files change, so that [`findings`] waits for their reload.
    pub(super) async fn expect_reload(&mut self) {
        self.reloaded = self.config_loads().await;
    }

    /// Returns the other members of the mesh. An agent has none.
    pub(super) async fn peers(&self) -> Vec<Peer> {
        self.client.get("/api/v1/peers").await.unwrap_or_default()
    }

    async fn config_loads(&self) -> Option<u64> {
        let status: Status = self.client.get("/api/v1/status").await.ok()?;
        status.config_loads
    }

    /// Returns what the node has yet to do before its files are in force, as the words that follow "has not".
    async fn outstanding_step(&self) -> Result<Option<&'static str>, ClientError> {
        // A reload may have read the files just before this run changed them. And if this run has changed nothing, it may
        // repeat one that was interrupted.
        let has_unread_changes = match self.client.get::<ReloadState>("/api/v1/reload").await {
            Ok(state) => state.has_unread_changes,
            // An embedded node does not watch the files of a config.
            Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND,
                ..
            }) => false,
            Err(error) => return Err(error),
        };
        let status: Status = self.client.get("/api/v1/status").await?;
        // A node does not count the load of files that it rejects.
        let is_rejected = !has_unread_changes && status.problems.iter().any(is_rejection);
        if self.reloaded.is_some() && status.config_loads == self.reloaded && !is_rejected {
            return Ok(Some("applied the change"));
        }
        Ok(has_unread_changes.then_some("read all changes of its files"))
    }

    /// Waits until the node has applied or rejected its files, or else returns a finding.
    async fn wait_for_reload(&self) -> Option<Finding> {
        let name = &self.name;
        let (started, mut progress) = (Instant::now(), Progress::new());
        loop {
            let step = match self.outstanding_step().await {
                Ok(step) => step?,
                Err(error) => return Some(unconfirmed(name, &error)),
            };
            if started.elapsed() >= QUIET_WAIT {
                progress.show(format!("waiting for {name} to apply the change"));
            }
            if started.elapsed() >= RELOAD_MAX {
                return Some(Finding::error(
                    "reload",
                    format!("{name} has not {step} within {RELOAD_MAX:?}"),
                    reload_remedy(),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the reload, and returns what keeps the change from applying here or at other proxies.
    async fn state(&self, needs_valid_config: bool) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.wait_for_reload().await);
        let status = self.client.get::<Status>("/api/v1/status").await;
        let problems = match status {
            Ok(status) => status.problems,
            Err(error) => {
                if findings.is_empty() {
                    findings.push(unconfirmed(&self.name, &error));
                }
                Vec::new()
            }
        };
        for problem in problems {
            if is_rejection(&problem) && needs_valid_config {
                findings.push(Finding::error("config", problem.what, problem.remedy));
            } else if is_rejection(&problem) || problem.is(ProblemKind::RestartPending) {
                findings.push(Finding::warning("config", problem.what, problem.remedy));
            }
        }
        // A revoked proxy is down too, and must stay so.
        let scope = self.client.get::<DenyScope>("/api/v1/deny").await.ok();
        for peer in self.peers().await {
            let is_expected = scope
                .as_ref()
                .is_none_or(|scope| scope.proxies.contains_key(&peer.name));
            if is_expected && matches!(&*peer.state, "suspect" | "down") {
                findings.push(Finding::warning(
                    "peers",
                    format!("the proxy {} is {}", peer.name, peer.state),
                    Remedy::from("start it; ")
                        .command("peers")
                        .then(" has its last error"),
                ));
            }
        }
        findings
    }

    async fn dial(&self, request: &ExplainRequest) -> Vec<Finding> {
        let subject = match &request.target {
            Some(target) => format!("{target} of {}", request.agent),
            None => request.agent.clone(),
        };
        let until = Instant::now() + CONNECT_MAX;
        let explanation = loop {
            let body = admin::json(request);
            let answer =
                self.client
                    .call::<DetailedExplanation>(Method::POST, "/api/v1/explain", body);
            match answer.await {
                Ok(it) if it.explanation.reachable || !self.is_new || Instant::now() >= until => {
                    break it;
                }
                Ok(_) => sleep(POLL_INTERVAL).await,
                Err(error) => {
                    return vec![unchecked(
                        &subject,
                        &error.to_string(),
                        Remedy::from("use ").command("explain"),
                    )];
                }
            }
        };
        explained(request, &subject, explanation)
    }

    async fn is_listed(&self, entry: &str) -> Result<bool, ClientError> {
        let query = DenyQuery {
            entry: entry.to_owned(),
            peers: false,
        };
        let path = admin::with_query("/api/v1/deny/matches", &query);
        Ok(self.client.get::<DenyMatches>(&path).await?.is_listed)
    }

    /// Fails for an entry that the node also has from the cluster. Call this after the reload.
    async fn lifted_denial(&self, entry: &str) -> Option<Finding> {
        match self.is_listed(entry).await {
            Ok(false) => None,
            Ok(true) => Some(Finding::error(
                "deny",
                format!("{} still refuses {entry}", self.name),
                Remedy::from("if the cluster has the entry too, lift it with ")
                    .command("certs deny --remove"),
            )),
            Err(error) => Some(unconfirmed(entry, &error)),
        }
    }

    /// Waits until the node has read the entry from its deny list.
    async fn denial(&self, entry: &str) -> Finding {
        let name = &self.name;
        let until = Instant::now() + RELOAD_MAX;
        loop {
            match self.is_listed(entry).await {
                Ok(true) => {
                    return Finding::ok("deny", format!("{name} refuses {entry}"));
                }
                Ok(false) if Instant::now() < until => sleep(POLL_INTERVAL).await,
                Ok(false) => {
                    return Finding::error(
                        "deny",
                        format!("{name} still accepts {entry}"),
                        reload_remedy(),
                    );
                }
                Err(error) => return unconfirmed(entry, &error),
            }
        }
    }

    /// Waits for the first order. Returns `None` for a site without TLS.
    pub(super) async fn certificate(&self, site: &str) -> Option<Finding> {
        let name = Some(site.to_owned());
        let path = admin::with_query("/api/v1/sites", &SitesQuery { name });
        let (started, mut progress) = (Instant::now(), Progress::new());
        let subject = format!("the certificate of {site}");
        let SiteTls { state, error, .. } = loop {
            let list = match self.client.get::<SiteList>(&path).await {
                Ok(list) => list,
                Err(error) => {
                    return Some(unchecked(
                        &subject,
                        &error.to_string(),
                        Remedy::from("use ").command("status"),
                    ));
                }
            };
            let entry = list.sites.into_iter().find(|it| it.name == site)?;
            let (tls, waited) = (entry.certificate?, started.elapsed());
            if tls.state != SiteTlsState::Pending || waited >= CERTIFICATE_MAX {
                break tls;
            }
            progress.show(format!(
                "waiting for {subject} ({} of {} s)",
                waited.as_secs(),
                CERTIFICATE_MAX.as_secs()
            ));
            sleep(POLL_INTERVAL).await;
        };
        let (problem, remedy) = match state {
            SiteTlsState::Valid | SiteTlsState::Passthrough => {
                return Some(Finding::ok("certificate", format!("{subject} is valid")));
            }
            SiteTlsState::Pending => (
                "has not arrived yet".to_owned(),
                Remedy::from("the proxy continues its order, and ").command("sites").then(" shows the result"),
            ),
            SiteTlsState::Failed => (
                format!("was not issued: {}", error.unwrap_or_default()),
                Remedy::from("check that the name leads to port 443 of this proxy, or through a CDN to port 80, then run ").command_with("certs retry", &[&site]),
            ),
            SiteTlsState::Missing | SiteTlsState::Expired => (
                "is missing or has expired".to_owned(),
                "give the ingress a certificate that covers the name, or tls.acme".into(),
            ),
        };
        Some(Finding::warning(
            "certificate",
            format!("{subject} {problem}"),
            remedy,
        ))
    }
}

/// Converts the steps of `mesh explain`. Their remedies are for all kinds of installations.
fn explained(request: &ExplainRequest, subject: &str, answer: DetailedExplanation) -> Vec<Finding> {
    let DetailedExplanation { explanation, facts } = answer;
    let (agent, target) = (
        &request.agent,
        request.target.as_deref().unwrap_or_default(),
    );
    let is_udp = IpProtocol::split(target).0 == IpProtocol::Udp;
    let mut findings = Vec::new();
    for (index, step) in explanation.steps.into_iter().enumerate() {
        let Step {
            step,
            state,
            found,
            remedy,
            ..
        } = step;
        let facts = facts
            .iter()
            .find(|it| it.step == index)
            .cloned()
            .unwrap_or_default();
        let remedy = remedy.unwrap_or_else(|| {
            Remedy::default()
                .command("explain")
                .then(" shows each step")
        });
        findings.push(match state {
            StepState::Blocked if !explanation.reachable => {
                // An agent in Kubernetes names a value of its installer instead.
                let remedy = if facts.needs_allow_rule && !target.contains("service:") {
                    Remedy::from(format!("on {agent}, run "))
                        .command_with("setup allow", &[&target])
                } else if step == "service" {
                    Remedy::from(format!("on {agent}, add the service with "))
                        .command("setup allow")
                        .then(format!("; or {CORRECTION}"))
                } else {
                    remedy.then(format!("; or {CORRECTION}"))
                };
                Finding::warning(
                    &step,
                    format!("{subject} cannot be reached: {found}"),
                    remedy,
                )
            }
            StepState::Ok => continue,
            StepState::Warning if facts.presented_pin.is_some() => {
                let pin = facts.presented_pin.unwrap_or_default();
                Finding::warning(
                    &step,
                    format!("the target presents the key {pin}"),
                    Remedy::from("if it is the right one, repeat ")
                        .command("setup site")
                        .then(format!(" with --replace --pin {pin}")),
                )
            }
            _ if IGNORED_STEPS.contains(&&*step) => continue,
            // UDP has no connection that could be tested.
            _ if is_udp && step == "target" => Finding::ok(&step, found),
            StepState::Blocked | StepState::Warning => Finding::warning(&step, found, remedy),
        });
    }
    if !explanation.reachable && findings.iter().all(|it| it.state == Health::Ok) {
        let found = format!("{subject} cannot be reached");
        findings.push(Finding::warning(
            "target",
            found,
            Remedy::from("use ").command("explain"),
        ));
    } else if explanation.reachable && !is_udp {
        let found = format!("{} reaches {subject}", explanation.principal);
        findings.push(Finding::ok("target", found));
    }
    findings
}

/// Runs the checks. Those that need the node are left out without `node`. `needs_valid_config` is `false` for a change
/// that a node applies even if it rejects its config.
pub(super) async fn findings(
    list: &[Check],
    node: Option<&Running>,
    needs_valid_config: bool,
) -> Vec<Finding> {
    let mut findings = match node {
        Some(node) => node.state(needs_valid_config).await,
        None => Vec::new(),
    };
    // An order cannot succeed for a name that does not resolve.
    let mut is_resolved = true;
    let mut is_reached = false;
    for check in list {
        match (check, node) {
            (Check::Name(host), _) => {
                let finding = checks::check_public_name(host).await;
                is_resolved &= finding.state == Health::Ok;
                findings.push(finding);
            }
            (Check::Listens(target), _) => findings.push(match checks::probe(target).await {
                Ok(()) => Finding::ok("target", format!("{target} accepts connections")),
                Err(error) => Finding::warning(
                    "target",
                    format!("{target} does not accept connections: {error}"),
                    "start the service, or correct its address",
                ),
            }),
            (Check::Dial(request), Some(node)) => {
                findings.extend(node.dial(request).await);
                is_reached = findings.last().is_some_and(|it| it.state == Health::Ok);
            }
            (Check::TargetTls(request), Some(node)) if is_reached => {
                let all = node.dial(request).await.into_iter();
                findings.extend(all.filter(|it| matches!(&*it.check, "tls" | "check")));
            }
            (Check::Certificate(site), Some(node)) if is_resolved => {
                findings.extend(node.certificate(site).await);
            }
            (Check::Denies(entry), Some(node)) => findings.push(node.denial(entry).await),
            (Check::Lifts(entry), Some(node)) => findings.extend(node.lifted_denial(entry).await),
            (
                Check::Dial(_)
                | Check::TargetTls(_)
                | Check::Certificate(_)
                | Check::Denies(_)
                | Check::Lifts(_),
                _,
            ) => {}
        }
    }
    findings
}

/// The remedy for a node that has not applied its files.
pub(super) fn reload_remedy() -> Remedy {
    Remedy::default()
        .command("status")
        .then(" shows why; with ")
        .entry("reload_on", "signal")
        .then(", reload the node")
}

/// Whether the problem shows that the node does not run with the config in its files.
fn is_rejection(problem: &Problem) -> bool {
    problem.is(ProblemKind::Config) || problem.is(ProblemKind::DenyList)
}

/// A node that has stopped reads the change at its next start. One that runs may still use its previous config.
fn unconfirmed(subject: &str, error: &ClientError) -> Finding {
    let remedy = Remedy::from("use ").command("status");
    let mut finding = unchecked(subject, &error.to_string(), remedy);
    if !matches!(error, ClientError::Unreachable { .. }) {
        finding.state = Health::Error;
    }
    finding
}

fn unchecked(subject: &str, why: &str, remedy: Remedy) -> Finding {
    Finding::warning("check", format!("cannot check {subject}: {why}"), remedy)
}
