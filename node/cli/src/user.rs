//! The commands with which people use a mesh.

pub(crate) mod forward;
pub(crate) mod kube;
pub(crate) mod login;
#[cfg_attr(not(target_os = "linux"), path = "user/session/unsupported.rs")]
pub(crate) mod session;
pub(crate) mod share;
pub(crate) mod ssh;
pub(crate) mod ssh_config;
mod ssh_options;
#[cfg_attr(not(target_os = "linux"), path = "user/tap/unsupported.rs")]
pub(crate) mod tap;
