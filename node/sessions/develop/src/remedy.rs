//! Names the setting that lifts a refusal, for the way the agent was installed.

use std::sync::LazyLock;

use mesh_agent::targets::AllowListWording;
use mesh_config::{NameOrAny, WorkloadConfig};

/// The manifests set it. It is not a config key, because an older image would reject that.
const INSTALLER_VARIABLE: &str = "MESH_INSTALLED_BY";

/// The tool that has written the agent's config and its Role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Installer {
    Helm,
    KubeInstall,
    /// The operator maintains both.
    None,
}

/// A setting for which each installer has a name of its own.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Remedy {
    Allow,
    KubectlUsers,
    Namespaces,
    Who,
    ExtraKinds,
    Secrets,
    Containers,
    PodPorts,
    Tap,
    TapImage,
    InterceptAll,
    CloseEarlier,
    ReadVolumes,
    WriteVolumes,
}

impl Installer {
    pub(crate) fn of_agent() -> Self {
        static INSTALLER: LazyLock<Installer> =
            LazyLock::new(|| match std::env::var(INSTALLER_VARIABLE).as_deref() {
                Ok("helm") => Installer::Helm,
                Ok("kube-install") => Installer::KubeInstall,
                Ok(_) | Err(_) => Installer::None,
            });
        *INSTALLER
    }

    /// Returns how the agent's refusals of targets refer to `agent.allow`.
    pub(crate) fn allow_list(self) -> AllowListWording {
        match self {
            Self::Helm | Self::KubeInstall => AllowListWording {
                name: Remedy::Allow.name_for(self),
                is_own_config: false,
            },
            Self::None => AllowListWording::OWN_CONFIG,
        }
    }

    /// Returns how the agent gets a right that each current installation has.
    pub(crate) fn restore_role(self) -> &'static str {
        match self {
            Self::Helm => "run `helm upgrade` with the current chart, which sets the agent's Role",
            Self::KubeInstall => {
                "apply the output of `mesh kube install` again, which sets the agent's Role"
            }
            Self::None => "add it to the agent's Role",
        }
    }

    /// Adds to a config key the place where the operator writes it.
    fn locate(self, key: &str) -> String {
        match self {
            Self::Helm => format!("{key} in the Helm value agent.config"),
            Self::KubeInstall => format!("{key} in the ConfigMap that `mesh kube install` prints"),
            Self::None => key.into(),
        }
    }
}

/// Names a config key or table for which installers have no setting.
pub(crate) fn in_config(key: &str) -> String {
    Installer::of_agent().locate(key)
}

/// Names a key of `[[workload]]` that installers do not set. Their table is `*`, and Helm cannot extend it.
pub(crate) fn in_own_table(key: &str) -> String {
    match Installer::of_agent() {
        Installer::Helm => in_config(&format!("{key} of a table with the workload's name")),
        Installer::KubeInstall | Installer::None => in_config(key),
    }
}

impl Remedy {
    pub(crate) fn name(self) -> &'static str {
        self.name_for(Installer::of_agent())
    }

    /// Installers write only the table `*`, so another one needs the key.
    pub(crate) fn name_in(self, table: &WorkloadConfig) -> String {
        match table.name {
            NameOrAny::Any => self.name().into(),
            NameOrAny::Name(_) => in_config(self.name_for(Installer::None)),
        }
    }

    fn name_for(self, installer: Installer) -> &'static str {
        macro_rules! names {
            ($key:literal, $value:literal, $option:literal) => {
                match installer {
                    Installer::None => $key,
                    Installer::Helm => concat!("the Helm value ", $value),
                    Installer::KubeInstall => {
                        concat!("the option ", $option, " of `mesh kube install`")
                    }
                }
            };
        }
        match self {
            Self::Allow => names!("agent.allow", "agent.allow", "--allow"),
            Self::KubectlUsers => names!(
                "`who` of a [[kubernetes.access]] in its config",
                "agent.who",
                "--who"
            ),
            Self::Namespaces => names!("kubernetes.namespaces", "agent.develop", "--develop"),
            Self::Who => names!("workload.who", "agent.who", "--who"),
            Self::ExtraKinds => names!("workload.extra_kinds", "agent.extraKinds", "--extra-kinds"),
            Self::Secrets => names!("workload.secrets_for", "agent.secretsFor", "--secrets-for"),
            Self::Containers => names!(
                "workload.other_containers",
                "agent.otherContainers",
                "--other-containers"
            ),
            Self::PodPorts => names!("workload.pod_ports", "agent.podPorts", "--pod-ports"),
            Self::Tap => names!("kubernetes.tap", "agent.tap.enabled", "--tap"),
            Self::TapImage => names!("kubernetes.tap_image", "image", "--image"),
            Self::InterceptAll => names!(
                "workload.intercept_all",
                "agent.tap.interceptAll",
                "--intercept-all"
            ),
            Self::CloseEarlier => names!(
                "workload.close_earlier",
                "agent.tap.closeEarlier",
                "--close-earlier"
            ),
            Self::ReadVolumes => names!(
                "workload.pod_volumes = \"read\"",
                "agent.tap.volumes=read",
                "--volumes read"
            ),
            Self::WriteVolumes => names!(
                "workload.pod_volumes = \"write\"",
                "agent.tap.volumes=write",
                "--volumes write"
            ),
        }
    }
}
