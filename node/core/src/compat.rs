//! The released forms of settings. They are converted here, once, to and from
//! [`Settings`](crate::config::Settings), which all other code uses.
//!
//! | file | contents |
//! |---|---|
//! | `roles.rs`, `ingress.rs` | the config structs, as views of the settings |
//! | `extensions.rs` | `Extensions`; converts between a config with its extensions and the settings |
//! | `attachment.rs` | the settings that a loaded config carries, and the rules by which they apply |
//! | `settings.rs` | the public conversions of `Settings` |
//! | `user.rs` | a released name of a function |
//! | `unwind.rs` | the marker traits of released types |

#![allow(deprecated, reason = "this module implements the deprecated items")]

pub mod attachment;
mod extensions;
mod ingress;
mod roles;
mod settings;
mod unwind;
mod user;

pub use self::extensions::Extensions;
pub use self::ingress::{IngressConfig, IngressKind};
pub use self::roles::{AgentConfig, CommonConfig, NodeConfig, ProxyConfig};
