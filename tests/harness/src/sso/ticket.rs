//! Tickets for sites that a test signs itself.

use anyhow::Context as _;
use aws_lc_rs::digest::{SHA256, digest};
use certs::ticket::Ticket;

use super::keys::encode;
use crate::Result;

const BROWSER_SECRET: &str = "the-secret-of-a-browser-0123456789-01234567";

/// Returns the content of a ticket for the browser of [`cookie_field`].
pub fn content(name: &str, groups: &[&str], host: &str) -> Result<Ticket> {
    let groups = groups.iter().map(|group| Ok(group.parse()?));
    Ok(Ticket {
        name: name.parse()?,
        groups: groups.collect::<Result<_>>()?,
        address: String::new(),
        contact: String::new(),
        host: host.to_owned(),
        browser: encode(digest(&SHA256, BROWSER_SECRET.as_bytes()).as_ref()),
    })
}

/// Returns the header line with which a browser presents these certificates as its ticket.
pub fn cookie_field(pem: &str) -> Result<String> {
    let ticket = encode(&Ticket::pem_to_der(pem).context("no certificate")?);
    Ok(format!(
        "Cookie: __Host-mesh-browser={BROWSER_SECRET}; __Host-mesh-ticket={ticket}"
    ))
}
