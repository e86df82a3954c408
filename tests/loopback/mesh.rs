//! Several real proxies, and the commands that inspect them.

mod admin_clients;
mod agents;
mod explain;
mod probes;
mod sites;
mod trace;
mod verbs;
mod whole_mesh;
