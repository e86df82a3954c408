//! Several real proxies, and the commands that inspect them.

mod agents;
mod explain;
mod rolling;
mod sites;
mod trace;
mod verbs;
mod whole_mesh;
