//! Runs the units, images and manifests of `deploy/`, or compares them with the real binary. These tests compile
//! nothing; those that need the files of a release are in `release`.

mod backup;
mod install;
pub(crate) mod kubernetes;
pub(crate) mod manual;
mod notify;
mod renewal;
pub(crate) mod sources;
pub(crate) mod systemd;
pub(crate) mod upgrade;
mod volume;
