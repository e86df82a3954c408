//! Stores of tunnel resources. `conformance` and `model` run with each engine. etcd is one of them with the feature
//! `etcd`, which `tests/run --system` enables:
//!
//! ```sh
//! tests/run --system store::
//! ```
//!
//! To build, it needs `protoc` with its own files; to run, `etcd`. On Debian: `protobuf-compiler`, `libprotobuf-dev` and
//! `etcd-server`.

mod conformance;
#[cfg(feature = "etcd")]
mod etcd;
mod file;
mod killed;
mod model;
mod support;
mod watched;
