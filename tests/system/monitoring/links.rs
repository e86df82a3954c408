//! Users keep the alert rules and dashboards that they have installed, so the pages that those name must remain.

use anyhow::ensure;
use mesh_harness::Result;

use crate::monitoring::support::text;

/// The alerts of 0.6.0.
const RELEASED_ALERTS: &[&str] = &[
    "MeshAgentDisconnected",
    "MeshAgentBelowDesired",
    "MeshAgentsMissing",
    "MeshAgentsCloned",
    "MeshNodeDown",
    "MeshProxyWithoutPeers",
    "MeshProxyLacksPeers",
    "MeshDrainStuck",
    "MeshStoreUnreachable",
    "MeshConfigReloadFailed",
    "MeshDialErrors",
    "MeshStreamsBlocked",
    "MeshPacketLoss",
    "MeshShardBusy",
    "MeshConnectionsNearLimit",
    "MeshFilesNearLimit",
    "MeshCertificateExpiresSoon",
    "MeshCertificateExpires",
    "MeshCertificatesRefused",
    "MeshExpectedAgentMissing",
    "MeshHealthCheckFailing",
    "MeshAgentsOnWebSocket",
    "MeshRestartPending",
    "MeshReloadDelayed",
    "MeshDenyListRejected",
    "MeshDenyListsDiffer",
    "MeshProblem",
    "MeshSiteUnavailable",
    "MeshSiteFailing",
    "MeshPortUnavailable",
    "MeshPortFailing",
    "MeshFileOverdue",
    "MeshAccessDiffers",
    "MeshAgentProblems",
    "MeshDenialsUnsaved",
    "MeshSharedConfig",
    "MeshSignerMissing",
    "MeshAgentOffline",
];

fn page(name: &str) -> Result<String> {
    text(&format!("docs/{name}.md"))
}

#[test]
fn installed_alerts_lead_to_their_remedies() -> Result {
    let remedies = page("ALERTS")?;
    for alert in RELEASED_ALERTS {
        let heading = format!("\n## {alert}\n");
        ensure!(remedies.contains(&heading), "{alert} has no remedy");
    }
    Ok(())
}

#[test]
fn installed_dashboards_lead_to_the_metrics() -> Result {
    ensure!(page("reference/metrics")?.contains("\n## Metrics\n"));
    Ok(())
}
