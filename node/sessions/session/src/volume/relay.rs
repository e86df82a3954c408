//! Relays SFTP between the file system of a mount and the agent. The file system never sees a connection end, so its
//! mount, the working directories in it and its open files outlast each one.
//!
//! Reads wait longer for the agent than other requests, because a failed read of a mapped file kills the program.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use bytes::BytesMut;
use mesh_io::net::Socket;
use mesh_io::tasks::Tasks;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::ServiceName;
use mesh_sftp::{HANDLES_MAX, RawPacket, SftpError, UPGRADE, relative, stays_inside};
use russh_sftp::extensions::STATVFS;
use russh_sftp::protocol::{OpenFlags, Packet};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::VolumeContext;
use crate::api::ApiFailure;
use crate::intercept::WorkloadStream;

/// The number of unanswered requests at which the file system has to wait. Each has about 64 KiB at most.
const PENDING_MAX: usize = 128;

/// The time without a byte from the agent after which a connection is lost. It sends a heartbeat each second.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// The time without a byte from the agent after which requests fail. It leaves time to connect through another proxy.
const RENEWAL_MAX: Duration = Duration::from_secs(10);

/// The longest wait for the next response of a reachable agent, whose file system may be stuck.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Longer, because the agent logs each refusal.
const REFUSED_BACKOFF_MAX: Duration = Duration::from_secs(60);

pub(super) struct SftpRelay {
    local: UnixStream,
    input: BytesMut,
    /// The unanswered requests, in order.
    pending: VecDeque<RawPacket>,
    /// Kept for the next connection, or the agent would keep their files open. The file system does not wait for them.
    closes: Vec<RawPacket>,
    /// The time of the last byte from the agent.
    received_at: Instant,
    /// The time from which requests fail instead of waiting for the agent.
    fail_at: Instant,
    /// The same for reads.
    reads_fail_at: Option<Instant>,
    /// Whether the agent has refused the last connection.
    is_refused: bool,
}

impl SftpRelay {
    pub(super) fn new(local: UnixStream) -> Self {
        Self {
            local,
            input: BytesMut::new(),
            pending: VecDeque::new(),
            closes: Vec::new(),
            received_at: Instant::now(),
            fail_at: Instant::now(),
            reads_fail_at: None,
            is_refused: false,
        }
    }

    /// Waits for bytes from the file system, which sends the first ones when it has mounted the volume. Cancel-safe.
    pub(super) async fn receive(&mut self) -> io::Result<()> {
        if self.local.read_buf(&mut self.input).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        while let Some(request) = RawPacket::split_from(&mut self.input)? {
            self.pending.push_back(request);
        }
        Ok(())
    }

    /// Runs until the file system has exited.
    pub(super) async fn run(
        &mut self,
        context: &VolumeContext,
        name: &ServiceName,
        uri: &str,
        connection: &mut WorkloadStream,
    ) -> io::Result<Infallible> {
        let mut closing = Tasks::new("connection of a volume");
        loop {
            let ended = self.exchange(&mut connection.socket, &context.moved).await;
            self.fail_at = self.received_at + RENEWAL_MAX;
            if ended.is_err() {
                // The agent may have executed a change, so it cannot be repeated.
                self.fail_unless(is_repeatable).await?;
                self.while_disconnected(sleep(BACKOFF_FIRST)).await?;
            }
            let old = std::mem::replace(connection, self.reconnect(context, name, uri).await?);
            closing.reap_ended();
            closing.spawn(async { drop(old.close().await) });
        }
    }

    /// Relays on one connection. After `Ok`, the agent has executed none of the pending requests.
    async fn exchange(&mut self, agent: &mut Box<dyn Socket>, moved: &Notify) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(agent);
        let (mut input, mut output) = (BytesMut::new(), BytesMut::new());
        let mut moved = pin!(moved.notified());
        let (mut sent, mut must_write, mut is_closing) = (0_usize, false, false);
        self.pending.extend(self.closes.drain(..));
        self.received_at = Instant::now();
        let mut progress_at = Instant::now();
        loop {
            if sent == 0 {
                progress_at = Instant::now();
            } else if progress_at.elapsed() > RESPONSE_TIMEOUT {
                self.fail_reads().await?;
                self.fail_unless(RawPacket::is_read).await?;
                return Err(ErrorKind::TimedOut.into());
            }
            while !is_closing && let Some(request) = self.pending.get(sent) {
                output.extend_from_slice(&request.bytes);
                (sent, must_write) = (sent + 1, true);
            }
            let has_room = self.pending.len() < PENDING_MAX;
            let lost_at = self.received_at + SILENCE_MAX;
            let shuts_down = is_closing;
            tokio::select! {
                biased;
                () = &mut moved, if !is_closing => (is_closing, must_write) = (true, true),
                written = async {
                    writer.write_all_buf(&mut output).await?;
                    if shuts_down { writer.shutdown().await } else { writer.flush().await }
                }, if must_write => {
                    written?;
                    must_write = false;
                }
                received = self.receive(), if has_room => received?,
                read = reader.read_buf(&mut input) => {
                    // TLS reports an error instead if a proxy has ended the stream.
                    if read? == 0 {
                        let _ = tokio::time::timeout(BACKOFF_FIRST, writer.shutdown()).await;
                        return Ok(());
                    }
                    self.deliver_all(&mut input, &mut sent, &mut progress_at).await?;
                }
                () = sleep_until(lost_at) => return Err(ErrorKind::TimedOut.into()),
            }
        }
    }

    /// Delivers the complete responses in `input`. `sent` counts the requests that still have none.
    async fn deliver_all(
        &mut self,
        input: &mut BytesMut,
        sent: &mut usize,
        progress_at: &mut Instant,
    ) -> io::Result<()> {
        while let Some(response) = RawPacket::split_from(input)? {
            *sent = sent.checked_sub(1).ok_or(ErrorKind::InvalidData)?;
            self.deliver(&response).await?;
            *progress_at = Instant::now();
        }
        if self.pending.is_empty() {
            self.reads_fail_at = None;
        }
        self.received_at = Instant::now();
        Ok(())
    }

    async fn deliver(&mut self, response: &RawPacket) -> io::Result<()> {
        let request = self
            .pending
            .pop_front_if(|request| request.id == response.id)
            .ok_or(ErrorKind::InvalidData)?;
        self.reads_fail_at = None;
        // A link from the agent must not lead to the developer's own files.
        if let Ok(Packet::ReadLink(link)) = request.decode()
            && !is_safe_link(&link.path, response)
        {
            return self
                .local
                .write_all(&SftpError::DENIED.response(request.id))
                .await;
        }
        self.local.write_all(&response.bytes).await
    }

    async fn reconnect(
        &mut self,
        context: &VolumeContext,
        name: &ServiceName,
        uri: &str,
    ) -> io::Result<WorkloadStream> {
        let mut failures = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let mut refusals = Backoff::new(BACKOFF_FIRST, REFUSED_BACKOFF_MAX);
        let mut is_reported = false;
        loop {
            let attempt = Box::pin(WorkloadStream::upgrade(&context.api, uri, UPGRADE));
            let attempt = self.while_disconnected(attempt).await?;
            self.is_refused = matches!(attempt, Err(ApiFailure::Final(_)));
            let (why, patience, pause) = match attempt {
                Ok((connection, _)) => {
                    if is_reported {
                        context.warn(format!(
                            "volume {name} was interrupted, and is available again"
                        ));
                    }
                    return Ok(connection);
                }
                Err(ApiFailure::Temporary(why)) => (why, SILENCE_MAX, failures.next_delay()),
                Err(ApiFailure::Final(why)) => (why, Duration::ZERO, refusals.next_delay()),
            };
            let now = Instant::now();
            self.fail_at = self.fail_at.min(now + patience);
            if self.fail_at <= now && !std::mem::replace(&mut is_reported, true) {
                context.warn(format!("volume {name} is unavailable: {why}"));
            }
            self.while_disconnected(sleep(pause)).await?;
        }
    }

    /// Runs `work`. Meanwhile, reads wait until `reads_fail_at`, and other requests until `fail_at`.
    async fn while_disconnected<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = pin!(work);
        loop {
            let (pending, fail_at) = (self.pending.len(), self.fail_at);
            let reads = self
                .pending
                .iter()
                .filter(|request| request.is_read())
                .count();
            if reads > 0 && self.is_refused {
                self.reads_fail_at = Some(Instant::now());
            } else if reads > 0 && self.reads_fail_at.is_none() {
                self.reads_fail_at = Some(Instant::now() + RESPONSE_TIMEOUT);
            }
            tokio::select! {
                output = &mut work => return Ok(output),
                () = mesh_io::tasks::sleep_until(self.reads_fail_at), if reads > 0 => self.fail_reads().await?,
                () = sleep_until(fail_at), if pending > reads => self.fail_unless(RawPacket::is_read).await?,
                received = self.receive(), if pending < PENDING_MAX => received?,
            }
        }
    }

    async fn fail_reads(&mut self) -> io::Result<()> {
        for request in std::mem::take(&mut self.pending) {
            if request.is_read() {
                self.local
                    .write_all(&SftpError::Io.response(request.id))
                    .await?;
            } else {
                self.pending.push_back(request);
            }
        }
        Ok(())
    }

    /// Fails all requests but those that `keeps` selects.
    async fn fail_unless(&mut self, keeps: fn(&RawPacket) -> bool) -> io::Result<()> {
        for request in std::mem::take(&mut self.pending) {
            if keeps(&request) {
                self.pending.push_back(request);
            } else if matches!(request.decode(), Ok(Packet::Close(_)))
                && self.closes.len() < HANDLES_MAX
            {
                self.closes.push(request);
            } else {
                self.local
                    .write_all(&SftpError::Io.response(request.id))
                    .await?;
            }
        }
        Ok(())
    }
}

/// Returns whether a request changes neither the volume nor the position of a listing.
fn is_repeatable(request: &RawPacket) -> bool {
    use Packet::{Close, Extended, Fstat, Init, Lstat, Open, OpenDir, Read, ReadLink, Stat};
    match request.decode() {
        Ok(Open(open)) => OpenFlags::READ.contains(open.pflags),
        Ok(Extended(extended)) => extended.request == STATVFS,
        other => matches!(
            other,
            Ok(Init(_)
                | OpenDir(_)
                | Close(_)
                | Read(_)
                | Stat(_)
                | Lstat(_)
                | Fstat(_)
                | ReadLink(_))
        ),
    }
}

fn is_safe_link(link: &str, response: &RawPacket) -> bool {
    match (relative(link), response.decode()) {
        (Ok(link), Ok(Packet::Name(name))) => name
            .files
            .iter()
            .all(|target| stays_inside(link, Path::new(&target.filename))),
        (_, other) => matches!(other, Ok(Packet::Status(_))),
    }
}

#[cfg(test)]
mod tests {
    use mesh_sftp::encode;
    use russh_sftp::protocol::{File, Name, ReadLink};

    use super::*;

    #[tokio::test]
    async fn links_to_local_files_never_reach_the_kernel() {
        let (near, mut local) = UnixStream::pair().unwrap();
        let (mut socket, mut agent) = mesh_io::net::pipe::pair();
        let mut relay = SftpRelay::new(near);
        for id in 1..=3 {
            local
                .write_all(&encode(Packet::ReadLink(ReadLink {
                    id,
                    path: "/dir/link".into(),
                })))
                .await
                .unwrap();
            relay.receive().await.unwrap();
        }
        let link = |id, target: &str| {
            encode(Packet::Name(Name {
                id,
                files: vec![File::dummy(target)],
            }))
        };
        agent
            .write_all(&[link(1, "../file"), link(2, "../../file"), link(4, "/file")].concat())
            .await
            .unwrap();
        let error = relay
            .exchange(&mut socket, &Notify::new())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        drop(relay);
        let mut received = Vec::new();
        local.read_to_end(&mut received).await.unwrap();
        assert_eq!(
            received,
            [link(1, "../file"), SftpError::DENIED.response(2)].concat()
        );
    }
}
