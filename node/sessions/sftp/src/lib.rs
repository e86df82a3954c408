//! SFTP version 3, which carries volumes: limits, errors and paths. russh-sftp provides the packets. See mesh-proto/WIRE.md.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![cfg(unix)]
#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use bytes::{Buf as _, Bytes, BytesMut};
use russh_sftp::protocol::{FileAttributes, Packet, StatusCode};

/// The protocol to which the request of a volume is upgraded.
pub const UPGRADE: &str = "sftp";

/// An empty packet, by which the agent shows that it is reachable. It is not part of SFTP.
pub const HEARTBEAT: &[u8] = &[0; 4];

/// The extension that renames and replaces. It has the arguments of `hardlink@openssh.com`.
pub const RENAME: &str = "posix-rename@openssh.com";

/// The most open files and directories of one mount.
pub const HANDLES_MAX: usize = 1024;

/// The longest packet, in bytes, as in OpenSSH.
const PACKET_BYTES_MAX: usize = 256 << 10;

/// The least room for one read from a stream, in bytes.
const READ_BYTES: usize = 64 << 10;

/// Types of packets.
const CLOSE: u8 = 4;
const STATUS: u8 = 101;
const HANDLE: u8 = 102;
const READ: u8 = 5;
const DATA: u8 = 103;

/// The status of [`SftpError::Io`], which SFTP 3 does not define.
const IO_ERROR_CODE: [u8; 4] = 255_u32.to_be_bytes();

/// The longest target of a link, in bytes. Linux accepts no longer one.
const TARGET_BYTES_MAX: usize = 4095;

/// A status other than success.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SftpError {
    Status(StatusCode),
    Io,
}

impl SftpError {
    pub const DENIED: Self = Self::Status(StatusCode::PermissionDenied);
    pub const EOF: Self = Self::Status(StatusCode::Eof);
    pub const BAD_MESSAGE: Self = Self::Status(StatusCode::BadMessage);

    /// A session reports `Failure` of a rename as `EXDEV`, at which programs copy instead. No other error may cause that.
    pub fn of_rename(error: io::Error) -> Self {
        let crosses_devices = error.kind() == ErrorKind::CrossesDevices;
        let error = Self::from(error);
        if error == Self::Status(StatusCode::Failure) && !crosses_devices {
            return Self::DENIED;
        }
        error
    }

    pub fn response(self, id: u32) -> Bytes {
        match self {
            Self::Status(code) => encode(Packet::error(id, code)),
            Self::Io => {
                let mut bytes = BytesMut::from(encode(Packet::error(id, StatusCode::Failure)));
                bytes[9..13].copy_from_slice(&IO_ERROR_CODE);
                bytes.freeze()
            }
        }
    }
}

impl From<io::Error> for SftpError {
    #[expect(clippy::wildcard_enum_match_arm, reason = "SFTP 3 has few codes")]
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Self::Status(StatusCode::NoSuchFile),
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Self::DENIED,
            // The session derives the error from the operation.
            ErrorKind::AlreadyExists
            | ErrorKind::DirectoryNotEmpty
            | ErrorKind::IsADirectory
            | ErrorKind::CrossesDevices => Self::Status(StatusCode::Failure),
            _ => Self::Io,
        }
    }
}

/// A received packet that is not decoded, so that it can be relayed unchanged.
pub struct RawPacket {
    /// In `INIT` and `VERSION`, the version.
    pub id: u32,
    /// The whole packet.
    pub bytes: Bytes,
}

impl RawPacket {
    /// Removes the first packet from `buffer`, and heartbeats before it. If it is incomplete, makes room for a read.
    pub fn split_from(buffer: &mut BytesMut) -> io::Result<Option<Self>> {
        while buffer.starts_with(HEARTBEAT) {
            buffer.advance(HEARTBEAT.len());
        }
        let mut rest = &buffer[..];
        if let Ok(length) = rest.try_get_u32().map(|length| length as usize) {
            if !(5..=PACKET_BYTES_MAX).contains(&length) {
                return Err(io::Error::other(format!(
                    "an SFTP packet has the invalid length {length}"
                )));
            }
            if rest.len() >= length {
                let (_kind, id) = (rest.get_u8(), rest.get_u32());
                let bytes = buffer.split_to(4 + length).freeze();
                return Ok(Some(Self { id, bytes }));
            }
        }
        buffer.reserve(READ_BYTES);
        Ok(None)
    }

    /// Returns whether this is a request to read a file, without copying the data of other packets.
    pub fn is_read(&self) -> bool {
        self.bytes[4] == READ
    }

    /// Returns the data of this response to a read, without copying it.
    pub fn data(&self) -> Option<Bytes> {
        let mut rest = self.bytes.get(9..).filter(|_| self.bytes[4] == DATA)?;
        let length = rest.try_get_u32().ok()?;
        (rest.len() == length as usize).then(|| self.bytes.slice_ref(rest))
    }

    /// Returns the handle that this response contains.
    pub fn opened_handle(&self) -> Option<&[u8]> {
        self.bytes.get(13..).filter(|_| self.bytes[4] == HANDLE)
    }

    /// Returns the handle that this request closes.
    pub fn closed_handle(&self) -> Option<&[u8]> {
        self.bytes.get(13..).filter(|_| self.bytes[4] == CLOSE)
    }

    pub fn decode(&self) -> Result<Packet, SftpError> {
        // russh-sftp would turn this code into `Failure`, from which a session derives errors such as `EEXIST`.
        if self.bytes[4] == STATUS && self.bytes.get(9..13) == Some(&IO_ERROR_CODE) {
            return Err(SftpError::Io);
        }
        Packet::try_from(&mut self.bytes.slice(4..)).map_err(|_| SftpError::BAD_MESSAGE)
    }
}

pub fn encode(packet: Packet) -> Bytes {
    // Only a packet of 4 GiB cannot be encoded.
    Bytes::try_from(packet).unwrap_or_default()
}

/// Stores the number that distinguishes a file from those that replace it. SFTP 3 has no field for that, and volumes
/// do not use those of the owner.
pub fn set_file_id(attributes: &mut FileAttributes, id: u64) {
    attributes.uid = Some((id >> 32) as u32);
    attributes.gid = Some(id as u32);
}

/// Returns the number from [`set_file_id`].
pub fn file_id(attributes: &FileAttributes) -> Option<u64> {
    Some((u64::from(attributes.uid?) << 32) | u64::from(attributes.gid?))
}

/// Stores the number of a file's hard links, less one, in the upper half of its mode. SFTP 3 has no field for it, and
/// kernels ignore those bits.
pub fn set_link_count(attributes: &mut FileAttributes, count: u64) {
    let others = u16::try_from(count.saturating_sub(1)).unwrap_or(u16::MAX);
    attributes.permissions = attributes
        .permissions
        .map(|mode| mode | (u32::from(others) << 16));
}

/// Returns the number from [`set_link_count`], or 1 if none was stored.
pub fn link_count(attributes: &FileAttributes) -> u32 {
    (attributes.permissions.unwrap_or(0) >> 16) + 1
}

/// Returns a path as text. russh-sftp replaces bytes that are not UTF-8, so a path with the replacement character could
/// name another file.
pub fn exact_text(path: &Path) -> Result<&str, SftpError> {
    path.to_str()
        .filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
        .ok_or(SftpError::DENIED)
}

/// Returns the path of a request, relative to the volume.
pub fn relative(path: &str) -> Result<&Path, SftpError> {
    let path = exact_text(path.as_ref())?.trim_start_matches('/');
    Ok(Path::new(if path.is_empty() { "." } else { path }))
}

/// Returns whether the link at the relative path `link` leads to a place in its volume, provided that all other links
/// do. `..` after a name is rejected, because that name may be a link too.
pub fn stays_inside(link: &Path, target: &Path) -> bool {
    let is_name = |part: Component<'_>| matches!(part, Component::Normal(_));
    let parts = || {
        target
            .components()
            .filter(|part| *part != Component::CurDir)
    };
    let ups = parts()
        .take_while(|part| *part == Component::ParentDir)
        .count();
    let bytes = target.as_os_str().as_bytes();
    bytes.len() <= TARGET_BYTES_MAX
        && !bytes.contains(&0)
        && link.components().all(is_name)
        && ups < link.components().count()
        && parts().skip(ups).all(is_name)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sftp_packets,
    [
        b"\0\0\0\0\0\0\0\x0a\x04\0\0\0\x01\0\0\0\x01h",
        b"\0\0\0\x0a\x66\0\0\0\x02\0\0\0\x01h"
    ],
    |data: &[u8]| {
        let mut buffer = BytesMut::from(data);
        while let Ok(Some(packet)) = RawPacket::split_from(&mut buffer) {
            assert!(data[..data.len() - buffer.len()].ends_with(&packet.bytes));
            assert!(packet.bytes[5..].starts_with(&packet.id.to_be_bytes()));
            if let Some(data) = packet.data() {
                assert_eq!(data.len() + 13, packet.bytes.len());
            }
            if let Ok(Packet::Close(close)) = packet.decode() {
                assert_eq!(close.id, packet.id);
                assert!(packet.closed_handle().is_some());
            }
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sftp_links,
    ["/a/b/link\n../.././c", "link\na/../../b"],
    |text: &str| {
        let (link, target) = text.split_once('\n').unwrap_or((text, ""));
        let Ok(link) = relative(link) else {
            return;
        };
        assert!(link.is_relative());
        if stays_inside(link, Path::new(target)) {
            let mut resolved = link.to_path_buf();
            assert!(resolved.pop() && !target.starts_with('/'));
            for part in target.split('/') {
                match part {
                    "" | "." => {}
                    ".." => assert!(resolved.pop()),
                    name => resolved.push(name),
                }
            }
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_split_at_their_length() {
        let packet = b"\0\0\0\x1d\x65\0\0\0\x07\0\0\0\xff\0\0\0\x07Failure\0\0\0\x05en-US";
        assert_eq!(SftpError::Io.response(7), packet[..]);
        let mut buffer = BytesMut::new();
        for byte in [HEARTBEAT, packet].concat() {
            assert!(RawPacket::split_from(&mut buffer).unwrap().is_none());
            buffer.extend([byte]);
        }
        let received = RawPacket::split_from(&mut buffer).unwrap().unwrap();
        assert_eq!(received.bytes, packet[..]);
        assert_eq!(received.decode().unwrap_err(), SftpError::Io);
        for length in [4, PACKET_BYTES_MAX as u32 + 1] {
            assert!(RawPacket::split_from(&mut BytesMut::from(&length.to_be_bytes()[..])).is_err());
        }
    }

    #[test]
    fn links_may_climb_only_to_the_top_of_the_volume() {
        let check = |target: &str| stays_inside(Path::new("dir/link"), Path::new(target));
        for target in ["file", ".", "..", "./../other/file", "..data/key"] {
            assert!(check(target), "{target}");
        }
        for target in ["/etc", "../..", "other/..", "../..\0x", &"x".repeat(4096)] {
            assert!(!check(target), "{target}");
        }
    }
}
