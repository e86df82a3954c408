//! Reads and writes the files of users. It knows no format above text, and nothing of the mesh.
//!
//! | file | contents |
//! |---|---|
//! | `read.rs` | reads a whole file or pipe, with a limit |
//! | `text.rs` | decodes text as editors and shells save it |
//! | `atomic.rs` | replaces a file in one step |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

pub mod atomic;
pub mod read;
pub mod text;
