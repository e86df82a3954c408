//! The steps that tell a bad line from a slow program: the agent's link, and the times of a site's requests.

use std::time::Duration;

use mesh_api::admin_api::StepState;
use mesh_config::{Site, SiteScheme};
use mesh_proto::wire::measured::{LinkQuality, OnwardPath};

use crate::context::metrics::request_times::RequestTimes;
use crate::report::ProxyReporter;
use crate::report::steps::Steps;
use crate::router::{JournalEntry, NextHop};

/// A link gets a warning from this loss or this round-trip time.
const HIGH_LOSS_RATIO: f64 = 0.02;
const HIGH_RTT: Duration = Duration::from_millis(300);

/// A site gets a warning from this mean time.
const SLOW_REQUEST: Duration = Duration::from_millis(500);

/// Reports the link of the agent that has answered. `onward` is from the answer of another proxy.
pub(super) fn explain_link(steps: &mut Steps, tried: &[JournalEntry], onward: Option<OnwardPath>) {
    let Some(JournalEntry::NextHop { hop, failure: None }) = tried.last() else {
        return;
    };
    let link = match (hop, onward) {
        (NextHop::Agent(connection), _) if !connection.agent.is_cluster() => connection.link(),
        (_, Some(onward)) => onward.link,
        (_, None) => return,
    };
    let found = format!(
        "from the agent: {}; to the agent: {}",
        describe(link.from_agent),
        describe(link.to_agent)
    );
    let is_lossy = |quality: LinkQuality| quality.loss_ratio() >= Some(HIGH_LOSS_RATIO);
    if link.rtt >= HIGH_RTT || is_lossy(link.from_agent) || is_lossy(link.to_agent) {
        let remedy = "the link is slow or loses packets: check the agent's network, and `mesh streams` for transfers that fill it";
        steps.add("link", StepState::Warning, found, Some(remedy.into()));
    } else {
        steps.ok("link", found);
    }
    steps.took(link.rtt);
}

fn describe(quality: LinkQuality) -> String {
    let loss = quality
        .loss_ratio()
        .map(|ratio| format!("{:.1}%", ratio * 100.0));
    let rate = quality
        .bytes_per_second
        .map(|rate| format!("about {:.2} Mbit/s", f64::from(rate) * 8e-6));
    let [loss, rate] = [loss, rate].map(|text| text.unwrap_or_else(|| "unknown".to_owned()));
    format!("loss {loss}, rate {rate}")
}

impl ProxyReporter {
    /// Reports the latest requests of a site. It sends none, because even a GET can have side effects.
    pub(super) fn explain_time(&self, steps: &mut Steps, site: &Site) {
        let outcomes = self.env.metrics.site_outcomes(&site.label);
        let Some(summary) = outcomes.and_then(|outcomes| outcomes.times.summary()) else {
            let (found, remedy) = if site.scheme == SiteScheme::Passthrough {
                (
                    "unknown, because the proxy cannot see the requests of a passthrough site",
                    None,
                )
            } else {
                (
                    "unknown, because this proxy has forwarded no request of the site",
                    Some("request the URL through this proxy, and repeat the command".into()),
                )
            };
            return steps.add("time", StepState::Ok, found, remedy);
        };
        let mean = summary.mean;
        let [wait, tunnel, app, undivided, body, slowest] = [
            mean.wait,
            mean.tunnel,
            mean.app,
            mean.undivided,
            mean.body,
            summary.slowest,
        ]
        .map(|time| format!("{:.1}ms", time.as_secs_f64() * 1000.0));
        let rest = if mean.undivided.is_zero() {
            String::new()
        } else {
            format!(", upload or application {undivided}")
        };
        let requests = match summary.requests {
            1 => "1 request".to_owned(),
            count => format!("mean of {count} requests, slowest {slowest}, last"),
        };
        let age = humantime::format_duration(Duration::from_secs(summary.age.as_secs()));
        let found = format!(
            "waiting {wait}, tunnel {tunnel}, application {app}{rest}, body {body} ({requests} {age} ago)"
        );
        if mean.total() < SLOW_REQUEST {
            steps.ok("time", found);
        } else {
            let link = steps.list.iter().rfind(|step| step.step == "link");
            let has_bad_link = link.is_some_and(|step| step.state == StepState::Warning);
            steps.add(
                "time",
                StepState::Warning,
                found,
                Some(remedy(&mean, has_bad_link).into()),
            );
        }
        steps.took(mean.total());
    }
}

fn remedy(mean: &RequestTimes, has_bad_link: bool) -> &'static str {
    let longest = mean.wait.max(mean.tunnel).max(mean.app).max(mean.undivided);
    if mean.body > longest {
        "responses begin quickly, but their bodies take long: compare sent_bytes and duration_ms in the access log with the rate of the link; if the link is faster, the application or the client is slow"
    } else if longest == mean.wait {
        "requests wait at the proxy: check the access log for slow uploads and failed dials, then requests_max and the login service"
    } else if longest == mean.tunnel {
        "the tunnel is slow: check the network between this proxy and the agent"
    } else if has_bad_link {
        "check the link first: lost and delayed packets can count as time of the application"
    } else if longest == mean.undivided {
        "the rate of the link was unknown: compare received_bytes in the access log with the bandwidth of the agent's network"
    } else {
        "the application is slow: app_ms in the access log shows for which paths"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_application_is_blamed_only_behind_a_good_link() {
        for (millis, has_bad_link, expected) in [
            ([900, 1, 1, 0], true, "requests wait"),
            ([1, 900, 1, 0], false, "the tunnel is slow"),
            ([1, 1, 900, 0], false, "the application is slow"),
            ([1, 1, 900, 0], true, "check the link"),
            ([1, 1, 1, 900], false, "the rate"),
        ] {
            let [wait, tunnel, app, undivided] = millis.map(Duration::from_millis);
            let mean = RequestTimes {
                wait,
                tunnel,
                app,
                undivided,
                body: Duration::ZERO,
            };
            assert!(remedy(&mean, has_bad_link).starts_with(expected));
        }
    }
}
