//! The workload API on a system without it. The config refuses workloads there, so no dial reaches it.

use std::sync::Arc;

use mesh_link::quic::TunnelStream;
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;

use crate::DevelopContext;

#[derive(Debug, Default)]
pub(crate) struct VolumeMounts {}

pub(crate) fn is_target(_: &DevelopContext, _: &Target) -> bool {
    false
}

pub(crate) async fn serve(
    _: Arc<DevelopContext>,
    _: Principal,
    _: TunnelStream,
    _: Option<SemaphorePermit<'_>>,
    _: CancellationToken,
) {
}

pub(crate) async fn supervise_volumes(_: Arc<DevelopContext>) {}

pub(crate) async fn supervise_intercepts(_: Arc<DevelopContext>) {}
