//! The released forms of settings and reports. They are converted here, once, to and from
//! [`Settings`](mesh_core::config::Settings) and [`mesh_core::api::admin_api`], which the rest of the crate uses.
//!
//! | file | contents |
//! |---|---|
//! | `app.rs`, `proxy.rs` | the functions that take or return released forms |
//! | `unwind.rs` | the marker traits of released types |
//! | `report.rs` | the types of the admin API with the fields of the first release |

#![allow(deprecated, reason = "this module implements the deprecated items")]

mod app;
mod proxy;
pub mod report;
mod unwind;

#[cfg(test)]
mod tests;

pub use self::app::{build, build_extended, build_with};
