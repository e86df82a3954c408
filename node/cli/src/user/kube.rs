//! `mesh kube`: the commands for Kubernetes.

mod credential;
mod install;
mod kubeconfig;
pub(crate) mod login;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::terminal::error::CliError;

/// Arguments of `mesh kube`.
#[derive(Debug, Args)]
pub(crate) struct KubeArgs {
    #[command(subcommand)]
    command: KubeCommand,
}

#[derive(Debug, Subcommand)]
enum KubeCommand {
    /// Print the manifests of an agent, for `kubectl apply -f -`.
    Install(install::InstallArgs),
    /// Add the cluster of an agent to the kubeconfig, so that kubectl uses the identity of the mesh.
    Login(login::LoginArgs),
    /// Print the user's certificate and private key for kubectl, which runs this command itself.
    Credential(UserArgs),
}

/// The identity of a user, and its proxies.
#[derive(Debug, Args)]
struct UserArgs {
    /// A proxy, HOST[:PORT] or a URL; may be repeated, or a list with commas.
    #[arg(long, value_name = "ADDR", env = "MESH_PROXY", value_delimiter = ',')]
    proxy: Vec<String>,
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`.
    #[arg(long, value_name = "FILE", env = "MESH_IDENTITY")]
    identity: Option<PathBuf>,
}

pub(crate) fn run(args: &KubeArgs) -> Result<(), CliError> {
    match &args.command {
        KubeCommand::Install(args) => install::run(args),
        KubeCommand::Login(args) => login::run(args),
        KubeCommand::Credential(args) => credential::run(args),
    }
}
