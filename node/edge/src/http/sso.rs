//! The login at sites with `auth.sso`. The browser carries all state, so each step may reach another proxy.
//!
//! 1. A site gives the browser a random cookie, and redirects to [`LOGIN_PATH`] at the host of `login_url`.
//! 2. That host redirects to the provider, which returns a code. The signer exchanges the code for a ticket.
//! 3. The browser takes the ticket to [`TICKET_PATH`] at the site. It counts only there, and only beside that value.
//!
//! | file | subject |
//! |---|---|
//! | `at_site` | steps 1 and 3, and the logout |
//! | `at_login_host` | step 2 |
//! | `tickets` | verifies tickets, with a cache |
//! | `state`, `cookies` | what the browser carries in URLs and in cookies |
//! | `responses` | the redirects and the pages |

mod at_login_host;
mod at_site;
mod cookies;
mod responses;
mod state;
mod tickets;

pub(super) use self::at_login_host::LoginStep;
pub(super) use self::at_site::{SiteLogin, answer_stray_ticket, has_ticket};
pub(super) use self::tickets::{IDENTITY_HEADERS, TicketCache, Visitor};

const LOGIN_PATH: &str = "/.well-known/mesh/login";
const TICKET_PATH: &str = "/.well-known/mesh/ticket";
const LOGOUT_PATH: &str = "/.well-known/mesh/logout";

/// Begins a login even if the browser has a ticket.
const START_PATH: &str = "/.well-known/mesh/start";
