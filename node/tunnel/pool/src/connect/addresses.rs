//! Turns the names of one attempt to connect into the addresses that it tries.
//!
//! The attempt calls [`resolve_new`] for all its names at once. A name is configured, advertised by a proxy, or
//! *remembered*: the agent has connected there before, and tries it in case the configured names fail.

use std::time::Duration;

use mesh_link::connect::{AddressUse, ConnectErrorKind, Remote};
use mesh_proto::pool::is_connectable;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;

use super::FailedAttempt;
use crate::PoolContext;
use crate::failures::FailureKind;
use crate::log_target;

/// The most addresses of one name that one attempt tries.
const ADDRESSES_MAX: usize = 16;

/// The head start of a configured address over the remembered ones.
const REMEMBERED_DELAY: Duration = Duration::from_secs(2);

/// The head start of a configured address over its alternatives, in which its name is usually resolved.
const ALTERNATIVE_DELAY: Duration = Duration::from_millis(250);

/// Resolves a name as [`resolve`] does, and adds the result to `resolved`, which all names of one attempt share.
///
/// A [secondary](AddressUse::is_secondary) name waits first, and yields only addresses that are not in `resolved` yet,
/// because the attempt is already trying those.
pub(super) async fn resolve_new(
    context: &PoolContext,
    address: &str,
    usage: AddressUse,
    timeout: Duration,
    resolved: &Mutex<Vec<Remote>>,
) -> Result<Vec<Remote>, FailedAttempt> {
    let is_secondary = usage.is_secondary();
    if usage == AddressUse::Remembered {
        tokio::time::sleep(REMEMBERED_DELAY).await;
    } else if usage == AddressUse::Alternative {
        tokio::time::sleep(ALTERNATIVE_DELAY).await;
    }

    let mut remotes = resolve(context, address, usage, timeout)
        .await
        .map_err(|failed| FailedAttempt {
            is_secondary,
            ..failed
        })?;

    let mut resolved = resolved.lock();
    remotes.retain(|new| !is_secondary || !resolved.iter().any(|known| known.has_address_of(new)));
    resolved.extend(remotes.iter().cloned());
    Ok(remotes)
}

/// Resolves a name, and selects the addresses to try.
async fn resolve(
    context: &PoolContext,
    address: &str,
    usage: AddressUse,
    timeout: Duration,
) -> Result<Vec<Remote>, FailedAttempt> {
    let failed = |message| FailedAttempt::new(ConnectErrorKind::ResolveFailed, message);
    let resolved = context
        .transports
        .resolve(address, usage, timeout)
        .await
        .map_err(|error| {
            failed(format!(
                "{error}; see agent.proxies, or the tunnel's addresses"
            ))
        })?;

    let remotes = choose(context, address, &resolved);
    match resolved.first() {
        Some(found) if remotes.is_empty() => Err(failed(format!(
            "`{address}` resolves to no address that can be dialled, but to {found}; check agent.proxies, and what the proxies advertise"
        ))),
        _ => Ok(remotes),
    }
}

/// Selects the addresses to try from those that a name resolves to.
fn choose(context: &PoolContext, address: &str, resolved: &[Remote]) -> Vec<Remote> {
    // A remote has no IP address if an HTTP proxy resolves its name, so there is nothing to check then.
    let is_usable = |remote: &&Remote| remote.address.is_none_or(is_connectable);
    let mut remotes: Vec<_> = resolved.iter().filter(is_usable).cloned().collect();
    if remotes.len() > ADDRESSES_MAX {
        if context
            .state
            .should_warn(address, FailureKind::TooManyAddresses, String::new())
        {
            tracing::warn!(
                target: log_target::POOL,
                address,
                addresses = remotes.len(),
                "a name has more addresses than one attempt tries; each attempt selects {ADDRESSES_MAX} at random"
            );
        }
        // Shuffled, so that addresses at the end of a resolver's fixed order are tried, too.
        remotes.shuffle(&mut context.random.generator());
        remotes.truncate(ADDRESSES_MAX);
    }
    remotes
}
