//! The proxy's part of `mesh certs retry`.

use mesh_api::admin_api::AcmeRetry;

use super::ProxyReporter;
use crate::context::lifecycle::Phase;

impl ProxyReporter {
    /// Requests the orders, and returns a future for their results. The orders do not depend on that future.
    ///
    /// # Errors
    /// Returns the reason and its remedy, if this proxy cannot order one of the certificates.
    pub fn retry_orders<'a>(
        &'a self,
        sites: &[String],
    ) -> Result<impl Future<Output = AcmeRetry> + use<'a>, String> {
        let proxy = self.name();
        if self.lifecycle.phase() == Phase::Draining {
            return Err(format!(
                "{proxy} is draining, and orders no certificates: select another proxy"
            ));
        }
        let results = self.certificates.retry(sites, self.env.clock.unix_time());
        let results = results.map_err(|site| {
            format!("{proxy} orders no certificate for {site:?}: name a site of an ingress with tls.acme, or select another proxy")
        })?;
        Ok(async move {
            AcmeRetry {
                proxy: proxy.to_string(),
                orders: results.await,
            }
        })
    }
}
