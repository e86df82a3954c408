//! HTTP that does not depend on the role of a node. The caller of a relay selects the target of a request, connects to
//! it, and adds headers of its own.
//!
//! | file | subject |
//! |---|---|
//! | `server` | serves HTTP/1 and HTTP/2 on the socket of a user |
//! | `connection` | that socket, as hyper sees it |
//! | `abandoned` | ends the requests of HTTP/1 clients that have probably given up |
//! | `batch` | joins the writes of an HTTP/2 connection |
//! | `client` | HTTP/1 to a target |
//! | `idle` | how long a target keeps idle connections |
//! | `http2` | HTTP/2 with users and targets, and its windows |
//! | `error` | failures of both versions |
//! | `target_io` | the socket of a target, as hyper sees it |
//! | `body` | received bodies, which fail if they are incomplete |
//! | `hop_by_hop` | hop-by-hop headers, and the protocol that a request needs |
//! | `request_target` | URLs that `http::Uri` rejects |
//! | `rewrite` | the host of a site or a share in `Host`, `Origin`, `Referer` and `Location` |
//! | `refusal` | the head of the mesh's own error responses |
//! | `upgrade` | the sockets after `101 Switching Protocols` |
//! | `transparent` | a whole relay that keeps messages as they are, for intercepts and the inspector |
//! | `scanner` | finds HTTP/1 messages in bytes, without hyper |
//! | `fetch` | one request over a stream |
//! | `serve`, `web` | the listeners of the admin API and the inspector, and the checks that all listeners share |
//! | `page` | the files of the admin page and of the inspector |
//! | `exchanges` | pairs requests with responses, in bytes that are only copied |
//! | `executor` | the tasks of connections and requests |

pub mod abandoned;
mod batch;
pub mod body;
pub mod client;
pub mod connection;
pub mod error;
pub mod exchanges;
pub mod executor;
pub mod fetch;
pub mod hop_by_hop;
pub mod http2;
pub mod idle;
pub mod page;
pub mod refusal;
pub mod request_target;
pub mod rewrite;
mod scanner;
pub mod serve;
pub mod server;
pub mod target_io;
pub mod transparent;
pub mod upgrade;
pub mod web;
