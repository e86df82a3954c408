use std::os::unix::fs::symlink;

use super::*;

/// The writable volumes `app` and `app/inner`, the first by way of a link. Each `file` contains the path of its directory.
fn fixture(links: &[(&str, &str)]) -> (tempfile::TempDir, PathResolver) {
    let top = tempfile::tempdir().unwrap();
    for directory in ["app", "app/v1", "app/inner", "outside"] {
        fs::create_dir(top.path().join(directory)).unwrap();
        fs::write(top.path().join(directory).join("file"), directory).unwrap();
    }
    for (link, target) in links.iter().chain(&[("current", "app")]) {
        let target = target.replace("TOP", top.path().to_str().unwrap());
        symlink(target, top.path().join(link)).unwrap();
    }
    let resolver = PathResolver {
        volumes: ["current", "app/inner"]
            .map(|path| top.path().join(path))
            .into(),
        writable: None,
    };
    (top, resolver)
}

fn read(resolver: &mut PathResolver, path: &Path) -> io::Result<String> {
    io::read_to_string(resolver.file(path)?.unwrap())
}

#[test]
fn links_of_the_operator_and_links_within_a_volume_are_followed() {
    let (top, mut resolver) = fixture(&[
        ("outside/..data", "TOP/app/v1"),
        ("outside/key", "..data/file"),
        ("app/relative", "v1/../inner"),
        ("app/v1/absolute", "TOP/current/v1"),
        ("app/v1/up", ".."),
    ]);
    for (path, directory) in [
        ("outside/key", "app/v1"),
        ("current/relative/file", "app/inner"),
        ("current/v1/absolute/file", "app/v1"),
        ("app/v1/up/file", "app"),
        ("current/../outside/file", "outside"),
    ] {
        let content = read(&mut resolver, &top.path().join(path));
        assert_eq!(content.unwrap(), directory, "{path}");
    }
    let volume = resolver.directory(&top.path().join("app/v1/up")).unwrap();
    let file = openat(&volume, "file", OFlag::O_RDONLY, Mode::empty()).unwrap();
    assert_eq!(io::read_to_string(File::from(file)).unwrap(), "app");
    assert!(resolver.file(top.path()).unwrap().is_none());
}

#[test]
fn links_cannot_leave_a_writable_volume() {
    let (top, mut resolver) = fixture(&[
        ("app/relative", "../outside"),
        ("app/absolute", "TOP/outside"),
        ("app/climbing", "TOP/app/../outside"),
        ("app/v1/top", ".."),
        ("app/inner/outer", "../v1"),
        ("outside/chain", "../app/relative"),
        ("app/loop", "loop"),
    ]);
    for path in [
        "app/relative",
        "current/absolute",
        "app/climbing",
        "app/v1/top/../outside",
        "app/inner/outer",
        "outside/chain",
    ] {
        let path = top.path().join(path);
        for error in [
            resolver.directory(&path).err(),
            resolver.file(&path.join("file")).err(),
            resolver.socket(&path.join("file")).err(),
        ] {
            let error = error.unwrap().to_string();
            assert!(error.contains("leads out of"), "{path:?}: {error}");
        }
    }
    let error = resolver.file(&top.path().join("app/loop")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(Errno::ELOOP as i32));
}

#[test]
fn swapping_a_source_for_a_link_leads_nowhere() {
    let (top, mut resolver) = fixture(&[("app/link", "../outside")]);
    let path = |name| top.path().join("app").join(name);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let reads = std::iter::repeat_with(|| read(&mut resolver, &path("swapped/file")));
            for content in reads.flatten().take(300) {
                assert_eq!(content, "app/v1");
            }
        });
        let names = ["v1", "link"].into_iter().cycle();
        for name in names.take_while(|_| !reader.is_finished()) {
            fs::rename(path(name), path("swapped")).unwrap();
            fs::rename(path("swapped"), path(name)).unwrap();
        }
    });
}

#[cfg(target_os = "linux")]
#[test]
fn links_of_proc_lead_to_their_files() {
    use std::os::fd::AsRawFd as _;
    let (top, mut resolver) = fixture(&[]);
    let file = File::open(top.path().join("outside/file")).unwrap();
    fs::remove_file(top.path().join("outside/file")).unwrap();
    let path = format!("/proc/self/root/proc/self/fd/{}", file.as_raw_fd());
    assert_eq!(read(&mut resolver, path.as_ref()).unwrap(), "outside");
}

#[cfg(target_os = "linux")]
#[test]
fn paths_behind_links_of_proc_keep_their_parents() {
    use std::os::fd::AsRawFd as _;
    let (top, mut resolver) = fixture(&[
        ("app/v1/out", "../../outside/file"),
        ("app/v1/absolute_out", "TOP/outside/file"),
        ("app/v1/up", "../file"),
        ("app/v1/absolute", "TOP/app/file"),
        ("outside/absolute", "TOP/app/v1/file"),
    ]);
    let directory = File::open(top.path().join("app/v1")).unwrap();
    let start = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    for path in ["out", "absolute_out", "../v1/out"] {
        let error = read(&mut resolver, &start.join(path)).unwrap_err();
        assert!(
            error.to_string().contains("leads out of"),
            "{path}: {error}"
        );
    }
    for (path, directory) in [
        ("up", "app"),
        ("absolute", "app"),
        ("../file", "app"),
        ("../../outside/absolute", "app/v1"),
    ] {
        assert_eq!(
            read(&mut resolver, &start.join(path)).unwrap(),
            directory,
            "{path}"
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn path_without_links_needs_no_access_to_volumes() {
    let (top, mut resolver) = fixture(&[]);
    let path = top.path().canonicalize().unwrap().join("outside/file");
    resolver.socket(&path).unwrap();
    resolver.file(&path).unwrap();
    assert!(resolver.writable.is_none());
}

#[cfg(target_os = "linux")]
#[test]
fn resolved_socket_cannot_be_replaced() {
    use std::os::unix::net::{UnixListener, UnixStream};
    let (top, mut resolver) = fixture(&[("app/link", "../outside/file")]);
    let path = top.path().join("app/socket");
    let _listener = UnixListener::bind(&path).unwrap();
    let socket = resolver.socket(&path).unwrap();
    fs::rename(top.path().join("app/link"), &path).unwrap();
    UnixStream::connect(&socket.path).unwrap();
}
