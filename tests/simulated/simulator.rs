//! The simulator itself: its models, and its speed.

mod network;
mod sockets;
mod speed;
