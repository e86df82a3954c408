//! Tests of etcd alone: real processes, in clusters of one member and of three.

mod cluster;
mod one_member;
pub(crate) mod support;
