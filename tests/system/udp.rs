//! UDP flows through ingresses of the real binary. The tests with namespaces need root.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

pub(crate) mod chain;
mod flows;
mod programs;
mod reloads;
mod rules;
