//! Streams that proxies of another cluster open through a tunnel: dials into this cluster.

use std::sync::Arc;

use mesh_io::net::BoxFuture;
use mesh_link::quic::{RecvStream, SendStream};
use mesh_pool::foreign::StreamHandler;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;

use crate::router::{InboundStream, Router, SearchScope};

/// Answers the proxies of one cluster.
#[derive(Debug)]
pub(super) struct TunnelStreamHandler {
    pub(super) router: Arc<Router>,
    pub(super) cluster: Cluster,
}

impl StreamHandler for TunnelStreamHandler {
    fn serve(
        &self,
        proxy: &NodeName,
        leaving: bool,
        send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'static, ()> {
        let (router, cluster) = (self.router.clone(), self.cluster.clone());
        let peer = format!("proxy:{proxy} of {cluster}");
        Box::pin(async move {
            let Some((mut inbound, open)) = InboundStream::accept(&router, peer, send, recv).await
            else {
                return;
            };
            if leaving {
                let why = "the tunnel is closing: this cluster no longer keeps it, or uses other addresses";
                return inbound.refuse(Reason::Draining, why).await;
            }
            let Some(dial) = open.into_dial() else {
                let what = "through a tunnel, another cluster may dial, and nothing else";
                return inbound.refuse(Reason::Unsupported, what).await;
            };
            // The principal is the cluster, as in its certificate. The other cluster
            // authorizes its own users, and can claim no groups.
            let principal = Principal::Cluster(cluster);
            let scope = if dial.hops_left == 0 {
                SearchScope::Here
            } else {
                SearchScope::Mesh
            };
            inbound.is_from_other_cluster = true;
            inbound.dial(dial, principal.into(), scope).await;
        })
    }
}
