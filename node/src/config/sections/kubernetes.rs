//! `[kubernetes]`

use mesh_proto::name::NodeName;

use crate::config::checker::Checker;
use crate::config::declare::section;
use crate::config::values::name;

section! {
    KubernetesSection {
        /// The namespace whose Services and Deployments the agent reads.
        ///
        /// Without `agent.namespace`, it also gives each `[[service]]` its longer names.
        namespace: NodeName => name("a namespace").example(r#""shop""#).live(),
    }
}

impl KubernetesSection {
    /// Returns the namespace.
    pub(super) fn validate(self, check: &mut Checker<'_>) -> Option<NodeName> {
        const KEY: &str = "kubernetes.namespace";
        let namespace = self.namespace?;
        if !cfg!(feature = "kubernetes") {
            return check.reject(
                KEY,
                "this build of node does not support Kubernetes",
                "use a build with `--features kubernetes`, or remove [kubernetes]",
            );
        }
        if !check.is_set("agent.allow") {
            check.warn(KEY, &format!("the agent offers only Services that agent.allow covers; list them, as in allow = [\"*.{namespace}.svc.cluster.local:*\"]"));
        }
        Some(namespace)
    }
}
