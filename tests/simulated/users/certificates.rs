//! A user's certificate expires or is replaced while its connection is open.

use std::time::Duration;

use anyhow::ensure;
use certs::{Kind, Validity};
use mesh_harness::Result;
use mesh_harness::sim::run;
use mesh_proto::refusal::Reason;
use mesh_user::DialError;
use node::user::Event;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::users::{User, addresses, fleet};

#[test]
fn an_expired_user_opens_no_stream_until_it_has_a_new_certificate() -> Result {
    let name = "an_expired_user_opens_no_stream_until_it_has_a_new_certificate";
    run(name, async |world| {
        let (proxies, _, echo, host) = fleet(world, 1).await?;
        let forward = format!("0:a-1/{}", echo.address);
        let user = User::start(world, host, addresses(world, &proxies), &forward)?;
        let (dialer, now) = (user.client.dialer(), world.unix_time());
        let short = Validity::between(now - 60, now + 3600)?;
        dialer.set_credentials(&*world.pki().issue_for(Kind::User, "alice", &short)?)?;
        let mut open = user.connect().await?;
        open.write_all(b"x").await?;
        open.read_exact(&mut [0]).await?;

        world.skip_time(Duration::from_hours(2));
        ensure!(user.echoes(b"hello").await.is_err() && echo.stats.accepted() == 1);
        let is_expiry = |event: &Event| matches!(event, Event::Refused { reason: "not_allowed", message, .. } if message.contains("expired"));
        ensure!(user.count(is_expiry) == 1);
        let admin = dialer.administer().await;
        ensure!(
            matches!(
                admin,
                Err(DialError::Refused {
                    reason: Reason::NotAllowed,
                    ..
                })
            ),
            "{admin:?}"
        );

        let bob = world.pki().issue(Kind::User, "bob")?;
        ensure!(dialer.set_credentials(&bob).is_err());
        dialer.set_credentials(&*world.pki().issue(Kind::User, "alice")?)?;
        world.run_for(Duration::from_secs(1)).await;
        user.echoes(b"hello").await?;
        open.write_all(b"x").await?;
        open.read_exact(&mut [0]).await?;
        drop(open);
        user.stop().await;
        Ok(())
    })
}
