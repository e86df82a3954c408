//! Connects to a port of this machine, whichever loopback address its program has chosen.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

/// Tries 127.0.0.1, and then ::1. Does not resolve `localhost`, which often has only one of them. Returns the first
/// error, because the second one may only mean that the host has no IPv6.
pub async fn connect<T, E, F>(port: u16, attempt: impl Fn(SocketAddr) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let error = match attempt((Ipv4Addr::LOCALHOST, port).into()).await {
        Ok(connected) => return Ok(connected),
        Err(error) => error,
    };
    attempt((Ipv6Addr::LOCALHOST, port).into())
        .await
        .or(Err(error))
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
}
