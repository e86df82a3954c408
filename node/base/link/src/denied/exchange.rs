//! Merges the deny list with that of another node. [`mesh_proto::wire::denials`] has the order of the messages.

use std::time::Duration;

use mesh_io::live::Live;
use mesh_proto::denials::{SIGNED_MAX, Scope, Summary, UNSIGNED_MAX};
use mesh_proto::wire::denials::{DenialFrame, DenialStatus, DenialStorage};
use mesh_proto::wire::{Answer, Open, OpenControl, Opened};
use tokio::time::{sleep, timeout};

use super::Denials;
use crate::connect::FrameStream;
use crate::log_target;
use crate::quic::{Connection, frames};

/// The time limit of an exchange. What has arrived until then counts, so a slow link makes progress with each attempt.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The wait after a change of the own list. The other node usually receives the same change meanwhile.
const SETTLE: Duration = Duration::from_secs(1);

/// The pause after an exchange, which bounds the work that the announcements of one node can cause.
const PAUSE: Duration = Duration::from_millis(100);

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Why an exchange has failed, for the log.
type ExchangeError = Box<dyn std::error::Error + Send + Sync>;

/// Enforces the received records, also if the exchange is cancelled.
struct CommitGuard<'a>(&'a Denials);

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        self.0.commit();
    }
}

impl Denials {
    /// Returns the status that a node with this scope receives.
    pub fn status_for(&self, scope: Scope) -> DenialStatus {
        let mut status = *self.status.now();
        if scope == Scope::Signed {
            status.digests.unsigned = None;
            // Agents do not act on it, and each change would cost a frame to every one of them.
            status.storage = DenialStorage::Saved;
        }
        status
    }

    /// Opens an exchange whenever the `announced` list of the node at the other end of `connection` differs. Calls
    /// `merged` each time when this node has all that the other one has announced, and can take. Never completes.
    pub async fn follow(
        &self,
        connection: &Connection,
        announced: &Live<Option<DenialStatus>>,
        merged: impl Fn(),
    ) {
        let mut their_changes = announced.changes();
        let mut own_changes = self.status.changes();
        loop {
            their_changes.mark_unchanged();
            own_changes.mark_unchanged();
            if let Some(theirs) = *announced.now() {
                let own = *self.status.now();
                // The other node must learn that its list can be trusted again, even if both are empty.
                let is_lost = [own, theirs].map(|status| status.storage == DenialStorage::Lost);
                if !own.digests.matches(theirs.digests) || is_lost[0] != is_lost[1] {
                    if !Box::pin(self.exchange(connection, self.scope())).await {
                        sleep(RETRY_INTERVAL).await;
                        continue;
                    }
                    merged();
                    sleep(PAUSE).await;
                } else {
                    merged();
                }
            }
            tokio::select! {
                biased;
                () = their_changes.changed() => {}
                () = own_changes.changed() => {
                    let _ = timeout(SETTLE, their_changes.changed()).await;
                }
            }
        }
    }

    /// Opens one exchange. Returns whether it was complete.
    pub async fn exchange(&self, connection: &Connection, scope: Scope) -> bool {
        let exchanged = async {
            let open = frames::encode(&Open::Control(OpenControl::for_denials()))?;
            let (mut stream, answer) = FrameStream::request(connection, &open).await?;
            if !matches!(answer, Answer::Opened(opened) if opened.exchanges_denials()) {
                return Err("its version has no deny list of the cluster".into());
            }
            self.send_summary(&mut stream, scope).await?;
            let (theirs, is_lost) = receive_summary(&mut stream).await?;
            let scope = scope.min(theirs.scope);
            self.receive_records(&mut stream, scope, is_lost).await?;
            self.send_records(&mut stream, &theirs, scope).await?;
            stream.next::<DenialFrame>().await?;
            Ok(())
        };
        finish(exchanged).await
    }

    /// Answers a stream that has begun with [`OpenControl::for_denials`]. `scope` is what its opener may read and add.
    pub async fn serve(&self, stream: &mut FrameStream, scope: Scope) {
        let served = async {
            let opened = Answer::Opened(Opened::default().exchanging_denials());
            stream.send.write_all(&frames::encode(&opened)?).await?;
            let (theirs, is_lost) = receive_summary(stream).await?;
            let scope = scope.min(theirs.scope);
            self.send_summary(stream, scope).await?;
            self.send_records(stream, &theirs, scope).await?;
            self.receive_records(stream, scope, is_lost).await?;
            send(stream, &DenialFrame::End).await?;
            let _ = stream.send.finish();
            Ok(())
        };
        finish(served).await;
    }

    async fn send_summary(
        &self,
        stream: &mut FrameStream,
        scope: Scope,
    ) -> Result<(), ExchangeError> {
        let frame = {
            let state = &mut *self.state.lock();
            DenialFrame::Summary {
                summary: state.list.summary(scope, &state.rules),
                is_lost: state.loss.is_some(),
            }
        };
        send(stream, &frame).await
    }

    async fn send_records(
        &self,
        stream: &mut FrameStream,
        theirs: &Summary,
        scope: Scope,
    ) -> Result<(), ExchangeError> {
        let buckets = {
            let state = &mut *self.state.lock();
            state.list.buckets_to_send(theirs, scope, &state.rules)
        };
        for bucket in buckets {
            let records = self.state.lock().list.bucket(bucket);
            let mut bytes = Vec::new();
            for record in records {
                bytes.extend(frames::encode(&DenialFrame::Record(record))?);
            }
            stream.send.write_all(&bytes).await?;
        }
        send(stream, &DenialFrame::End).await
    }

    /// `is_lost` is set if the sender's own list is incomplete.
    async fn receive_records(
        &self,
        stream: &mut FrameStream,
        scope: Scope,
        is_lost: bool,
    ) -> Result<(), ExchangeError> {
        let _commit = CommitGuard(self);
        for _ in 0..=SIGNED_MAX + UNSIGNED_MAX {
            let record = match stream.next().await? {
                DenialFrame::Record(record) if record.scope() <= scope => record,
                DenialFrame::End => {
                    if !is_lost && scope == self.scope() {
                        let mut state = self.state.lock();
                        state.is_changed |= state.loss.take().is_some();
                    }
                    return Ok(());
                }
                DenialFrame::Record(_) | DenialFrame::Summary { .. } => break,
            };
            // During a rotation, the sender may trust a CA that this node does not. A full list is a problem of its own.
            if let Err(error) = self.state.lock().insert(record) {
                tracing::debug!(target: log_target::REVOCATION, %error, "skipped a record of another node");
            }
            // The check of a signature takes long.
            tokio::task::coop::consume_budget().await;
        }
        Err("it has sent records that it may not send".into())
    }
}

async fn send(stream: &mut FrameStream, frame: &DenialFrame) -> Result<(), ExchangeError> {
    Ok(stream.send.write_all(&frames::encode(frame)?).await?)
}

async fn receive_summary(stream: &mut FrameStream) -> Result<(Summary, bool), ExchangeError> {
    match stream.next().await? {
        DenialFrame::Summary { summary, is_lost } => Ok((summary, is_lost)),
        DenialFrame::Record(_) | DenialFrame::End => Err("it has sent no summary".into()),
    }
}

async fn finish(exchange: impl Future<Output = Result<(), ExchangeError>>) -> bool {
    let result = timeout(EXCHANGE_TIMEOUT, exchange).await;
    let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
    if let Err(error) = &result {
        tracing::debug!(target: log_target::REVOCATION, %error, "an exchange of deny lists has failed");
    }
    result.is_ok()
}
