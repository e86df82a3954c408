//! The login without a browser (RFC 8628): the person enters a code on another device, while this one polls.

use std::time::Duration;

use mesh_api::sso::{DeviceStart, Proof};
use mesh_io::throttle::Throttle;
use tokio::time::{Instant, sleep};

use super::browser::provider_url;
use super::signer::{Answer, ProofRequest, Signer};
use super::site::foreign;
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::remark;

/// The bounds of the time between two requests, in seconds.
const INTERVAL_SECS_MIN: u64 = 1;
const INTERVAL_SECS_MAX: u64 = 60;

/// RFC 8628, section 3.5.
const SLOW_DOWN_SECS: u64 = 5;

/// The longest wait for the person, in seconds.
const WAIT_SECS_MAX: u64 = 30 * 60;

/// `request` creates the request that is repeated until the person has answered.
pub(super) async fn login<R: ProofRequest>(
    signer: &Signer,
    request: impl FnOnce(Proof) -> R,
) -> Result<R::Output, CliError> {
    let start: DeviceStart = signer.start(true).await?;
    let url = start.verification_uri_complete.as_ref();
    // The text is printed, because the parsed address has no fragment.
    let url = url.unwrap_or(&start.verification_uri);
    provider_url(url)?;
    remark(&format!(
        "to log in to {}, open this address on any device, and enter or confirm the code {}\n{url}\n",
        signer.cluster,
        foreign(&start.user_code)
    ));
    let until = Instant::now() + Duration::from_secs(start.expires_in.min(WAIT_SECS_MAX));
    let mut interval_secs = start.interval.clamp(INTERVAL_SECS_MIN, INTERVAL_SECS_MAX);
    let request = request(Proof::DeviceCode(start.device_code));
    let mut warnings = Throttle::every(Duration::from_secs(60));
    while Instant::now() < until {
        sleep(Duration::from_secs(interval_secs)).await;
        match signer.finish(&request).await? {
            Answer::Finished(finished) => return Ok(finished),
            Answer::Pending(pending) if pending.slow_down => {
                interval_secs = (interval_secs + SLOW_DOWN_SECS).min(INTERVAL_SECS_MAX);
            }
            Answer::Pending(_) => {}
            Answer::Interrupted(why) => {
                if warnings.should_report(()) {
                    remark(&format!("warning: still waiting after an error: {why}\n"));
                }
            }
        }
    }
    Err(failed(
        "the code has expired before it was confirmed: run the command again",
    ))
}
