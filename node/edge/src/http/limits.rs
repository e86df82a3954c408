//! Keeps an application that hangs from taking the connections of others, and applies the limits of a site.

use std::time::Duration;

use mesh_io::slots::SlotLimit;
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::IngressFull;
use tokio::time::{Instant, sleep, sleep_until};

use super::Server;
use super::access::AccessLogEntry;
use super::exchange::UserConnection;
use super::respond::ErrorResponse;
use super::route::Route;

/// The most requests that wait because of a site's `requests_max`. One page can send 100 at once.
const QUEUE_REQUESTS_MAX: usize = 256;

/// How long they wait if the site has no `response_timeout`.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a connection may stay idle while its ingress is nearly full.
const NEARLY_FULL_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

impl Server {
    /// Counts the connection for the request's application, until the request has ended.
    pub(super) async fn admit_to_ingress(
        &self,
        connection: &UserConnection,
        route: &Route,
        access: &AccessLogEntry,
    ) -> Result<(), ErrorResponse> {
        let client = route.client.address;
        let refuse = |full: IngressFull| {
            connection.closing.cancel();
            ErrorResponse::new(Reason::Overloaded, full.to_string()).closing()
        };
        if let Some(place) = connection.place.upgrade() {
            place
                .enter(client, !connection.state.is_http1())
                .await
                .map_err(refuse)?;
        }
        let slot = match connection.slots.get(route.application.site) {
            Some(slot) => slot,
            None => {
                let slot = self.ingress.take_slot(route.application, client).await;
                connection
                    .slots
                    .insert(route.application, slot.map_err(refuse)?)
            }
        };
        let _ = access.ingress_slot.set(slot);
        Ok(())
    }

    /// Waits until the request is within the `requests_max` of its site.
    pub(super) async fn admit_to_site(
        &self,
        route: &Route,
        access: &AccessLogEntry,
    ) -> Result<(), ErrorResponse> {
        let Some(slots_max) = route.requests_max else {
            return Ok(());
        };
        let wait = route.response_timeout.unwrap_or(QUEUE_TIMEOUT);
        let limit = SlotLimit::Own {
            slots_max: slots_max as usize,
            waiting_max: QUEUE_REQUESTS_MAX,
            wait,
        };
        let requests = &self.edge.site_requests;
        let Some(slot) = requests.take(route.application, limit).await else {
            let why = format!(
                "the site has reached its requests_max of {slots_max}, \
                 and its queue is full or took more than {wait:?}; check whether the target hangs, or raise the limit"
            );
            return Err(ErrorResponse::new(Reason::Overloaded, why));
        };
        let _ = access.site_slot.set(slot);
        Ok(())
    }

    /// Completes when the connection is idle, and new clients need its room.
    pub(super) async fn idle_while_nearly_full(&self, connection: &UserConnection) {
        loop {
            self.ingress.nearly_full().await;
            let before = connection
                .state
                .idle_since()
                .filter(|requests| *requests > 0);
            // Boxed, so that other connections reserve no memory for the timer.
            Box::pin(sleep(NEARLY_FULL_IDLE_TIMEOUT)).await;
            if before.is_some()
                && before == connection.state.idle_since()
                && self.ingress.is_nearly_full()
            {
                return;
            }
        }
    }
}

/// Completes when the target has neither responded nor read more of the request for the site's `response_timeout`,
/// and returns that time.
pub(super) async fn response_timeout(route: &Route, access: &AccessLogEntry) -> Duration {
    let Some(timeout) = route.response_timeout else {
        return std::future::pending().await;
    };
    let mut until = Instant::now() + timeout;
    while Instant::now() < until {
        sleep_until(until).await;
        until = access.waits_for_target_since().unwrap_or_else(Instant::now) + timeout;
    }
    timeout
}
