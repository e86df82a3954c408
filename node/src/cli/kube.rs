//! `mesh kube`: Kubernetes.

mod install;

use clap::{Args, Subcommand};

use super::CliError;

/// Arguments of `mesh kube`.
#[derive(Debug, Args)]
pub(super) struct KubeArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Print the manifests of an agent, for `kubectl apply -f -`.
    Install(install::InstallArgs),
}

pub(super) fn run(args: &KubeArgs) -> Result<(), CliError> {
    match &args.verb {
        Verb::Install(args) => install::run(args),
    }
}
