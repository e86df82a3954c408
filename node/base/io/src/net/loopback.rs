//! Connects to a port of this machine, whichever loopback address its program has chosen.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use crate::tasks::or_pending;

/// How long the first attempt runs alone on a system that refuses slowly. An open port of loopback answers sooner.
const HEAD_START: Duration = Duration::from_millis(50);

/// Tries 127.0.0.1, and then ::1. Does not resolve `localhost`, which often has only one of them. Returns the first
/// error, because the second one may only mean that the host has no IPv6.
pub async fn connect<T, E, F>(port: u16, attempt: impl Fn(SocketAddr) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let head_start = mesh_os::net::REFUSES_SLOWLY.then_some(HEAD_START);
    race(port, head_start, attempt).await
}

/// Without `head_start`, the second attempt waits for the failure of the first.
async fn race<T, E, F>(
    port: u16,
    head_start: Option<Duration>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut ipv4 = pin!(attempt((Ipv4Addr::LOCALHOST, port).into()));
    let error = tokio::select! {
        biased;
        result = &mut ipv4 => match result {
            Ok(connected) => return Ok(connected),
            Err(error) => Some(error),
        },
        () = or_pending(head_start.map(tokio::time::sleep)) => None,
    };
    let mut ipv6 = pin!(attempt((Ipv6Addr::LOCALHOST, port).into()));
    let error = match error {
        Some(error) => error,
        None => tokio::select! {
            biased;
            result = &mut ipv4 => match result {
                Ok(connected) => return Ok(connected),
                Err(error) => error,
            },
            connected = async { (&mut ipv6).await.ok() } => match connected {
                Some(connected) => return Ok(connected),
                None => return ipv4.await,
            },
        },
    };
    ipv6.await.or(Err(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ipv4_has_precedence_and_explains_the_failure() {
        for (ipv4, ipv6, expected) in [
            (Ok(4), Ok(6), Ok(4)),
            (Err("refused"), Ok(6), Ok(6)),
            (Err("refused"), Err("no IPv6"), Err("refused")),
        ] {
            let attempt = |address: SocketAddr| {
                std::future::ready(if address.is_ipv4() { ipv4 } else { ipv6 })
            };
            assert_eq!(connect(80, attempt).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_refusal_does_not_delay_ipv6() {
        const SLOW: Duration = Duration::from_secs(2);
        for (ipv4, ipv6, expected) in [
            (Err("refused"), Ok(6), (Ok(6), HEAD_START)),
            (Ok(4), Err("no IPv6"), (Ok(4), SLOW)),
            (Err("refused"), Err("no IPv6"), (Err("refused"), SLOW)),
        ] {
            let attempt = |address: SocketAddr| async move {
                if address.is_ipv6() {
                    return ipv6;
                }
                tokio::time::sleep(SLOW).await;
                ipv4
            };
            let start = tokio::time::Instant::now();
            let result = race(80, Some(HEAD_START), attempt).await;
            assert_eq!((result, start.elapsed()), expected);
        }
    }
}
