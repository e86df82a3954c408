//! Requests that sessions never send, because the developer's kernel rejects them first.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use mesh_sftp::{HANDLES_MAX, RENAME, RawPacket, SftpError, encode};
use russh_sftp::extensions::{HARDLINK, HardlinkExtension};
use russh_sftp::protocol::{self as sftp, FileAttributes, OpenFlags, Packet, SftpHandle};

use super::*;

/// Builds a request with the id 1.
macro_rules! request {
    ($kind:ident, $($field:ident: $value:expr),+) => {
        Packet::$kind(sftp::$kind { id: 1, $($field: $value.to_owned()),+ })
    };
}

/// `volume/dir/file`, and `outside/file` beside it.
struct Fixture {
    top: tempfile::TempDir,
    root: Dir,
    files: VolumeFiles,
}

impl Fixture {
    fn new(write: bool, handles: usize) -> Self {
        Self::with(write, handles, true)
    }

    fn with(write: bool, handles: usize, rewinds: bool) -> Self {
        let top = tempfile::tempdir().unwrap();
        for directory in ["volume/dir", "outside"] {
            fs::create_dir_all(top.path().join(directory)).unwrap();
            fs::write(top.path().join(directory).join("file"), directory).unwrap();
        }
        let path = top.path().join("volume");
        symlink("../outside", path.join("relative")).unwrap();
        symlink(top.path().join("outside"), path.join("absolute")).unwrap();
        let root = Dir::open_ambient_dir(&path, cap_std::ambient_authority()).unwrap();
        let config = VolumeConfig {
            name: "data".parse().unwrap(),
            path,
            mount: "/data".into(),
            write,
        };
        Self {
            top,
            root,
            files: VolumeFiles::new(
                config,
                rewinds,
                [HANDLES_MAX, handles].map(Semaphore::new).map(Arc::new),
                0,
            ),
        }
    }

    fn send(&mut self, request: Packet) -> RawPacket {
        let parse = |bytes: &[u8]| RawPacket::split_from(&mut bytes.into()).unwrap().unwrap();
        parse(&self.files.respond(&self.root, &parse(&encode(request))))
    }

    fn open(&mut self, path: &str) -> Option<SftpHandle> {
        let Ok(Packet::Handle(opened)) = self.send(open_request(path, OpenFlags::READ)).decode()
        else {
            return None;
        };
        Some(opened.handle)
    }

    #[track_caller]
    fn check(&mut self, request: Packet, error: SftpError) {
        let text = format!("{request:?}");
        assert_eq!(self.send(request).bytes, error.response(1), "{text}");
    }
}

fn mode(mode: u32) -> FileAttributes {
    FileAttributes {
        permissions: Some(mode),
        ..FileAttributes::default()
    }
}

fn times(seconds: u32) -> FileAttributes {
    FileAttributes {
        atime: Some(seconds),
        mtime: Some(seconds),
        ..FileAttributes::default()
    }
}

fn open_request(path: &str, flags: OpenFlags) -> Packet {
    request!(Open, filename: path, pflags: flags, attrs: mode(0o600))
}

fn changes(path: &str) -> Vec<Packet> {
    let mut all = vec![
        request!(SetStat, path: path, attrs: mode(0o777)),
        request!(SetStat, path: path, attrs: times(1)),
        request!(Remove, filename: path),
        request!(RmDir, path: path),
        request!(MkDir, path: path, attrs: mode(0o777)),
        request!(Symlink, linkpath: "target", targetpath: path),
    ];
    for flag in [
        OpenFlags::WRITE,
        OpenFlags::APPEND,
        OpenFlags::CREATE,
        OpenFlags::TRUNCATE,
    ] {
        all.push(open_request(path, OpenFlags::READ | flag));
    }
    for (old, new) in [(path, "new"), ("dir/file", path)] {
        let data = russh_sftp::ser::to_bytes(&HardlinkExtension {
            oldpath: old.into(),
            newpath: new.into(),
        })
        .unwrap();
        all.extend(
            [RENAME, HARDLINK].map(|name| request!(Extended, request: name, data: data[..])),
        );
    }
    all
}

#[test]
fn requests_cannot_leave_the_volume() {
    let mut fixture = Fixture::new(true, HANDLES_MAX);
    for path in [
        "/../outside/file",
        "dir/../../outside/file",
        "relative/file",
        "absolute/file",
    ] {
        let reads = [
            request!(Stat, path: path),
            request!(Lstat, path: path),
            request!(OpenDir, path: path),
            request!(ReadLink, path: path),
            open_request(path, OpenFlags::READ),
        ];
        for request in changes(path).into_iter().chain(reads) {
            fixture.check(request, SftpError::DENIED);
        }
    }
}

#[test]
fn swapping_a_directory_for_a_link_leads_nowhere() {
    let mut fixture = Fixture::new(false, HANDLES_MAX);
    let root = fixture.root.try_clone().unwrap();
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut reads = 0;
            while reads < 1000 {
                if let Some(handle) = fixture.open("swapped/file") {
                    let data =
                        fixture.send(request!(Read, handle: handle, offset: 0_u64, len: 99_u32));
                    assert!(data.bytes.ends_with(b"volume/dir"));
                    fixture.send(request!(Close, handle: handle));
                    reads += 1;
                }
            }
        });
        for name in ["dir", "relative"]
            .into_iter()
            .cycle()
            .take_while(|_| !reader.is_finished())
        {
            root.rename(name, &root, "swapped").unwrap();
            root.rename("swapped", &root, name).unwrap();
        }
    });
}

#[test]
fn read_only_mounts_change_nothing() {
    let mut fixture = Fixture::new(false, HANDLES_MAX);
    let handle = fixture.open("dir/file").unwrap();
    let by_handle = [
        request!(FSetStat, handle: handle, attrs: mode(0)),
        request!(Write, handle: handle, offset: 0_u64, data: b"x"[..]),
    ];
    for request in changes("dir/file").into_iter().chain(by_handle) {
        fixture.check(request, SftpError::DENIED);
    }
}

#[test]
fn pipes_and_set_uid_programs_are_protected() {
    let mut fixture = Fixture::new(true, HANDLES_MAX);
    let file = fixture.top.path().join("volume/dir/file");
    nix::unistd::mkfifo(&file.with_file_name("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert_eq!(fixture.open("dir/pipe"), None);
    assert_eq!(fixture.open("dir"), None);
    fixture.send(request!(SetStat, path: "dir/file", attrs: mode(0o6700)));
    assert_eq!(
        file.metadata().unwrap().permissions().mode() & 0o7777,
        0o700
    );
    fs::set_permissions(&file, fs::Permissions::from_mode(0o4700)).unwrap();
    fixture.check(
        open_request("dir/file", OpenFlags::WRITE),
        SftpError::DENIED,
    );
}

#[test]
fn new_files_get_the_requested_mode_without_special_bits() {
    let mut fixture = Fixture::new(true, HANDLES_MAX);
    let directory = fixture.top.path().join("volume/dir");
    fs::set_permissions(directory.join("file"), fs::Permissions::from_mode(0o600)).unwrap();
    fixture.send(request!(SetStat, path: "dir", attrs: mode(0o6770)));
    fixture.send(request!(MkDir, path: "dir/below", attrs: mode(0o4777)));
    for path in ["dir/new", "dir/file"] {
        fixture.send(request!(Open, filename: path, pflags: OpenFlags::WRITE | OpenFlags::CREATE, attrs: mode(0o6777)));
    }
    assert_eq!(
        [".", "below", "new", "file"]
            .map(|name| directory.join(name).metadata().unwrap().mode() & 0o7777),
        [0o2770, 0o2777, 0o777, 0o600]
    );
}

#[test]
fn times_of_a_link_do_not_reach_its_target() {
    let mut fixture = Fixture::new(true, HANDLES_MAX);
    for path in ["relative", "relative/", "relative/.", "..", "dir/../.."] {
        fixture.send(request!(SetStat, path: path, attrs: times(7)));
    }
    let is_changed = |path| {
        fixture
            .top
            .path()
            .join(path)
            .symlink_metadata()
            .unwrap()
            .mtime()
            == 7
    };
    assert_eq!(
        ["volume/relative", "outside", "."].map(is_changed),
        [true, false, false]
    );
}

#[test]
fn directories_are_rewound_only_for_sessions_that_request_it() {
    for (rewinds, expected) in [(true, [3, 0, 3, 0]), (false, [3, 0, 0, 0])] {
        let mut fixture = Fixture::with(false, HANDLES_MAX, rewinds);
        let Ok(Packet::Handle(opened)) = fixture.send(request!(OpenDir, path: "dir")).decode()
        else {
            panic!("the directory has no handle");
        };
        let counts = [(); 4].map(|()| {
            let response = fixture.send(request!(ReadDir, handle: opened.handle));
            if let Ok(Packet::Name(part)) = response.decode() {
                return part.files.len();
            }
            assert_eq!(response.bytes, SftpError::EOF.response(1));
            0
        });
        assert_eq!(counts, expected);
    }
}

#[test]
fn handles_are_limited_and_not_reused() {
    let mut fixture = Fixture::new(true, 1);
    let handle = fixture.open("dir/file").unwrap();
    fixture.check(open_request("dir/file", OpenFlags::READ), SftpError::Io);
    fixture.send(request!(Close, handle: handle));
    assert!(fixture.open("dir/file").is_some());
    fixture.check(request!(Fstat, handle: handle), SftpError::Io);
}

fn size(fixture: &mut Fixture, path: &str) -> u64 {
    let Ok(Packet::Attrs(found)) = fixture.send(request!(Lstat, path: path)).decode() else {
        panic!("{path} has no attributes");
    };
    found.attrs.size.unwrap()
}

#[tokio::test(start_paused = true)]
async fn longer_replacement_has_its_size_unless_the_old_file_is_being_read() {
    let mut fixture = Fixture::new(true, HANDLES_MAX);
    let old = fixture.open("/dir/file").unwrap();
    fixture.root.remove_file("dir/file").unwrap();
    fixture.root.write("dir/file", [0; 99]).unwrap();
    assert_eq!(size(&mut fixture, "/dir/file"), 99);
    for (len, expected) in [(4_u32, 10), (11, 99), (4, 10)] {
        fixture.send(request!(Read, handle: old.clone(), offset: 0_u64, len: len));
        assert_eq!(size(&mut fixture, "/dir/file"), expected);
    }
    tokio::time::advance(open_paths::READ_PAUSE_MAX).await;
    assert_eq!(size(&mut fixture, "/dir/file"), 99);
}

#[test]
fn shorter_replacement_does_not_cut_the_open_file() {
    let mut fixture = Fixture::new(true, HANDLES_MAX);
    let old = fixture.open("/dir/file").unwrap();
    fixture.root.write("new", "abc").unwrap();
    fixture
        .root
        .rename("new", &fixture.root, "dir/file")
        .unwrap();
    assert_eq!(size(&mut fixture, "/dir/file"), 10);
    let new = fixture.open("/dir/file").unwrap();
    assert_eq!(size(&mut fixture, "/dir/file"), 3);
    fixture.send(request!(Close, handle: new));

    let data = russh_sftp::ser::to_bytes(&HardlinkExtension {
        oldpath: "/dir".into(),
        newpath: "/moved".into(),
    })
    .unwrap();
    fixture.send(request!(Extended, request: RENAME, data: data[..]));
    assert_eq!(size(&mut fixture, "/moved/file"), 10);
    fixture.send(request!(Close, handle: old));
    assert_eq!(size(&mut fixture, "/moved/file"), 3);
}
