//! Works out from a proxy's config who can reach what.
//!
//! | file | contents |
//! |---|---|
//! | `entrances.rs` | the list of the ways into a proxy, and the clients that each admits |
//! | `offers.rs` | what those clients can request, and how much of it a grant covers |
//! | `missing_grants.rs` | the grants that entrances lack |
//! | `rules.rs` | the digests of those rules, for the comparison between proxies |
//! | `summary.rs` | that comparison |

mod entrances;
pub(crate) mod missing_grants;
mod offers;
mod rules;
mod summary;

pub use self::entrances::{Closed, Credential, Entrance, Via};
pub use self::offers::{Coverage, Offer};
pub use self::rules::AccessRules;
pub use self::summary::AccessSummary;
