//! Permission to dial: agents that dial agents, grants that restrict users, and violations.
//!
//! | file | subject |
//! |---|---|
//! | `agents` | dials of agents: by default, with a grant, in both directions at once |
//! | `config_file` | the binary with grants in its config file |
//! | `users` | grants for users, tokens and ingresses |
//! | `reading` | what users see with and without the right `read` |
//! | `listing` | `mesh access`, compared with real dials and requests |
//! | `sets` | named sets in a running proxy, and the explanation of a decision |
//! | `groups` | groups in users' certificates, and the rights of single sign-on |
//! | `hostile` | false principals, floods, and dials before the hello |
//! | `support` | shared helpers |

mod agents;
mod config_file;
mod floods;
mod groups;
mod hostile;
mod listing;
mod reading;
mod sets;
pub(crate) mod support;
mod users;
