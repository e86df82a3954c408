//! `[kubernetes]`

use mesh_proto::name::NodeName;

use super::kubernetes_access::{self, AccessRule};
use crate::config::checker::Checker;
use crate::config::declare::section;
use crate::config::errors::quoted;
use crate::config::setting::Setting;
use crate::config::values::{name, string};

/// The most namespaces of an agent. Each has watches of its own.
const NAMESPACES_MAX: usize = 64;

section! {
    KubernetesSection {
        /// The namespace whose Services and workloads the agent reads.
        ///
        /// Without `agent.namespace`, it also gives each `[[service]]` its longer names.
        namespace: Option<NodeName> => name("a namespace").optional().example(r#""shop""#).live(),
        /// Several namespaces in place of `namespace`; the first is the default.
        namespaces: Vec<NodeName> => name("a namespace")
            .list()
            .at_most(NAMESPACES_MAX, "split them over several agents")
            .or(Vec::new())
            .example(r#"["shop", "data"]"#)
            .live(),
        /// The Secret of the agent's namespace that has its certificate; the agent saves renewed ones there.
        ///
        /// The pod must mount all its keys in one directory. The agent needs the rights `get` and `patch` for it.
        secret: Option<String> => secret_name().optional().example(r#""agent-certs""#).live(),
        /// The users who may use the Kubernetes API through the agent, as `service:kube`.
        access: Vec<AccessRule> => kubernetes_access::rules(),
    }
}

/// What an agent does with the Kubernetes API; by default nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KubernetesSettings {
    /// The namespaces that it reads, without duplicates. The first is the default.
    pub(crate) namespaces: Vec<NodeName>,
    /// The Secret with the agent's identity.
    pub(crate) secret: Option<String>,
    /// Without a rule, the agent does not offer `service:kube`.
    pub(crate) access: Vec<AccessRule>,
}

impl KubernetesSection {
    pub(super) fn validate(self, check: &mut Checker<'_>) -> Option<KubernetesSettings> {
        let key = check.first_set("kubernetes.namespace", "kubernetes");
        if !cfg!(feature = "kubernetes") {
            return check.reject(
                key,
                "this build of node does not support Kubernetes",
                "use a build with `--features kubernetes`, or remove [kubernetes]",
            );
        }
        let mut namespaces = Vec::new();
        for namespace in self.namespace?.into_iter().chain(self.namespaces?) {
            if !namespaces.contains(&namespace) {
                namespaces.push(namespace);
            }
        }
        if let Some(namespace) = namespaces.first().filter(|_| !check.is_set("agent.allow")) {
            check.warn(key, &format!("the agent offers only Services that agent.allow covers; list them, as in allow = [\"*.{namespace}.svc.cluster.local:*\"]"));
        }
        let settings = KubernetesSettings {
            namespaces,
            secret: self.secret?,
            access: self.access?,
        };
        if settings == KubernetesSettings::default() {
            // An error would keep the last removed rule in force.
            check.warn("kubernetes", "has no effect: write namespace = \"shop\", add [[kubernetes.access]], or remove [kubernetes]");
        }
        Some(settings)
    }
}

fn secret_name() -> Setting<String> {
    string("name of a Secret", |check, key, text| {
        if text
            .split('.')
            .all(|label| label.parse::<NodeName>().is_ok())
        {
            return Some(text.to_owned());
        }
        let what = format!("{} is not the name of a Secret", quoted(text));
        check.reject(
            key,
            what,
            "write it without a namespace, as in \"agent-certs\"",
        )
    })
}
