//! Ranges of ports and `udp` ingresses of the real binary: their targets, limits, starts and reloads.

mod ftp;
mod listeners;
mod support;
