//! The documents and protocols that nodes and tools exchange.
//!
//! | file | contents |
//! |---|---|
//! | `admin_api.rs` | the types of the admin API |
//! | `agent_problems.rs` | the texts for the problems that agents report |
//! | `expiry.rs` | warnings about certificates that expire soon |
//! | `kube.rs` | the name and the refusals of `service:kube` |
//! | `sso.rs` | the exchange of single sign-on |
//! | `tap.rs` | the ephemeral containers that an agent adds to pods |
//! | `workload.rs` | the documents between a developer session and an agent |
//! | `sftp.rs` | limits, errors and paths of SFTP, which carries volumes |

pub mod admin_api;
pub mod agent_problems;
pub mod expiry;
pub mod kube;
#[cfg(unix)]
pub mod sftp;
pub mod sso;
pub mod tap;
pub mod workload;
