//! `mesh kube install`: prints the manifests of an agent. Each option adds its own rights.

mod tap;

use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use certs::{Credentials, Kind, format_utc};
use clap::Args;
use data_encoding::BASE64;
use mesh_api::tap::is_image;
use mesh_config::join::JoinFile;
use mesh_config::{KindName, NameOrAny};
use mesh_io::clock::WallClock;
use mesh_proto::allow::AllowRule;
use mesh_proto::grant::PrincipalPattern;
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use serde_json::{Value, json};

use self::tap::TapArgs;
use crate::process::sources::{parse_allow_rules, warn_of_allow_rule};
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::{print, remark};
use crate::terminal::private_output::keep_private;
use crate::terminal::program::PROGRAM;

/// The name of the agent's Secret without --secret, as in `secret.yaml`.
const SECRET: &str = "mesh-agent";

/// Arguments of `mesh kube install`.
#[derive(Debug, Args)]
pub(super) struct InstallArgs {
    /// The join file of an agent, or an enrolment file.
    #[arg(long, value_name = "FILE", required_unless_present = "secret")]
    join: Option<PathBuf>,
    /// An existing Secret that has the join file as agent.join; the output then contains no key. For an enrolment
    /// file, also pass --join.
    #[arg(long, value_name = "NAME", value_parser = secret_name)]
    secret: Option<String>,
    /// The image of the mesh.
    #[arg(long, value_parser = image)]
    image: String,
    /// A namespace for the agent alone.
    #[arg(long, value_name = "NAME", default_value = "mesh-agent")]
    namespace: NodeName,
    /// Let the users of --who use kubectl, in the group mesh:GROUP. They have the rights that you bind to it.
    #[arg(long, value_name = "GROUP", num_args = 0..=1, default_missing_value = "devs")]
    access: Option<NodeName>,
    /// Offer the workloads and Services of this namespace to the sessions of --who; may be repeated.
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    develop: Vec<NodeName>,
    /// The users of --access and --develop, which need it, as user:NAME or group:NAME; a star matches any text. May be repeated.
    #[arg(long, value_name = "USERS", value_parser = users, value_delimiter = ',')]
    who: Vec<PrincipalPattern>,
    /// The users whose sessions also get the values of Secrets; may be repeated.
    #[arg(long, value_name = "USERS", value_parser = users, requires = "develop", value_delimiter = ',')]
    secrets_for: Vec<PrincipalPattern>,
    /// Also offer the workloads of this kind, such as Rollout; may be repeated.
    #[arg(long, value_name = "KIND", requires = "develop", value_delimiter = ',')]
    extra_kinds: Vec<KindName>,
    /// Let sessions select this container of a pod with --container, or each with '*'; may be repeated.
    #[arg(long, value_name = "NAME", requires = "develop", value_delimiter = ',')]
    other_containers: Vec<NameOrAny<NodeName>>,
    /// Lead this port of localhost in sessions to the workload's pod, as for a database sidecar; may be repeated.
    #[arg(long, value_name = "PORT", requires = "develop", value_delimiter = ',')]
    pod_ports: Vec<NonZeroU16>,
    #[command(flatten)]
    taps: TapArgs,
    /// A further destination that the agent may dial, as in agent.allow; may be repeated.
    #[arg(long, value_name = "RULE")]
    allow: Vec<String>,
    /// The number of pods. Several need an enrolment file.
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    replicas: u16,
}

pub(super) fn run(args: &InstallArgs) -> Result<(), CliError> {
    let allow = parse_allow_rules(&args.allow)?;
    let (file, credentials) = args.join.as_deref().map(read_join).transpose()?.unzip();
    let enrols = credentials
        .as_ref()
        .is_some_and(|credentials| credentials.enrolment().is_some());
    args.check(enrols).map_err(CliError::Usage)?;
    let secret = match file.filter(|_| args.secret.is_none()) {
        Some(file) => {
            keep_private("add | kubectl apply -f -", "choose a file that you own")?;
            format!(
                include_str!("install/secret.yaml"),
                namespace = quoted(&args.namespace),
                join = BASE64.encode(file.to_text("").map_err(failed)?.as_bytes()),
            )
        }
        None => String::new(),
    };
    let config = toml::to_string(&args.config(&allow, enrols)).map_err(failed)?;
    let config: Vec<_> = config
        .lines()
        .map(|line| format!("    {line}").trim_end().to_owned())
        .collect();
    let agent = format!(
        include_str!("install/agent.yaml"),
        namespace = quoted(&args.namespace),
        secret = secret,
        secret_name = quoted(&args.secret()),
        config = config.join("\n"),
        replicas = args.replicas,
        has_token = !enrols,
        image = quoted(&args.image),
    );
    let roles = if enrols { String::new() } else { args.roles() };
    // kubectl creates objects in this order, and the rights must not exist without the policy.
    let policy = args.taps.policy(&args.namespace, &args.image);
    print(&(agent + &policy + &roles))?;
    allow.iter().for_each(warn_of_allow_rule);
    let expiry = credentials.as_ref().and_then(expiry_note);
    for note in expiry.into_iter().chain(args.notes()) {
        remark(&format!("note: {note}\n"));
    }
    Ok(())
}

fn read_join(path: &Path) -> Result<(JoinFile, Credentials), CliError> {
    let usage = |why: String| CliError::Usage(format!("--join {}: {why}", path.display()));
    let file = JoinFile::read(path).map_err(usage)?;
    let [ca, cert, key] = [&file.ca, &file.cert, &file.key].map(String::as_bytes);
    let credentials = Credentials::from_join_file(path, ca, cert, key)
        .map_err(|error| CliError::Usage(format!("--join: {error}")))?;
    if credentials.identity().kind != Kind::Agent || credentials.terms().enrolled_by.is_some() {
        let identity = credentials.identity();
        return Err(usage(format!(
            "{identity} cannot be installed: use a file of `{PROGRAM} certs bundle agent` or `{PROGRAM} certs bundle enrol`"
        )));
    }
    Ok((file, credentials))
}

fn expiry_note(credentials: &Credentials) -> Option<String> {
    let name = &credentials.identity().name;
    let end = format_utc(credentials.not_after());
    if credentials.enrolment().is_some() {
        Some(format!(
            "each new pod enrols as {name}-*, which needs the signer; install a new file before {end}"
        ))
    } else if WallClock::system().unix_time() > credentials.not_after() {
        Some(format!(
            "the certificate expired at {end}: the agent starts only if its Secret already has a renewal of it"
        ))
    } else {
        None
    }
}

impl InstallArgs {
    fn secret(&self) -> &str {
        self.secret.as_deref().unwrap_or(SECRET)
    }

    fn check(&self, enrols: bool) -> Result<(), String> {
        if self.develop.contains(&self.namespace) {
            return Err(
                "--develop names the agent's own namespace, whose Secret is its identity: choose another --namespace".into(),
            );
        }
        // Its Pod Security label, and its deletion with the manifests, would affect other workloads.
        if self.namespace.as_str() == "default" || self.namespace.as_str().starts_with("kube-") {
            return Err("--namespace must be one for the agent alone, such as mesh-agent".into());
        }
        if enrols && (self.access.is_some() || !self.develop.is_empty()) {
            return Err(format!(
                "kubectl and sessions need one agent with a fixed name: use a file of `{PROGRAM} certs bundle agent`, in a second --namespace"
            ));
        }
        if !enrols && self.replicas > 1 {
            return Err(format!(
                "--replicas: only one pod of a named agent would get the requests; pass a file of `{PROGRAM} certs bundle enrol` as --join"
            ));
        }
        // An empty list of `resourceNames` would also mean all users.
        if self.who.is_empty() && (self.access.is_some() || !self.develop.is_empty()) {
            return Err(
                "--access and --develop need --who: name the users, as in --who user:alice,user:bob; with --access, \
                 a group or a pattern such as 'user:dev-*' lets an intruder in the agent act as ANY user of the cluster".into(),
            );
        }
        Ok(())
    }

    fn config(&self, allow: &[AllowRule], enrols: bool) -> Value {
        let services = self
            .develop
            .iter()
            .map(|namespace| format!("*.{namespace}.svc.cluster.local:*"));
        let mut config = json!({
            "join": "/etc/mesh/certs/agent.join",
            "agent": { "allow": Vec::from_iter(services.chain(texts(allow))) },
            "metrics": { "listen": "0.0.0.0:7481" },
            "admin": { "listen": "127.0.0.1:7480" },
            "log": { "format": "json" },
        });
        if !enrols {
            config["kubernetes"] = json!({ "secret": self.secret() });
        }
        if let Some(group) = &self.access {
            config["kubernetes"]["access"] =
                json!([{ "who": texts(&self.who), "groups": [group.as_str()] }]);
        }
        if !self.develop.is_empty() {
            config["kubernetes"]["namespaces"] = texts(&self.develop).into();
            config["workload"] = json!([{ "name": "*", "who": texts(&self.who), "secrets_for": texts(&self.secrets_for) }]);
            for (key, list) in [
                ("extra_kinds", json!(texts(&self.extra_kinds))),
                ("other_containers", json!(texts(&self.other_containers))),
                ("pod_ports", json!(self.pod_ports)),
            ] {
                if list != json!([]) {
                    config["workload"][0][key] = list;
                }
            }
            self.taps.configure(&mut config, &self.image);
        }
        config
    }

    fn roles(&self) -> String {
        let own = [rule(
            "",
            &["secrets"],
            &["get", "patch"],
            Some(vec![self.secret().to_owned()]),
        )];
        let mut roles = self.role(
            "The agent saves its renewed certificate.",
            Some(&self.namespace),
            "secret",
            &own,
        );
        if let Some(group) = &self.access {
            let rules = [
                rule("", &["users"], &["impersonate"], self.listed_users()),
                rule(
                    "",
                    &["groups"],
                    &["impersonate"],
                    Some(vec![format!("mesh:{group}")]),
                ),
            ];
            roles += &self.role(
                "--access: the agent acts as the users of kubectl.",
                None,
                "access",
                &rules,
            );
        }
        let mut rules = vec![
            rule("", &["services"], &["list", "watch"], None),
            rule(
                "discovery.k8s.io",
                &["endpointslices"],
                &["list", "watch"],
                None,
            ),
            rule(
                "apps",
                &["deployments", "statefulsets", "daemonsets", "replicasets"],
                &["get"],
                None,
            ),
            rule("batch", &["jobs", "cronjobs"], &["get"], None),
            rule("", &["replicationcontrollers"], &["get"], None),
            rule("", &["pods"], &["get", "list", "watch"], None),
            rule("", &["configmaps"], &["get"], None),
        ];
        if !self.secrets_for.is_empty() {
            rules.push(rule("", &["secrets"], &["get"], None));
        }
        if !self.pod_ports.is_empty() {
            rules.push(rule("", &["pods/portforward"], &["get", "create"], None));
        }
        // In the same Role, so that an installation without --tap removes them.
        rules.extend(self.taps.rules());
        for namespace in &self.develop {
            roles += &self.role(
                "--develop: the agent offers workloads to sessions.",
                Some(namespace),
                "develop",
                &rules,
            );
        }
        roles
    }

    /// Returns a Role in `scope`, or else a ClusterRole, with its binding. The name is unique among installations.
    fn role(
        &self,
        purpose: &str,
        scope: Option<&NodeName>,
        suffix: &str,
        rules: &[Value],
    ) -> String {
        format!(
            include_str!("install/role.yaml"),
            purpose = purpose,
            kind = if scope.is_some() {
                "Role"
            } else {
                "ClusterRole"
            },
            name = quoted(&format!("{}-{suffix}", self.namespace)),
            scope = scope
                .map(|namespace| format!("\n  namespace: {}", quoted(namespace)))
                .unwrap_or_default(),
            rules = Vec::from_iter(rules.iter().map(|rule| format!("  - {rule}"))).join("\n"),
            namespace = quoted(&self.namespace),
        )
    }

    /// Returns `None` if --who has a star or a group, because RBAC has no patterns.
    fn listed_users(&self) -> Option<Vec<String>> {
        let exact = |pattern: &PrincipalPattern| match pattern.to_string().parse() {
            Ok(Principal::User(name)) => Some(format!("mesh:{name}")),
            Ok(_) | Err(_) => None,
        };
        self.who.iter().map(exact).collect()
    }

    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some(secret) = &self.secret {
            notes.push(format!(
                "the pod starts once its Secret exists, \
                 as after `kubectl -n {} create secret generic {secret} --from-file agent.join=FILE`",
                self.namespace
            ));
        }
        if let Some(group) = &self.access {
            notes.push(format!(
                "kubectl has only the rights that you bind, \
                 as in `kubectl -n NAMESPACE create rolebinding {group} --clusterrole edit --group mesh:{group}`"
            ));
            if self.listed_users().is_none() {
                notes.push(
                    "RBAC has no patterns, so an intruder in the agent can act as ANY user of the cluster; \
                     to prevent that, name each user, as in --who user:alice".into(),
                );
            }
        }
        if self.access.is_some() || !self.develop.is_empty() {
            notes.push(
                "the users of --who also need a grant at the proxies to dial this agent".into(),
            );
        }
        if !self.develop.is_empty() {
            notes.push(
                "grants alone decide who can reach the Services of --develop; --who decides who can start a session".into(),
            );
        }
        if !self.pod_ports.is_empty() {
            notes.push("all users of --who can use the sidecars of --pod-ports, which often need no password, also without --secrets-for".into());
        }
        notes.extend(self.taps.notes(&self.image));
        notes
    }
}

fn rule(group: &str, resources: &[&str], verbs: &[&str], names: Option<Vec<String>>) -> Value {
    let mut rule = json!({ "apiGroups": [group], "resources": resources, "verbs": verbs });
    if let Some(names) = names {
        rule["resourceNames"] = names.into();
    }
    rule
}

fn texts(values: &[impl ToString]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

/// A string of JSON is one of YAML too, also if it reads like a number.
fn quoted(text: &impl ToString) -> Value {
    text.to_string().into()
}

fn image(text: &str) -> Result<String, &'static str> {
    is_image(text)
        .then(|| text.to_owned())
        .ok_or("write it as in registry.example.com/mesh:0.7.0")
}

/// Accepts the same names as `kubernetes.secret`.
fn secret_name(text: &str) -> Result<String, &'static str> {
    text.split('.')
        .all(|label| label.parse::<NodeName>().is_ok())
        .then(|| text.to_owned())
        .ok_or("write the name of a Secret, in lowercase letters, digits, hyphens and dots")
}

fn users(text: &str) -> Result<PrincipalPattern, &'static str> {
    let pattern = text
        .parse::<PrincipalPattern>()
        .ok()
        .filter(|pattern| pattern.kind() == "user");
    pattern.ok_or("write user:NAME or group:NAME, where a star matches any text")
}
