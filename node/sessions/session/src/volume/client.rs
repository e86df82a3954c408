//! The SFTP client of a volume's file system.
//!
//! Each method sends its request at once, and returns a future of the response. The agent executes requests in order,
//! so several dependent ones take one round trip.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fuser::Errno;
use fuser::asynchronous::Result;
use mesh_sftp::{RawPacket, encode};
use parking_lot::Mutex;
use russh_sftp::extensions::{FSYNC, FsyncExtension, STATVFS, Statvfs, StatvfsExtension};
use russh_sftp::protocol::{
    self as sftp, FileAttributes, OpenFlags, Packet, SftpHandle, StatusCode,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::{Notify, oneshot};

use super::attributes::Attributes;

/// The most bytes of a file in one request, which is what the agent returns for a read.
pub(super) const PIECE_BYTES: u32 = 64 << 10;

/// The most entries of one directory.
const ENTRIES_MAX: usize = 4 << 20;

/// A part of a listing with this many entries may be full. The agent fits at least 223 into one.
const LARGE_PART_ENTRIES: usize = 200;

/// The unanswered requests for parts of a listing: at first, and after a large part. With two, the end of a small
/// directory arrives with its entries.
const PARTS_AHEAD_MIN: usize = 2;
const PARTS_AHEAD_MAX: usize = 16;

pub(super) struct SftpClient {
    requests: Mutex<Requests>,
    has_output: Notify,
}

/// The unanswered requests. The kernel limits their number.
struct Requests {
    last_id: u32,
    waiting: HashMap<u32, oneshot::Sender<RawPacket>>,
    output: BytesMut,
    /// Whether the relay has ended, so that all requests fail.
    is_closed: bool,
}

impl SftpClient {
    pub(super) fn new() -> Arc<Self> {
        let requests = Requests {
            // The response to `INIT` has the version in place of an id.
            last_id: sftp::VERSION,
            waiting: HashMap::new(),
            output: encode(Packet::Init(sftp::Init::new())).into(),
            is_closed: false,
        };
        Arc::new(Self {
            requests: Mutex::new(requests),
            has_output: Notify::new(),
        })
    }

    /// Exchanges packets with the relay until it closes the socket.
    pub(super) async fn run(&self, mut socket: UnixStream) -> io::Result<Infallible> {
        let (reader, writer) = socket.split();
        let result = tokio::select! {
            biased;
            result = self.write_requests(writer) => result,
            result = self.read_responses(reader) => result,
        };
        let mut requests = self.requests.lock();
        requests.is_closed = true;
        requests.waiting.clear();
        result
    }

    async fn write_requests(&self, mut writer: WriteHalf<'_>) -> io::Result<Infallible> {
        loop {
            let output = self.requests.lock().output.split();
            writer.write_all(&output).await?;
            self.has_output.notified().await;
        }
    }

    async fn read_responses(&self, mut reader: ReadHalf<'_>) -> io::Result<Infallible> {
        let mut input = BytesMut::new();
        loop {
            while let Some(response) = RawPacket::split_from(&mut input)? {
                if let Some(waiting) = self.requests.lock().waiting.remove(&response.id) {
                    // Fails if the response is not needed.
                    let _ = waiting.send(response);
                }
            }
            if reader.read_buf(&mut input).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Sends the request that `build` returns for an id.
    pub(super) fn send(&self, build: impl FnOnce(u32) -> Packet) -> Response {
        let (sender, receiver) = oneshot::channel();
        let mut requests = self.requests.lock();
        if requests.is_closed {
            return Response(receiver);
        }
        let id = requests.last_id.wrapping_add(1);
        requests.last_id = id;
        requests.waiting.insert(id, sender);
        requests.output.extend_from_slice(&encode(build(id)));
        self.has_output.notify_one();
        Response(receiver)
    }

    /// Sends a request of one of OpenSSH's extensions.
    pub(super) fn extension(&self, name: &str, arguments: &impl serde::Serialize) -> Response {
        let request = name.to_owned();
        // The arguments are strings, which can always be encoded.
        let data = russh_sftp::ser::to_bytes(arguments).unwrap_or_default();
        self.send(|id| {
            Packet::Extended(sftp::Extended {
                id,
                request,
                data: data.into(),
            })
        })
    }

    pub(super) fn stat(&self, path: &str) -> Response {
        let path = path.to_owned();
        self.send(|id| Packet::Stat(sftp::Stat { id, path }))
    }

    pub(super) fn lstat(&self, path: &str) -> Response {
        let path = path.to_owned();
        self.send(|id| Packet::Lstat(sftp::Lstat { id, path }))
    }

    pub(super) async fn usage(&self) -> Result<Statvfs> {
        let response = self.extension(STATVFS, &StatvfsExtension { path: "/".into() });
        let Packet::ExtendedReply(reply) = response.packet().await? else {
            return Err(Errno::EIO);
        };
        russh_sftp::de::from_bytes(&mut Bytes::from(reply.data)).map_err(|_| Errno::EIO)
    }

    /// Opens a file. The attributes are those of the opened version, even if the workload replaces it meanwhile.
    pub(super) fn open(
        self: &Arc<Self>,
        path: &str,
        flags: OpenFlags,
        mode: Option<u32>,
    ) -> impl Future<Output = Result<(RemoteFile, Attributes)>> + use<> {
        let before = self.stat(path);
        let opened = self.send(|id| {
            Packet::Open(sftp::Open {
                id,
                filename: path.to_owned(),
                pflags: flags,
                attrs: with_mode(mode),
            })
        });
        let after = self.stat(path);
        let client = self.clone();
        async move {
            let before = before.attributes().await;
            let file = opened.file(client, flags).await?;
            // `FSTAT` needs the handle, and so a second round trip. Equal ids are not enough here: the version after
            // the opened one often gets the id of the one before it.
            let attributes = match (before, after.attributes().await) {
                (Ok(before), Ok(after)) if after == before => after,
                (Err(_), Ok(after)) if flags.contains(OpenFlags::CREATE) => after,
                (_, Ok(after)) if after.size == 0 && flags.contains(OpenFlags::TRUNCATE) => after,
                _ => file.stat().attributes().await?,
            };
            Ok((file, attributes))
        }
    }

    pub(super) fn open_directory(
        self: &Arc<Self>,
        path: String,
    ) -> impl Future<Output = Result<RemoteFile>> + use<> {
        self.send(|id| Packet::OpenDir(sftp::OpenDir { id, path }))
            .file(self.clone(), OpenFlags::empty())
    }
}

pub(super) fn with_mode(mode: Option<u32>) -> FileAttributes {
    FileAttributes {
        permissions: mode,
        ..FileAttributes::default()
    }
}

/// The response to a request that has been sent.
pub(super) struct Response(oneshot::Receiver<RawPacket>);

impl Response {
    /// The agent's status `FAILURE`, whose meaning depends on the request, becomes the error `failure`.
    pub(super) async fn done(self, failure: Errno) -> Result<()> {
        match self.packet().await {
            Ok(Packet::Status(status)) if status.status_code == StatusCode::Ok => Ok(()),
            Ok(_) => Err(Errno::EIO),
            Err(error) if error == Errno::EPERM => Err(failure),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn attributes(self) -> Result<Attributes> {
        let Packet::Attrs(found) = self.packet().await? else {
            return Err(Errno::EIO);
        };
        Attributes::new(&found.attrs).ok_or(Errno::EIO)
    }

    /// The data is empty at the end of the file.
    pub(super) async fn data(self) -> Result<Bytes> {
        let response = self.0.await.map_err(|_| Errno::EIO)?;
        match (response.data(), decode_unless_data(&response)?) {
            (Some(data), _) => Ok(data),
            (None, Some(packet)) if is_end(&packet) => Ok(Bytes::new()),
            (None, _) => Err(Errno::EIO),
        }
    }

    pub(super) async fn link_target(self) -> Result<PathBuf> {
        let Packet::Name(mut name) = self.packet().await? else {
            return Err(Errno::EIO);
        };
        Ok(name.files.pop().ok_or(Errno::EIO)?.filename.into())
    }

    async fn file(self, client: Arc<SftpClient>, flags: OpenFlags) -> Result<RemoteFile> {
        let Packet::Handle(opened) = self.packet().await? else {
            return Err(Errno::EIO);
        };
        Ok(RemoteFile {
            client,
            handle: opened.handle,
            is_readable: flags.contains(OpenFlags::READ),
            appends: flags.contains(OpenFlags::APPEND),
        })
    }

    async fn packet(self) -> Result<Packet> {
        let response = self.0.await.map_err(|_| Errno::EIO)?;
        decode_unless_data(&response)?.ok_or(Errno::EIO)
    }
}

/// Decodes a response, and turns a status of failure into its error. Decoding would copy the data of a file.
fn decode_unless_data(response: &RawPacket) -> Result<Option<Packet>> {
    if response.data().is_some() {
        return Ok(None);
    }
    // The status of an I/O error is not one of SFTP 3, so it cannot be decoded.
    let packet = response.decode().map_err(|_| Errno::EIO)?;
    let Packet::Status(status) = &packet else {
        return Ok(Some(packet));
    };
    match status.status_code {
        StatusCode::Ok | StatusCode::Eof => Ok(Some(packet)),
        StatusCode::NoSuchFile => Err(Errno::ENOENT),
        StatusCode::PermissionDenied => Err(Errno::EACCES),
        StatusCode::Failure => Err(Errno::EPERM),
        StatusCode::OpUnsupported => Err(Errno::EOPNOTSUPP),
        StatusCode::BadMessage | StatusCode::NoConnection | StatusCode::ConnectionLost => {
            Err(Errno::EIO)
        }
    }
}

fn is_end(packet: &Packet) -> bool {
    matches!(packet, Packet::Status(status) if status.status_code == StatusCode::Eof)
}

/// A file or a directory that is open at the agent. Dropping it closes it.
pub(super) struct RemoteFile {
    client: Arc<SftpClient>,
    handle: SftpHandle,
    pub(super) is_readable: bool,
    /// Whether the agent ignores the offset of a write.
    pub(super) appends: bool,
}

impl RemoteFile {
    pub(super) fn stat(&self) -> Response {
        let handle = self.handle.clone();
        self.client
            .send(|id| Packet::Fstat(sftp::Fstat { id, handle }))
    }

    pub(super) fn set(&self, attrs: FileAttributes) -> Response {
        let handle = self.handle.clone();
        self.client
            .send(|id| Packet::FSetStat(sftp::FSetStat { id, handle, attrs }))
    }

    pub(super) fn read(&self, offset: u64, len: u32) -> Response {
        self.client.send(|id| {
            Packet::Read(sftp::Read {
                id,
                handle: self.handle.clone(),
                offset,
                len,
            })
        })
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> Response {
        self.client.send(|id| {
            Packet::Write(sftp::Write {
                id,
                handle: self.handle.clone(),
                offset,
                data: data.to_vec(),
            })
        })
    }

    pub(super) fn sync(&self) -> Response {
        let handle = self.handle.clone();
        self.client.extension(FSYNC, &FsyncExtension { handle })
    }

    /// Lists a directory. An entry that the agent cannot examine has no attributes.
    pub(super) async fn list(self) -> Result<Vec<(String, Option<Attributes>)>> {
        let request = || {
            let handle = self.handle.clone();
            self.client
                .send(|id| Packet::ReadDir(sftp::ReadDir { id, handle }))
        };
        let mut entries = Vec::new();
        let mut requested = VecDeque::new();
        let mut ahead = PARTS_AHEAD_MIN;
        while entries.len() <= ENTRIES_MAX {
            requested.resize_with(ahead, request);
            let packet = requested.pop_front().ok_or(Errno::EIO)?.packet().await?;
            if is_end(&packet) {
                return Ok(entries);
            }
            let Packet::Name(part) = packet else {
                break;
            };
            if part.files.is_empty() {
                break;
            }
            if part.files.len() >= LARGE_PART_ENTRIES {
                ahead = PARTS_AHEAD_MAX;
            }
            let files = part.files.into_iter();
            entries.extend(files.map(|file| (file.filename, Attributes::new(&file.attrs))));
        }
        Err(Errno::EIO)
    }
}

impl Drop for RemoteFile {
    fn drop(&mut self) {
        let handle = std::mem::take(&mut self.handle);
        self.client
            .send(|id| Packet::Close(sftp::Close { id, handle }));
    }
}

#[cfg(test)]
impl SftpClient {
    /// Answers the requests that were sent so far, as one round trip would. Returns whether there were any.
    pub(super) fn answer_all(&self, mut answer: impl FnMut(Packet) -> Option<Packet>) -> bool {
        let mut output = self.requests.lock().output.split();
        let has_requests = !output.is_empty();
        while let Some(request) = RawPacket::split_from(&mut output).unwrap() {
            let waiting = self.requests.lock().waiting.remove(&request.id);
            if let Some((waiting, response)) = waiting.zip(answer(request.decode().unwrap())) {
                let bytes = encode(response);
                let _ = waiting.send(RawPacket {
                    id: request.id,
                    bytes,
                });
            }
        }
        has_requests
    }
}

#[cfg(test)]
mod tests {
    use mesh_sftp::set_file_id;

    use super::*;

    #[tokio::test]
    async fn reused_id_does_not_describe_the_opened_version() {
        let client = SftpClient::new();
        let respond = |packet: Packet| {
            let mut bytes = BytesMut::from(encode(packet));
            let response = RawPacket::split_from(&mut bytes).unwrap().unwrap();
            let waiting = client.requests.lock().waiting.remove(&response.id);
            assert!(waiting.unwrap().send(response).is_ok());
        };
        let describe = |id: u32, file_id: u64, size: u64| {
            let mut attrs = with_mode(Some(nix::libc::S_IFREG));
            attrs.size = Some(size);
            set_file_id(&mut attrs, file_id);
            respond(Packet::Attrs(sftp::Attrs { id, attrs }));
        };
        let opening = client.open("/file", OpenFlags::READ, None);
        describe(4, 7, 100);
        let handle = "1".into();
        respond(Packet::Handle(sftp::Handle { id: 5, handle }));
        describe(6, 7, 300);
        let mut opening = std::pin::pin!(opening);
        assert!(futures_util::FutureExt::now_or_never(&mut opening).is_none());
        describe(7, 8, 200);
        assert_eq!(opening.await.unwrap().1.size, 200);
    }
}
