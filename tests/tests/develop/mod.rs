//! Developer sessions with the real binary and real programs, as an ordinary user on a host of the test's own.

mod container;
mod environment;
mod inspector;
mod intercept_lifecycle;
mod intercepts;
mod lifecycle;
mod names;
mod rights;
mod staging;
mod support;
