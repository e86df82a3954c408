//! The released forms of settings. They are converted here, once, to and from
//! [`Settings`](crate::Settings), which all other code uses.
//!
//! | file | contents |
//! |---|---|
//! | `roles.rs`, `ingress.rs` | the config structs, as views of the settings |
//! | `extensions.rs` | `Extensions`; converts between a config with its extensions and the settings |
//! | `attachment.rs` | the settings that a loaded config carries, and the rules by which they apply |
//! | `settings.rs` | the public conversions of `Settings` |

#![allow(deprecated, reason = "this module implements the deprecated items")]

pub mod attachment;
mod extensions;
mod ingress;
mod roles;
mod settings;

pub use self::extensions::Extensions;
pub use self::ingress::{IngressConfig, IngressKind};
pub use self::roles::{AgentConfig, CommonConfig, NodeConfig, ProxyConfig};
