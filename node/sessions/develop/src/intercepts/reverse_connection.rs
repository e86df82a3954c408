//! One reverse connection, from its upgrade to the session's answer to `CONNECT`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mesh_api::workload::read_head;
use mesh_io::changes::Watcher;
use mesh_io::net::Socket;
use mesh_proto::intercept::{ANSWER_TIMEOUT, EndReason};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

use super::Intercepts;
use super::reverse_connection_pool::{ConnectError, Intercept};
use crate::log_target;

/// The longest reason of a refusal, in bytes.
const REASON_BYTES_MAX: usize = 1024;

/// How long requests may continue after a session has ended its intercept. The operator cannot end them any more.
const END_GRACE: Duration = Duration::from_secs(10);

/// Counts as a connection of its intercept until it is dropped.
#[derive(Debug)]
pub(crate) struct ReverseConnection {
    registry: Arc<Intercepts>,
    pub(crate) intercept: Arc<Intercept>,
    skips: Watcher,
    port: u16,
}

impl ReverseConnection {
    pub(super) fn new(registry: Arc<Intercepts>, intercept: Arc<Intercept>, port: u16) -> Self {
        let skips = intercept.skips.watch();
        Self {
            registry,
            intercept,
            skips,
            port,
        }
    }

    /// Waits for a request, and passes `socket` to it if the session accepts. Otherwise returns the socket, which the
    /// caller must close. The session then opens another connection, which shows that it responds, or reports to it
    /// why the intercept has ended.
    pub(crate) async fn serve(
        &mut self,
        mut socket: Box<dyn Socket>,
        leaving: &CancellationToken,
    ) -> Option<Box<dyn Socket>> {
        let request = tokio::select! {
            biased;
            () = leaving.cancelled() => None,
            () = self.intercept.ended.cancelled() => None,
            () = self.skips.changed() => None,
            // A session sends nothing on an idle connection but its end.
            _ = socket.read_u8() => None,
            request = self.intercept.offer() => request.ok(),
        };
        let Some(request) = request else {
            return Some(socket);
        };
        // The request has a timer too, but its caller may disconnect earlier.
        match tokio::time::timeout(ANSWER_TIMEOUT, self.connect(&mut socket)).await {
            Ok(Ok(Ok(()))) => return request.send(Ok(socket)).err()?.ok(),
            Ok(Ok(Err(refused))) => drop(request.send(Err(refused))),
            Ok(Err(error)) => {
                tracing::debug!(target: log_target::WORKLOAD, %error, "a reverse connection failed");
            }
            Err(_) => self
                .registry
                .missed(|rule| super::is_same_session(rule, &self.intercept.rule)),
        }
        Some(socket)
    }

    /// Completes when the connection must end although it is in use.
    pub(crate) async fn cut(&self) {
        self.intercept.ended.cancelled().await;
        match self.intercept.end_reason.get() {
            Some(EndReason::Session) => tokio::time::sleep(END_GRACE).await,
            // The deadline of the drain applies.
            Some(EndReason::Shutdown) => std::future::pending().await,
            _ => {}
        }
    }

    async fn connect(&self, socket: &mut Box<dyn Socket>) -> io::Result<Result<(), ConnectError>> {
        let authority = format!("{}:{}", self.intercept.rule.service, self.port);
        let request = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n\r\n");
        socket.write_all(request.as_bytes()).await?;
        socket.flush().await?;
        let head = read_head(socket).await?;
        let mut headers = [httparse::EMPTY_HEADER; 16];
        let mut response = httparse::Response::new(&mut headers);
        response.parse(head.as_bytes()).map_err(io::Error::other)?;
        if response.code == Some(200) {
            return Ok(Ok(()));
        }
        let length = response
            .headers
            .iter()
            .find(|header| header.name.eq_ignore_ascii_case("content-length"))
            .and_then(|header| str::from_utf8(header.value).ok()?.parse().ok());
        let mut reason = vec![0; REASON_BYTES_MAX.min(length.unwrap_or(0))];
        socket.read_exact(&mut reason).await?;
        Ok(Err(ConnectError::Refused(
            String::from_utf8_lossy(&reason).into_owned(),
        )))
    }
}

impl Drop for ReverseConnection {
    fn drop(&mut self) {
        self.registry
            .update(|table, now| table.close(now, self.intercept.id));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use mesh_io::clock::WallClock;
    use mesh_io::net::pipe;
    use mesh_pool::metrics::AgentMetrics;
    use mesh_proto::actor::UserAttributes;
    use mesh_proto::intercept::InterceptRule;
    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep, timeout};

    use super::*;
    use crate::intercepts::split::Session as _;

    const ACCEPTS: &str = "HTTP/1.1 200 OK\r\n\r\n!";

    struct Fixture {
        registry: Arc<Intercepts>,
        leaving: CancellationToken,
        tasks: JoinSet<()>,
    }

    impl Fixture {
        fn new() -> Self {
            let metrics = AgentMetrics::new(&prometheus::Registry::new()).unwrap();
            Self {
                registry: Intercepts::new(WallClock::system(), metrics),
                leaving: CancellationToken::new(),
                tasks: JoinSet::new(),
            }
        }

        /// Opens a connection on which the session sends `answer` and closes. With `None`, it hangs.
        async fn open(&mut self, answer: Option<&'static str>) -> Arc<Intercept> {
            let rule =
                InterceptRule::new("web".parse().unwrap(), "alice-00000000".parse().unwrap());
            let mut connection = self.registry.open(&rule, UserAttributes::NONE, 80).unwrap();
            let (intercept, leaving) = (connection.intercept.clone(), self.leaving.clone());
            let (agent, mut session) = pipe::pair();
            self.tasks
                .spawn(async move { drop(connection.serve(agent, &leaving).await) });
            self.tasks.spawn(async move {
                let Ok(head) = read_head(&mut session).await else {
                    return;
                };
                assert_eq!(head, "CONNECT web:80 HTTP/1.1\r\nHost: web:80\r\n\r\n");
                match answer {
                    Some(answer) => session.write_all(answer.as_bytes()).await.unwrap(),
                    None => std::future::pending().await,
                }
            });
            self.connections().await;
            intercept
        }

        /// Returns the number of connections after all tasks have run.
        async fn connections(&self) -> u64 {
            sleep(Duration::from_millis(1)).await;
            self.registry
                .reports()
                .remove(0)
                .activity
                .unwrap()
                .connections
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_connections_are_retried_but_refusals_are_not() {
        let mut fixture = Fixture::new();
        let intercept = fixture.open(Some(ACCEPTS)).await;
        for answer in [
            "",
            "nonsense\r\n\r\n",
            "HTTP/1.1 502 Bad Gateway\r\nContent-Length: 2\r\n\r\nno",
        ] {
            fixture.open(Some(answer)).await;
        }
        assert_eq!(
            intercept.connect().await.err(),
            Some(ConnectError::Refused("no".into()))
        );
        assert_eq!(
            intercept.connect().await.unwrap().read_u8().await.unwrap(),
            b'!'
        );
        assert_eq!(intercept.counts(), [1, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_session_is_skipped_until_it_connects_again() {
        let mut fixture = Fixture::new();
        let intercept = fixture.open(None).await;
        for _ in 0..3 {
            fixture.open(None).await;
        }
        let start = Instant::now();
        // The first caller gives up, and the second one waits only for the rest of the time.
        assert!(
            timeout(Duration::from_secs(1), intercept.connect())
                .await
                .is_err()
        );
        for _ in 0..2 {
            assert_eq!(
                intercept.connect().await.err(),
                Some(ConnectError::Unanswered)
            );
            assert_eq!(start.elapsed().as_secs(), ANSWER_TIMEOUT.as_secs());
        }
        assert_eq!(
            fixture.connections().await,
            1,
            "only the second CONNECT is open"
        );
        fixture.open(Some(ACCEPTS)).await;
        assert!(intercept.connect().await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_while_idle_connections_move_to_another_proxy() {
        let mut fixture = Fixture::new();
        let intercept = fixture.open(None).await;
        std::mem::take(&mut fixture.leaving).cancel();
        assert_eq!(fixture.connections().await, 0);
        let (connected, _) = tokio::join!(intercept.connect(), fixture.open(Some(ACCEPTS)));
        assert!(connected.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn end_releases_requests_and_cuts_connections() {
        for (reason, cut_after) in [
            (EndReason::Session, Some(10)),
            (EndReason::Config, Some(0)),
            (EndReason::Shutdown, None),
        ] {
            let mut fixture = Fixture::new();
            let intercept = fixture.open(None).await;
            let in_use = fixture
                .registry
                .open(&intercept.rule, UserAttributes::NONE, 80)
                .unwrap();
            let mut waiting = std::pin::pin!(intercept.connect());
            assert!(waiting.as_mut().now_or_never().is_none());
            fixture
                .registry
                .update(|table, _| table.end(&intercept.rule, reason));
            assert_eq!(
                waiting.now_or_never().unwrap().err(),
                Some(ConnectError::Unanswered)
            );
            let start = Instant::now();
            let cut = timeout(END_GRACE * 2, in_use.cut()).await.ok();
            assert_eq!(cut.map(|()| start.elapsed().as_secs()), cut_after);
            assert_eq!(fixture.registry.metrics.intercepts.get(), 0);
        }
    }
}
