//! The binary from an operator's view: commands, exit codes, files, signals, health and logs.
//!
//! | file | subject |
//! |---|---|
//! | `certs` | `mesh certs` |
//! | `bundle` | `mesh debug bundle` |
//! | `completions` | `mesh completions`, in bash |
//! | `config` | `mesh config`, `--set`, environment variables |
//! | `default_state` | the state directory of a node whose config names none |
//! | `doctor` | `mesh doctor` |
//! | `files` | files that are too large, cut off, or pipes |
//! | `joining` | `mesh certs bundle`, `--join`, `mesh config init` |
//! | `keys` | private keys where a path belongs |
//! | `login_end` | the end of a login by single sign-on, and the next login |
//! | `naming` | the program under another name; manual pages |
//! | `printing` | readers that close the pipe |
//! | `remedies` | the commands that messages suggest |
//! | `samples` | files that a release has written |
//! | `setup` | `mesh setup` in a directory |
//! | `startup` | nodes that cannot start, and the demo |
//! | `signals` | shutdown |
//! | `health` | `/healthz`, `/readyz` and `/metrics`, and access to them |
//! | `logs` | the log's content and behaviour |
//! | `tokens` | the token file of a client |
//! | `transport` | UDP and WebSocket in the output of commands |

mod bundle;
mod certs;
mod completions;
mod config;
mod default_state;
mod deny;
mod doctor;
mod files;
mod health;
mod joining;
mod keys;
mod login_end;
mod logs;
mod naming;
mod printing;
mod remedies;
mod samples;
mod setup;
mod signals;
mod startup;
mod tokens;
mod transport;
