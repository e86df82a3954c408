//! `[kubernetes]`

use mesh_api::tap::is_image;
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;

use super::kubernetes_access::{self, AccessRule};
use crate::checker::Checker;
use crate::declare::section;
use crate::errors::quoted;
use crate::full_key::key;
use crate::setting::Setting;
use crate::values::{boolean, name, string};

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
        /// Whether the agent adds ephemeral containers to pods, for the intercepts and volumes of sessions.
        tap: bool => boolean().or(false).live(),
        /// The image of those containers: that of the mesh, as the pods can pull it.
        tap_image: Option<String> => image().optional().example(r#""registry.example.com/mesh:0.6.0""#).live(),
        /// The users who may use the Kubernetes API through the agent, as `service:kube`.
        access: Vec<AccessRule> => kubernetes_access::rules(),
    }
}

/// What an agent does with the Kubernetes API; by default nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubernetesSettings {
    /// The namespaces that it reads, without duplicates. The first is the default.
    pub namespaces: Vec<NodeName>,
    /// The Secret with the agent's identity.
    pub secret: Option<String>,
    /// The image of ephemeral containers. Without it, the agent adds none.
    pub tap_image: Option<String>,
    /// Without a rule, the agent does not offer `service:kube`.
    pub access: Vec<AccessRule>,
}

impl KubernetesSection {
    pub(super) fn validate(self, check: &mut Checker<'_>) -> Option<KubernetesSettings> {
        let key = check.first_set(
            const { &key!(kubernetes.namespace) },
            const { &key!(kubernetes) },
        );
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
        if let Some(namespace) = namespaces
            .first()
            .filter(|_| !check.is_set(&key!(agent.allow)))
        {
            check.warn(
                key,
                format!(
                    "the agent offers only Services that agent.allow covers; \
                     list them, as in allow = [\"*.{namespace}.svc.cluster.local:*\"]"
                ),
            );
        }
        let (tap, tap_image) = (self.tap?, self.tap_image?);
        if tap && tap_image.is_none() {
            check.error(
                &key!(kubernetes.tap),
                "needs an image for the containers",
                "set kubernetes.tap_image to the image of the mesh",
            );
        }
        if tap && namespaces.is_empty() {
            check.warn(
                &key!(kubernetes.tap),
                "has no effect: set kubernetes.namespace",
            );
        }
        let settings = KubernetesSettings {
            namespaces,
            tap_image: tap_image.filter(|_| tap),
            secret: self.secret?,
            access: self.access?,
        };
        if settings == KubernetesSettings::default() {
            // An error would keep the last removed rule in force.
            check.warn(
                &key!(kubernetes),
                Remedy::from("has no effect: write ")
                    .entry("namespace", "shop")
                    .then(", add ")
                    .list_section("kubernetes.access")
                    .then(", or remove [kubernetes]"),
            );
        }
        Some(settings)
    }
}

fn image() -> Setting<String> {
    string("name of an image", |check, key, text| {
        if is_image(text) {
            return Some(text.to_owned());
        }
        let what = format!("{} is not the name of an image", quoted(text));
        check.reject(
            key,
            what,
            "write it as in \"registry.example.com/mesh:0.6.0\"",
        )
    })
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
