//! Several real proxies, and the commands that inspect them.

mod admin_clients;
mod agents;
mod commands;
mod explain;
mod probes;
mod sites;
mod trace;
mod whole_mesh;
