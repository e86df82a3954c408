//! Invalid and unusual HTTP from clients and targets: what the ingress rejects, what it forwards, and which errors it
//! reports.
//!
//! | file | subject |
//! |---|---|
//! | `refusals` | requests that cannot be served, and their errors |
//! | `framing` | messages that two HTTP implementations could interpret differently |
//! | `endings` | interrupted bodies |
//! | `headers` | headers of forwarded messages |
//! | `access` | hosts, origins, tokens and certificates |
//! | `exchanges` | trailers, `Expect`, WebSocket |
//! | `upstream_tls` | targets over TLS |
//! | `support` | raw requests, and targets that record them |

mod access;
mod endings;
mod exchanges;
mod framing;
mod headers;
mod refusals;
mod support;
mod upstream_tls;
