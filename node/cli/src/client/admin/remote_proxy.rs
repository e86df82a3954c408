//! The connection over which a user reaches the admin API of a proxy.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use mesh_config::DenyList;
use mesh_io::live::Live;
use mesh_proto::name::NodeName;
use mesh_user::{AdminStream, DialError, Event, StartError, UserClient, UserConfig};
use tokio::sync::OnceCell;

use crate::client::connection::{self, Notice};
use crate::client::identity::{LoginRenewal, UserIdentity};
use crate::terminal::print::remark;

/// A proxy that is connected over QUIC.
#[derive(Debug)]
pub(super) struct RemoteProxy {
    pub(super) config: UserConfig,
    /// The identity, if this client is the one that renews it.
    pub(super) identity: Option<UserIdentity>,
    /// Connects with the first request.
    pub(super) client: OnceCell<(UserClient, Option<LoginRenewal>)>,
    /// The reasons of the last failed attempt to connect to a proxy.
    pub(super) failures: Arc<Live<Vec<String>>>,
    /// The proxy of the last request.
    pub(super) name: Live<Option<NodeName>>,
    /// The certificate of that proxy.
    pub(super) certificate: Live<Vec<u8>>,
    /// The proxies that must receive no request. A new connection can lead to another proxy than the first.
    pub(super) avoided: Live<DenyList>,
}

impl RemoteProxy {
    pub(super) async fn stream(&self) -> anyhow::Result<AdminStream> {
        let start = async || {
            let client = self.start()?;
            let identity = self.identity.as_ref().inspect(|it| it.warn_of_end());
            let renewal = identity.map(|identity| identity.renew(client.dialer()));
            Ok::<_, StartError>((client, renewal))
        };
        let client = self.client.get_or_try_init(start).await;
        // The messages of these errors already include their causes.
        let (client, _) = client.map_err(|error| anyhow!("{error}"))?;
        let opened = client.dialer().administer().await;
        let failures = self.failures.now();
        match opened {
            Ok((name, stream)) => {
                let certificate = stream.proxy_certificate();
                if self.avoided.now().denies_certificate(&certificate.into()) {
                    bail!("the address now leads to {name}, which is denied");
                }
                self.certificate.replace(certificate.to_vec());
                self.name.replace(Some(name));
                Ok(stream)
            }
            Err(DialError::NoProxy { .. }) if !failures.is_empty() => bail!(failures.join("; ")),
            Err(error) => Err(error.into()),
        }
    }

    fn start(&self) -> Result<UserClient, StartError> {
        let latest = self.failures.clone();
        connection::start(self.config.clone(), move |notice| match notice {
            Notice::Event(Event::Unreachable { failures, .. }, _) => {
                let texts = failures
                    .iter()
                    .map(|failure| format!("{}: {}", failure.at, failure.message));
                latest.replace(texts.collect());
            }
            Notice::Warning(warning) => remark(&format!("warning: {warning}\n")),
            Notice::Event(..)
            | Notice::Replaced { .. }
            | Notice::Paused { .. }
            | Notice::PauseEnded { .. } => {}
        })
    }
}
