//! Verifies the tickets that browsers present. It needs no signer.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use certs::ticket::{Ticket, VerifiedTicket};
use data_encoding::BASE64URL_NOPAD;
use http::{HeaderMap, HeaderName, HeaderValue};
use mesh_api::sso::web::digest_of;
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::principal::Principal;
use mesh_proxy::edge::IngressContext;
use parking_lot::RwLock;

use super::cookies::VALUE_BYTES_MAX;

/// The headers that tell the target the name, the address and the groups of a visitor.
pub(in crate::http) const IDENTITY_HEADERS: [HeaderName; 3] = [
    HeaderName::from_static("x-forwarded-user"),
    HeaderName::from_static("x-forwarded-email"),
    HeaderName::from_static("x-forwarded-groups"),
];

/// The longest ticket, in bytes: that of two cookies.
pub(super) const TICKET_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

/// The most tickets that an ingress remembers. Each takes about 3 kB.
const CACHED_MAX: usize = 8192;

/// The holder of a valid ticket.
pub(in crate::http) struct Visitor {
    pub(in crate::http) actor: Actor,
    /// The values of [`IDENTITY_HEADERS`].
    pub(in crate::http) headers: HeaderMap,
    /// The result of the deny lists when the ticket was verified.
    pub(super) denial: Option<String>,
    verified: VerifiedTicket,
}

/// The verified tickets, by the secret of their browser.
#[derive(Default)]
pub(in crate::http) struct TicketCache(RwLock<HashMap<Box<str>, CachedTicket>>);

struct CachedTicket {
    text: Box<[u8]>,
    /// The version of the proxy's settings, which include the authorities and the deny lists.
    version: u64,
    visitor: Arc<Visitor>,
}

impl TicketCache {
    /// Returns the holder of the ticket `text`, if it is for this host and for the browser with this secret.
    pub(super) fn verify(
        &self,
        context: &IngressContext,
        text: &[u8],
        secret: &str,
        host: &str,
    ) -> Result<Arc<Visitor>, String> {
        let version = context.settings.version();
        if let Some(cached) = self.0.read().get(secret)
            && cached.version == version
            && *cached.text == *text
            && cached.visitor.verified.ticket.host == host
            && context.env.clock.unix_time() <= cached.visitor.not_after()
        {
            return Ok(cached.visitor.clone());
        }
        let der = (text.len() <= TICKET_BYTES_MAX).then(|| BASE64URL_NOPAD.decode(text).ok());
        let config = context.settings.config();
        let verified = Ticket::verify(
            &der.flatten().unwrap_or_default(),
            &config.common.credentials,
            context.env.clock.tls_time(),
        );
        let verified = verified.map_err(|error| format!("the ticket is not valid: {error}"))?;
        if verified.ticket.host != host || verified.ticket.browser != digest_of(secret) {
            return Err("the ticket is for another site or another browser".into());
        }
        let visitor = Arc::new(Visitor::new(context, verified));
        let cached = CachedTicket {
            text: text.into(),
            version,
            visitor: visitor.clone(),
        };
        let mut all = self.0.write();
        if all.len() >= CACHED_MAX {
            // Each active visitor then costs one more signature check.
            all.clear();
        }
        all.insert(secret.into(), cached);
        Ok(visitor)
    }
}

impl Visitor {
    fn new(context: &IngressContext, verified: VerifiedTicket) -> Self {
        let Ticket {
            name,
            groups,
            address,
            ..
        } = &verified.ticket;
        let attributes = UserAttributes::new(groups.clone(), true);
        let values = [
            name.to_string(),
            address.clone(),
            attributes.log_field().unwrap_or_default(),
        ];
        let headers = IDENTITY_HEADERS
            .into_iter()
            .zip(values)
            .filter(|(_, value)| !value.is_empty());
        Self {
            headers: headers
                .filter_map(|(name, value)| {
                    Some((name, HeaderValue::try_from(value.into_bytes()).ok()?))
                })
                .collect(),
            actor: Actor {
                principal: Principal::User(name.clone()),
                attributes,
            },
            denial: context.settings.check_certificate(&verified.leaf).err(),
            verified,
        }
    }

    /// The ticket's last second, in Unix time.
    pub(in crate::http) fn not_after(&self) -> i64 {
        self.verified.not_after
    }

    /// Checks the current deny lists.
    pub(in crate::http) fn check_denial(&self, context: &IngressContext) -> Result<(), String> {
        let checked = context.settings.check_certificate(&self.verified.leaf);
        checked.inspect_err(|why| self.record_refusal(context, why))
    }

    /// Keeps a refusal for `mesh explain`.
    pub(super) fn record_refusal(&self, context: &IngressContext, why: &str) {
        context.dialer.record_refusal(&self.actor.principal, why);
    }

    /// Returns the text for the person, with the refused account and the contact.
    pub(super) fn refusal_message(&self) -> String {
        let Ticket {
            name,
            address,
            contact,
            ..
        } = &self.verified.ticket;
        let account = if address.is_empty() {
            name.as_str()
        } else {
            address
        };
        let contact = if contact.is_empty() {
            "the owner of the site"
        } else {
            contact
        };
        format!(
            "You are logged in as {account}, and this account may not use this site. If you think that it should, ask {contact}."
        )
    }
}

/// Omits the ticket.
impl fmt::Debug for Visitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Visitor")
            .field("actor", &self.actor)
            .finish_non_exhaustive()
    }
}
