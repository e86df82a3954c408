//! Probes of the MTU.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::pair_over;
use super::path::{RTT, sockets};
use crate::transport::Limits;

#[tokio::test(start_paused = true)]
async fn a_probe_that_is_larger_than_the_window_delays_no_data() {
    for wait in (1..8).map(|quarters| quarters * RTT / 4) {
        let pair = pair_over(sockets(&Arc::default(), &Arc::default()), Limits::FOR_TESTS).await;
        sleep(wait).await;
        assert!(pair.proxy.stats().path.sent_plpmtud_probes > 0);
        let began = Instant::now();
        let (mut send, _recv) = pair.proxy.open_bi().await.expect("open");
        send.write_all(&[7; 500]).await.expect("open");
        pair.agent.accept_bi().await.expect("open");
        assert_eq!(began.elapsed(), RTT / 2, "after {wait:?}");
    }
}
