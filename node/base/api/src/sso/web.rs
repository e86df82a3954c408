//! The requests with which a proxy logs in the visitor of a site. They go to the signer's `service:renew`.
//!
//! The proxy sees the authorization code, so that code is of a second client, and yields only a [`Ticket`].

use std::net::IpAddr;

use certs::ticket::Ticket;
use data_encoding::BASE64URL_NOPAD;
use mesh_proto::name::UserGroup;
use serde::{Deserialize, Serialize};

/// The path of the redirect address, at the host of `login_url`.
pub const CALLBACK_PATH: &str = "/.well-known/mesh/callback";

pub const START_PATH: &str = "/web/start";
pub const REDEEM_PATH: &str = "/web/redeem";

/// The request to [`START_PATH`]. Its answer is a [`WebStart`].
#[derive(Debug, Serialize, Deserialize)]
pub struct WebStartRequest {
    /// The visitor's address, for the limits and the log.
    pub client: Option<IpAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct WebStart {
    /// It may already have a query.
    pub authorization_endpoint: String,
    pub client_id: String,
    /// Separated by spaces.
    pub scope: String,
    /// The value of `prompt` with which the provider lets a person choose another account.
    pub prompt: String,
    /// Whom to ask if the provider refuses the login.
    pub contact: Option<String>,
}

/// The request to [`REDEEM_PATH`]. Its answer is an [`IssuedTicket`].
#[derive(Serialize, Deserialize)]
pub struct TicketRequest {
    pub client: Option<IpAddr>,
    pub code: String,
    /// The verifier of PKCE (RFC 7636).
    pub verifier: String,
    pub nonce: String,
    /// The address at which the proxy has received the code.
    pub redirect: String,
    pub host: String,
    pub browser: String,
    /// The groups that the sites of `host` name. The ticket has no others, so that it fits into a cookie.
    pub groups: Vec<UserGroup>,
}

#[derive(Serialize, Deserialize)]
pub struct IssuedTicket {
    /// The ticket and its intermediates, in PEM.
    pub certificates: String,
}

impl IssuedTicket {
    /// Returns the ticket as it appears in URLs and cookies.
    pub fn to_text(&self) -> Option<String> {
        Some(BASE64URL_NOPAD.encode(&Ticket::pem_to_der(&self.certificates)?))
    }
}

/// Returns the SHA-256 digest of a secret in base64url. It is [`Ticket::browser`] for a cookie's value, and the challenge
/// of PKCE for a verifier.
pub fn digest_of(secret: &str) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, secret.as_bytes());
    BASE64URL_NOPAD.encode(digest.as_ref())
}
