//! Runs the units, images and manifests of `deploy/`, or compares them with the real binary.

mod compose;
mod containers;
mod kubernetes;
mod manual;
mod notify;
mod renewal;
mod sources;
mod systemd;
mod tutorial;
mod upgrade;
