//! Dials of UDP flows. They take the same path as streams.

use std::sync::Arc;

use mesh_proto::refusal::Reason;
use tokio::time::Instant;

use super::{Destination, DialError, DialRequest, DialScope, Router};
use crate::link::flow::{self, FlowEnd};
use crate::observe::metrics::StreamMeter;
use crate::proxy::metrics::Path;
use crate::proxy::stream::Stream;

/// A flow whose dial has succeeded.
pub(in crate::proxy) struct DialledFlow {
    pub(in crate::proxy) end: Box<dyn FlowEnd>,
    pub(super) meter: Arc<StreamMeter>,
}

impl Router {
    /// Like [`Self::dial`], for a request of UDP. Sends the `first` packet.
    pub(in crate::proxy) async fn dial_flow(
        &self,
        request: &DialRequest,
        scope: DialScope,
        first: Option<&[u8]>,
    ) -> Result<DialledFlow, DialError> {
        if self.resolve(&request.agent) == Some(Destination::Here) {
            let started = Instant::now();
            let (path, result) = match self.admit(request, scope).await {
                Ok(_) => (
                    Path::Local,
                    self.connect_flow_directly(request, first).await,
                ),
                Err(refusal) => (Path::None, Err(refusal)),
            };
            return self.record(request, path, started, result);
        }
        match self
            .dial(request, scope, Some(flow::early_bytes(first)))
            .await?
        {
            Stream::Tunnel(stream) => Ok(DialledFlow {
                meter: stream.meter().clone(),
                end: flow::over(stream),
            }),
            Stream::Direct(_) => Err(request.error(
                Reason::Internal,
                "a flow has reached a TCP socket".to_owned(),
            )),
        }
    }
}
