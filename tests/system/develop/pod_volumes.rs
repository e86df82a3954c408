//! The commands that serve the volumes of a pod, with pipes in place of the API server.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use mesh_harness::{Result, binary};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Types of SFTP packets.
const OPEN: u8 = 3;
const READ: u8 = 5;
const OPENDIR: u8 = 11;
const REMOVE: u8 = 13;
const MKDIR: u8 = 14;
const RMDIR: u8 = 15;
const HANDLE: u8 = 102;
const EXTENDED: u8 = 200;

/// The start of a response with the status `PERMISSION_DENIED`.
const DENIED: &[u8] = b"\x65\0\0\0\x01\0\0\0\x03";

/// The flags of `OPEN`, and no attributes.
const FOR_READING: &[u8] = &[0, 0, 0, 1, 0, 0, 0, 0];
const FOR_CREATING: &[u8] = &[0, 0, 0, 0xa, 0, 0, 0, 0];

#[test]
fn worker_serves_only_its_part_of_the_volume() -> Result {
    let volumes = volumes()?;
    let mut worker = Worker::start(&volumes, &json!({ "sub_path": "inside" }))?;
    assert!(worker.receive()?.is_empty());
    let opened = worker.request(OPEN, b"/file", FOR_READING)?;
    assert_eq!(opened[0], HANDLE);
    let range = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    let data = worker.request(READ, &opened[9..], &range)?;
    assert_eq!(&data[9..], b"data/part");
    for (path, flags) in [
        ("/../../other/file", FOR_READING),
        ("/../outside/file", FOR_READING),
        ("/../part/file", FOR_READING),
        ("/new", FOR_CREATING),
    ] {
        let response = worker.request(OPEN, path.as_bytes(), flags)?;
        assert!(response.starts_with(DENIED), "{path}: {response:?}");
    }
    assert!(worker.0.wait_with_output()?.status.success());
    Ok(())
}

#[test]
fn worker_names_a_volume_that_it_cannot_serve() -> Result {
    let volumes = volumes()?;
    for (settings, message) in [
        (json!({ "sub_path": "outside" }), "outside of the file"),
        (json!({ "sub_path": "../other" }), "outside of the file"),
        (json!({ "sub_path": "/" }), "outside of the file"),
        (json!({ "sub_path": "part/file" }), "is a file"),
        (json!({ "sub_path": "none" }), "cannot open \"data/none\""),
        (
            json!({ "write": true, "mount_points": { "covered": [], "fixed": ["outside/file"] } }),
            "leave out --write",
        ),
        (json!({ "volume": "none" }), "cannot open the volume none"),
        (json!({ "volume": ".." }), "the same image"),
    ] {
        let output = Worker::start(&volumes, &settings)?.0.wait_with_output()?;
        let errors = String::from_utf8(output.stderr)?;
        assert!(errors.contains(message), "{settings}: {errors}");
        assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0));
    }
    Ok(())
}

#[test]
fn mount_points_are_neither_served_nor_removed() -> Result {
    let volumes = volumes()?;
    let part = volumes.path().join("data/part");
    for directory in ["a/uploads/below", "cache"] {
        fs::create_dir_all(part.join(directory))?;
    }
    fs::write(part.join("app.conf"), "")?;
    for (target, link) in [
        ("a", "to-a"),
        ("a/uploads/below", "deep"),
        ("a/uploads/new", "dangling"),
    ] {
        symlink(target, part.join(link))?;
    }
    let covered = ["inside/to-a/uploads", "inside/app.conf"];
    let points =
        json!({ "covered": covered, "fixed": [covered[0], covered[1], "part/cache", "none/x"] });
    let settings = json!({ "write": true, "sub_path": "part", "mount_points": points });
    let mut worker = Worker::start(&volumes, &settings)?;
    worker.receive()?;
    for (kind, path, rest, is_denied) in [
        (OPEN, "/app.conf", FOR_READING, true),
        (OPEN, "/app.conf", FOR_CREATING, true),
        (OPEN, "/a/uploads/new", FOR_CREATING, true),
        (OPEN, "/deep/new", FOR_CREATING, true),
        (MKDIR, "/to-a/uploads/new", &[0; 4], true),
        (OPENDIR, "/a/uploads", &[], true),
        (OPENDIR, "/deep", &[], true),
        (REMOVE, "/app.conf", &[], true),
        (RMDIR, "/a/../cache/", &[], true),
        (OPENDIR, "/", &[], false),
        (OPENDIR, "/cache", &[], false),
        (OPEN, "/cache/new", FOR_CREATING, false),
        (OPEN, "/to-a/new", FOR_CREATING, false),
        (REMOVE, "/deep", &[], false),
    ] {
        let response = worker.request(kind, path.as_bytes(), rest)?;
        assert_eq!(response.starts_with(DENIED), is_denied, "{kind} {path}");
    }
    for (old, new) in [
        ("/file", "/app.conf"),
        ("/a", "/b"),
        ("/to-a/uploads", "/b"),
        ("/file", "/a/uploads/new"),
    ] {
        assert!(worker.rename(old, new)?.starts_with(DENIED), "{old} {new}");
    }
    worker.request(OPEN, b"/dangling", FOR_CREATING)?;
    assert!(part.join("a/new").exists() && !part.join("a/uploads/new").exists());
    worker.0.wait()?;
    Ok(())
}

/// Like the other tests of sessions, it needs root.
#[test]
fn new_entries_belong_to_the_owner_of_their_directory() -> Result {
    let volumes = volumes()?;
    let part = volumes.path().join("data/part");
    chown(&part, Some(999), Some(998))?;
    let mut worker = Worker::start(&volumes, &json!({ "write": true }))?;
    worker.receive()?;
    worker.request(MKDIR, b"/part/dir", &[0; 4])?;
    worker.request(OPEN, b"/part/dir/new", FOR_CREATING)?;
    worker.request(OPEN, b"/part/file", FOR_CREATING)?;
    for (path, owner) in [
        ("dir", (999, 998)),
        ("dir/new", (999, 998)),
        ("file", (0, 0)),
    ] {
        let file = part.join(path).metadata()?;
        assert_eq!((file.uid(), file.gid()), owner, "{path}");
    }
    worker.0.wait()?;
    Ok(())
}

#[test]
fn replacements_keep_the_owner_of_a_file() -> Result {
    let volumes = volumes()?;
    let data = volumes.path().join("data");
    let replaced = ["by-sed", "by-editor", "by-git", "while-open"];
    for name in replaced {
        fs::write(data.join(name), "old")?;
        chown(data.join(name), Some(999), Some(998))?;
    }
    let mut worker = Worker::start(&volumes, &json!({ "write": true }))?;
    worker.receive()?;
    worker.rename("/by-editor", "/backup")?;
    worker.request(REMOVE, b"/by-git", &[])?;
    for path in ["/by-editor", "/by-git", "/a", "/b", "/c"] {
        worker.request(OPEN, path.as_bytes(), FOR_CREATING)?;
    }
    worker.rename("/a", "/by-sed")?;
    worker.rename("/while-open", "/.fuse_hidden")?;
    worker.rename("/b", "/while-open")?;
    worker.rename("/c", "/new")?;
    let state = |name| {
        data.join(name)
            .metadata()
            .map(|it| (it.uid(), it.gid(), it.len()))
    };
    for name in replaced {
        assert_eq!(state(name)?, (999, 998, 0), "{name}");
    }
    assert_eq!(state("new")?, (0, 0, 0));
    // The application's own file keeps its owner when it replaces one of root.
    worker.rename("/backup", "/new")?;
    assert_eq!(state("new")?, (999, 998, 3));
    worker.0.wait()?;
    Ok(())
}

#[test]
fn worker_ends_when_its_agent_is_silent() -> Result {
    let volumes = volumes()?;
    let mut worker = Worker::start(&volumes, &json!({ "idle_seconds": 1 }))?;
    // `wait` would close it.
    let _input = worker.0.stdin.take();
    assert_eq!(worker.0.wait()?.signal(), Some(14));
    Ok(())
}

#[test]
fn first_process_of_the_container_ends_at_a_signal() -> Result {
    // A signal before the program is ready has no effect on a first process, so it is repeated.
    let script = r#"unshare --pid --fork --kill-child "$0" tap wait & parent=$!
        for _ in $(seq 300); do
            sleep 0.1
            kill -0 $parent || break
            kill -$1 $(cat /proc/$parent/task/$parent/children) && signalled=yes
        done
        kill -KILL $parent; wait $parent && [ "$signalled" ]"#;
    for signal in ["TERM", "INT"] {
        let mut shell = Command::new("bash");
        shell.args(["-c", script]).arg(binary::path()?).arg(signal);
        assert!(shell.output()?.status.success(), "{signal}");
    }
    Ok(())
}

/// The volumes `data` and `other`.
fn volumes() -> Result<TempDir> {
    let top = tempfile::tempdir()?;
    for directory in ["data/part", "other"] {
        fs::create_dir_all(top.path().join(directory))?;
        fs::write(top.path().join(directory).join("file"), directory)?;
    }
    symlink("part", top.path().join("data/inside"))?;
    symlink("../other", top.path().join("data/outside"))?;
    Ok(top)
}

struct Worker(Child);

impl Worker {
    fn start(volumes: &TempDir, changes: &Value) -> Result<Self> {
        let mut settings = json!({
            "volume": "data", "sub_path": "", "mount": "/srv", "write": false, "rewind": true,
            "first_handle": 7, "idle_seconds": 60, "busy_seconds": 60,
            "mount_points": { "covered": [], "fixed": [] },
        });
        for (key, value) in changes.as_object().context("no object")? {
            settings[key] = value.clone();
        }
        let mut command = binary::command(volumes.path(), &["tap", "files"])?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut worker = Self(command.stderr(Stdio::piped()).spawn()?);
        worker.send(format!("{settings}\n").as_bytes())?;
        Ok(worker)
    }

    /// Sends a heartbeat and a request with the id 1, and returns the response.
    fn request(&mut self, kind: u8, subject: &[u8], rest: &[u8]) -> Result<Vec<u8>> {
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).map(u32::to_be_bytes);
        let packet = [&[kind, 0, 0, 0, 1][..], &length(subject)?, subject, rest].concat();
        self.send(&[&[0; 4][..], &length(&packet)?, &packet].concat())?;
        self.receive()
    }

    fn rename(&mut self, old: &str, new: &str) -> Result<Vec<u8>> {
        let mut paths = Vec::new();
        for path in [old, new] {
            paths.extend(u32::try_from(path.len())?.to_be_bytes());
            paths.extend(path.bytes());
        }
        self.request(EXTENDED, b"posix-rename@openssh.com", &paths)
    }

    fn send(&mut self, bytes: &[u8]) -> Result {
        let input = self.0.stdin.as_mut().context("no input")?;
        Ok(input.write_all(bytes)?)
    }

    fn receive(&mut self) -> Result<Vec<u8>> {
        let (output, mut length) = (self.0.stdout.as_mut().context("no output")?, [0; 4]);
        output.read_exact(&mut length)?;
        let mut packet = vec![0; u32::from_be_bytes(length).try_into()?];
        output.read_exact(&mut packet)?;
        Ok(packet)
    }
}
