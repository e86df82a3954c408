//! The connection to one member of the cluster at a time.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use certs::describe_pem_error;
use etcd_client::{
    Certificate, Client, ConnectOptions, Error, GetOptions, GetResponse, Identity, KeyValue,
    TlsOptions,
};
use mesh_files::read::FileKinds;
use mesh_files::text::{EncodingError, decode_pem, decode_text};
use parking_lot::{Mutex, MutexGuard};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::failure::{AttemptError, classify};
use super::to_revision;
use crate::log_target;
use crate::{Entry, EtcdUrl, Password, StoreError, TlsFiles};

/// The time for connecting to one member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for one attempt, including connecting. An election takes up to two seconds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for all attempts of one request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before members are tried again that respond, but cannot serve requests at the moment.
const BUSY_WAIT: Duration = Duration::from_millis(100);
/// The interval of keepalives on a connection in use. etcd closes connections that send them more
/// often than every five seconds.
const PROBE_INTERVAL: Duration = Duration::from_secs(6);
/// The time for the response to a keepalive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum size of a file with certificates, a key or a password, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The cluster, and the connection to its current member.
pub(super) struct EtcdConnection {
    url: EtcdUrl,
    options: ConnectOptions,
    current: Mutex<CurrentMember>,
    pub(super) closed: CancellationToken,
}

/// The member that receives requests.
#[derive(Default)]
struct CurrentMember {
    /// The index of the member in the URL, modulo the number of members. Each failure increments it.
    member: usize,
    client: Option<Client>,
}

/// The result of a successful request.
pub(super) struct Completed<T> {
    pub(super) response: T,
    /// An earlier attempt may have made the change already.
    pub(super) maybe_done_before: bool,
}

impl fmt::Debug for EtcdConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The options contain the password.
        fmt::Display::fmt(&self.url, f)
    }
}

impl EtcdConnection {
    pub(super) async fn new(url: &EtcdUrl) -> Result<Self, StoreError> {
        let mut options = ConnectOptions::new()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_keep_alive(PROBE_INTERVAL, PROBE_TIMEOUT)
            .with_keep_alive_while_idle(false)
            // A member that is separated from the majority must not return outdated data.
            .with_require_leader(true)
            .with_auto_token_refresh(true);
        if let Some(user) = &url.user {
            let password = match &url.password {
                Password::None => String::new(),
                Password::Text(password) => password.clone(),
                Password::File(path) => read_password(path).await?,
            };
            options = options.with_user(user, password);
        }
        if let Some(files) = &url.tls {
            options = options.with_tls(read_tls(files).await?);
        }
        Ok(Self {
            url: url.clone(),
            options,
            current: Mutex::default(),
            closed: CancellationToken::new(),
        })
    }

    /// Returns the key in etcd, with the prefix.
    pub(super) fn full_key(&self, key: &str) -> String {
        format!("{}{key}", self.url.prefix)
    }

    /// Returns the key without the prefix; `None` if it is outside the prefix or not UTF-8.
    pub(super) fn relative_key(&self, key: &[u8]) -> Option<String> {
        let key = key.strip_prefix(self.url.prefix.as_bytes())?;
        std::str::from_utf8(key).ok().map(str::to_owned)
    }

    pub(super) fn entry(&self, kv: &KeyValue) -> Option<Entry> {
        Some(Entry {
            key: self.relative_key(kv.key())?,
            value: Bytes::copy_from_slice(kv.value()),
            created: to_revision(kv.create_revision()),
            modified: to_revision(kv.mod_revision()),
        })
    }

    /// Reads a key or a range. `key` includes the prefix.
    pub(super) async fn get(
        &self,
        key: &[u8],
        options: &GetOptions,
    ) -> Result<GetResponse, StoreError> {
        self.read(|client| async move { client.kv_client().get(key, Some(options.clone())).await })
            .await
    }

    /// Sends a request that can safely be repeated.
    pub(super) async fn read<T, F: Future<Output = Result<T, Error>>>(
        &self,
        work: impl Fn(Client) -> F,
    ) -> Result<T, StoreError> {
        match self.write(work).await {
            Ok(done) => Ok(done.response),
            Err(StoreError::Unreachable { what, .. }) => Err(StoreError::unreachable(what)),
            Err(error) => Err(error),
        }
    }

    /// Sends a request to one member after the other, until one succeeds or `REQUEST_TIMEOUT` has
    /// passed. Each member is tried once; further rounds follow only if one of them responded.
    pub(super) async fn write<T, F: Future<Output = Result<T, Error>>>(
        &self,
        work: impl Fn(Client) -> F,
    ) -> Result<Completed<T>, StoreError> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut maybe_done_before = false;
        let mut any_responsive = false;
        // One attempt more than members, because an idle connection may have broken unnoticed.
        let mut left_in_round = self.url.endpoints.len() + 1;
        loop {
            let (member, failure) = match self.attempt(deadline, &work).await {
                Ok(response) => {
                    return Ok(Completed {
                        response,
                        maybe_done_before,
                    });
                }
                Err(failed) => failed,
            };
            let (what, is_responsive) = match failure {
                AttemptError::Final(error) => return Err(error),
                AttemptError::TryNext {
                    what,
                    maybe_done,
                    is_responsive,
                } => {
                    maybe_done_before |= maybe_done;
                    (what, is_responsive)
                }
            };
            let endpoint = self.endpoint(member);
            tracing::debug!(target: log_target::STORE, store = ?self, endpoint, what, "a member of the store failed a request");
            any_responsive |= is_responsive;
            left_in_round -= 1;
            let is_exhausted = left_in_round == 0 && !any_responsive;
            if is_exhausted || Instant::now() + BUSY_WAIT >= deadline || self.closed.is_cancelled()
            {
                return Err(StoreError::Unreachable {
                    what: format!("etcd://{endpoint}{}: {what}", self.url.prefix),
                    maybe_done: maybe_done_before,
                });
            }
            if left_in_round == 0 {
                left_in_round = self.url.endpoints.len();
                any_responsive = false;
                tokio::time::sleep(BUSY_WAIT).await;
            }
        }
    }

    /// Sends an optional request to one member, once. A failure is only logged.
    pub(super) async fn try_once<F: Future<Output = Result<(), Error>>>(
        &self,
        work: impl Fn(Client) -> F,
    ) {
        if let Err((member, failure)) = self.attempt(Instant::now() + ATTEMPT_TIMEOUT, work).await {
            let endpoint = self.endpoint(member);
            tracing::debug!(target: log_target::STORE, store = ?self, endpoint, ?failure, "a member of the store failed a cleanup request");
        }
    }

    /// Makes one attempt at the current member, until the deadline at the latest. If it fails, the
    /// next member becomes the current one.
    async fn attempt<T, F: Future<Output = Result<T, Error>>>(
        &self,
        deadline: Instant,
        work: impl Fn(Client) -> F,
    ) -> Result<T, (usize, AttemptError)> {
        let (member, client) = self.client(deadline).await?;
        self.run_on_member(member, deadline, work(client)).await
    }

    /// Returns the client of the current member. Concurrent callers connect in parallel, so that
    /// none waits for the attempts of others; the first client is kept.
    async fn client(&self, deadline: Instant) -> Result<(usize, Client), (usize, AttemptError)> {
        let (member, known) = {
            let current = self.current();
            (current.member, current.client.clone())
        };
        let was_closed = || AttemptError::Final(StoreError::unreachable("it was closed"));
        if self.closed.is_cancelled() {
            return Err((member, was_closed()));
        }
        if let Some(client) = known {
            return Ok((member, client));
        }
        let scheme = if self.url.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let endpoint = format!("{scheme}://{}", self.endpoint(member));
        let connecting = Box::pin(Client::connect([endpoint], Some(self.options.clone())));
        let mut result = self.run_on_member(member, deadline, connecting).await;
        if let Err((_, AttemptError::TryNext { maybe_done, .. })) = &mut result {
            // Only the password was sent, so nothing was changed.
            *maybe_done = false;
        }
        let client = result?;
        let mut current = self.current();
        // `close` cancels the token first, and removes the client afterwards.
        if self.closed.is_cancelled() {
            return Err((member, was_closed()));
        }
        if current.member != member {
            return Ok((member, client));
        }
        Ok((member, current.client.get_or_insert(client).clone()))
    }

    /// Awaits a call with a timeout, and selects the next member if this one has failed.
    async fn run_on_member<T>(
        &self,
        member: usize,
        deadline: Instant,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, (usize, AttemptError)> {
        let until = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
        let failure = match tokio::time::timeout_at(until, call).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => classify(&error),
            Err(_) => AttemptError::timed_out(),
        };
        if matches!(failure, AttemptError::TryNext { .. }) {
            self.select_next_member(member);
        }
        Err((member, failure))
    }

    /// Returns the index of the current member.
    pub(super) fn member(&self) -> usize {
        self.current().member
    }

    /// Selects the next member, unless another caller has done so.
    pub(super) fn select_next_member(&self, member: usize) {
        let mut current = self.current();
        if current.member == member {
            current.member = member.wrapping_add(1);
            current.client = None;
        }
    }

    fn current(&self) -> MutexGuard<'_, CurrentMember> {
        self.current.lock()
    }

    fn endpoint(&self, member: usize) -> &str {
        let index = member % self.url.endpoints.len().max(1);
        self.url.endpoints.get(index).map_or("", String::as_str)
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
        self.current().client = None;
    }
}

async fn read_password(path: &Path) -> Result<String, StoreError> {
    let text = decode_text(&read_file(path).await?)
        .map_err(|error| credentials(path, &encoding_text(error)))?;
    let text = text.strip_suffix('\n').unwrap_or(&text);
    if text.is_empty() {
        return Err(credentials(path, "it has no password"));
    }
    Ok(text.to_owned())
}

async fn read_tls(files: &TlsFiles) -> Result<TlsOptions, StoreError> {
    let mut tls = TlsOptions::new();
    tls = match &files.ca {
        Some(path) => tls.ca_certificate(Certificate::from_pem(read_pem(path).await?)),
        None => tls.with_native_roots(),
    };
    if let Some((cert, key)) = &files.identity {
        let (cert, key) = (read_pem(cert).await?, read_pem(key).await?);
        let key = certs::select_key(&cert, key);
        tls = tls.identity(Identity::from_pem(cert, key));
    }
    if let Some(name) = &files.server_name {
        tls = tls.domain_name(name);
    }
    Ok(tls)
}

/// Reads a file and checks that it looks like PEM, so that the error comes before the first connection.
async fn read_pem(path: &Path) -> Result<Vec<u8>, StoreError> {
    let bytes = decode_pem(&read_file(path).await?)
        .map_err(|error| credentials(path, &encoding_text(error)))?;
    // The iterator also parses the sections that it skips, such as keys.
    if let Some(error) = CertificateDer::pem_slice_iter(&bytes).find_map(Result::err) {
        return Err(credentials(path, &describe_pem_error(&error)));
    }
    let has_begin = bytes.windows(11).any(|window| window == b"-----BEGIN ");
    if has_begin {
        Ok(bytes)
    } else {
        Err(credentials(path, "it is not PEM"))
    }
}

fn encoding_text(error: EncodingError) -> String {
    format!("it {error}; {}", error.remedy())
}

async fn read_file(path: &Path) -> Result<Vec<u8>, StoreError> {
    let file = path.to_owned();
    let read = mesh_io::disk::run_blocking(path, move || {
        Ok(mesh_files::read::read_file(
            &file,
            FILE_BYTES_MAX,
            FileKinds::Any,
        )?)
    });
    read.await
        .unwrap_or_else(Err)
        .map_err(|error: std::io::Error| credentials(path, &error.to_string()))
}

fn credentials(path: &Path, what: &str) -> StoreError {
    StoreError::Credentials {
        path: path.to_owned(),
        what: what.to_owned(),
    }
}
