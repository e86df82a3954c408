//! `mesh login` and the commands that use it, with the real binary.

mod balancer;
mod defaults;
mod ends;
mod files;
mod kube;
mod renewal;
mod selection;
mod ssh;
mod ssh_certificates;
mod support;
