//! Users keep the alert rules and dashboards that they have installed, so the pages that those name must remain.

use anyhow::ensure;
use mesh_harness::Result;

use crate::monitoring::support::text;

/// The alerts of commit 12e6b3f, which link to the page `OPERATIONS`. In later rules, they link to `ALERTS`.
const FIRST_ALERTS: &[&str] = &[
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
];

/// The alerts that 0.1.0 to 0.6.0 have added.
const LATER_ALERTS: &[&str] = &[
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
    for alert in FIRST_ALERTS.iter().chain(LATER_ALERTS) {
        let heading = format!("\n## {alert}\n");
        ensure!(remedies.contains(&heading), "{alert} has no remedy");
    }
    let pointers = page("OPERATIONS")?;
    for alert in FIRST_ALERTS {
        let anchor = alert.to_lowercase();
        let pointer = format!("<a id=\"{anchor}\"></a>[{alert}](ALERTS.md#{anchor})");
        ensure!(pointers.contains(&pointer), "{pointer} is missing");
    }
    Ok(())
}

/// The dashboard of commit 12e6b3f names the page `OPERATIONS`, and those of 0.1.0 and 0.2.0 name `MONITORING`.
#[test]
fn installed_dashboards_lead_to_the_metrics() -> Result {
    for name in ["OPERATIONS", "MONITORING"] {
        ensure!(
            page(name)?.contains("](reference/metrics.md#metrics)"),
            "{name} has no link to the metrics"
        );
    }
    ensure!(page("reference/metrics")?.contains("\n## Metrics\n"));
    Ok(())
}
