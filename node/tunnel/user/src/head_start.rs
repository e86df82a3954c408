//! Sends the dial that waits for a client's first connection together with the control stream, which saves a round trip.
//!
//! The handshake is complete by then, so the proxy is verified and the dial cannot be replayed. But the client may still
//! select another proxy. The dial therefore carries no payload, and its result counts only on the selected connection.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{maybe_done, pending};
use mesh_link::dial::{DialFailure, EarlyBytes};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::ClientContext;
use super::connection::UserConnection;
use super::dial::{self, DialledStream, Purpose, Request};

/// Other proxies wait for the answer of the one with the dial for so many of its round trips, and this time.
const WAIT_ROUND_TRIPS: u32 = 2;
const WAIT_MARGIN: Duration = Duration::from_millis(50);

/// Hands one connection to one dial, once in the life of a client.
#[derive(Default)]
pub(super) struct HeadStart(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    Unused,
    Wanted(oneshot::Sender<Arc<UserConnection>>),
    Given {
        until: Instant,
        answered: CancellationToken,
    },
    Missed,
}

impl HeadStart {
    /// Returns the future connection, if no handshake is complete yet and no other dial waits.
    pub(super) fn want(&self) -> Option<oneshot::Receiver<Arc<UserConnection>>> {
        let mut state = self.0.lock();
        matches!(*state, State::Unused).then(|| {
            let (sender, receiver) = oneshot::channel();
            *state = State::Wanted(sender);
            receiver
        })
    }

    /// Offers a connection after its handshake. If a dial takes it, keep the guard until the proxy has answered.
    pub(super) fn offer(&self, connection: &Arc<UserConnection>) -> Option<DropGuard> {
        let mut state = self.0.lock();
        if matches!(*state, State::Given { .. }) {
            return None;
        }
        let State::Wanted(dial) = std::mem::replace(&mut *state, State::Missed) else {
            return None;
        };
        dial.send(connection.clone()).ok()?;
        let answered = CancellationToken::new();
        let guard = answered.clone().drop_guard();
        let until = Instant::now() + WAIT_ROUND_TRIPS * connection.quic.rtt() + WAIT_MARGIN;
        *state = State::Given { until, answered };
        Some(guard)
    }

    /// Lets the proxy with the dial answer first. If another were selected, the target would get a second connection.
    pub(super) async fn give_way(&self) {
        let (until, answered) = match &*self.0.lock() {
            State::Given { until, answered } => (*until, answered.clone()),
            State::Unused | State::Wanted(_) | State::Missed => return,
        };
        let _ = tokio::time::timeout_at(until, answered.cancelled()).await;
    }
}

/// Dials on the `offered` connection. Returns `None` unless the client selects it before `until`.
pub(super) async fn dial(
    context: &ClientContext,
    offered: oneshot::Receiver<Arc<UserConnection>>,
    (request, purpose): (&Request, Purpose<'_>),
    until: Instant,
) -> Option<(Arc<UserConnection>, Result<DialledStream, DialFailure>)> {
    let (none, mut no_payload) = (Weak::new(), EarlyBytes::default());
    let selected = dial::acquire_for_request(context, &none);
    let mut selected = pin!(tokio::time::timeout_at(until, selected));
    let connection = tokio::select! {
        biased;
        offered = offered => offered.ok()?,
        _ = &mut selected => return None,
    };
    let acquired = (&connection, connection.quic.streams.token());
    let terms = (purpose, context.config.dial_deadline);
    let attempt = dial::attempt(context, acquired, request, terms, &mut no_payload);
    let mut attempt = pin!(maybe_done(attempt));
    let (selected, _) = tokio::select! {
        biased;
        selected = selected => selected.ok()?.ok()?,
        never = async { attempt.as_mut().await; pending().await } => never,
    };
    if !Arc::ptr_eq(&selected, &connection) {
        return None;
    }
    let limit = context.config.dial_deadline + dial::DEADLINE_GRACE;
    let _ = tokio::time::timeout(limit, attempt.as_mut()).await;
    let result = attempt.take_output().unwrap_or(Err(DialFailure::Timeout));
    Some((selected, result))
}
