//! Volumes, with the programs that developers use on files.

use mesh_harness::Result;

use super::support::{DEV, OTHER, Office, ROOT, in_session};

const VOLUMES: &str = "volumes = [
    { name = 'data', path = '/srv/data', mount = '/var/lib/web', write = true },
    { name = 'pages', path = '/srv/users', mount = '/pages' },
    { name = 'etc', path = '/srv/orders', mount = '/etc' },
]
secrets_for";

/// Starts an office after running `script` in the volume `data`.
fn office(script: &str) -> Result<Office> {
    let mut office = Office::start()?;
    office.remote.sh(
        ROOT,
        &format!("mkdir -p /srv/data/dir; cd /srv/data; echo content >dir/file; {script}"),
    )?;
    office.reconfigure("secrets_for", VOLUMES)?;
    Ok(office)
}

/// Returns the command that runs `script` in the writable volume.
fn writing(script: &str) -> String {
    in_session(&format!("cd /var/lib/web; {script}")).replacen(" -- ", " --write -- ", 1)
}

#[test]
fn volume_appears_at_its_own_path() -> Result {
    let mut office = office(
        "head -c 3000001 /dev/urandom >big; chmod 700 big; echo x >'a bä'; ln -s ../big dir/link
        mkdir many; (cd many; touch $(seq 150))
        sqlite3 app.db 'create table t(n); insert into t values (1), (2)'
        git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm first; echo more >>dir/file",
    )?;
    let before = office.laptop.snapshot()?;
    let look = "sha256sum big a?b* dir/link; git status --short; ls -ab . many; stat -c '%a %s %Y' big; sqlite3 app.db 'select sum(n) from t'";
    let remote_view = || office.remote.sh(ROOT, &format!("cd /srv/data; {look}"));
    let mut session = office.session(DEV)?;
    session.wait_for_log("volume: data at /var/lib/web, read-only")?;
    session.wait_for_log("volume etc (/etc: exists on this machine")?;
    assert_eq!(
        office.exec(&format!("cd /var/lib/web; {look}"))?,
        remote_view()?
    );
    assert_eq!(
        office.exec("df /pages >&2; stat -c %u:%g /pages/index.html")?,
        "2001:2001"
    );
    assert_eq!(office.laptop.snapshot()?, before);
    office.laptop.exits(
        DEV,
        &in_session("touch /var/lib/web/new"),
        1,
        "Read-only file system",
    )?;
    office
        .laptop
        .exits(DEV, &writing("true"), 125, "start it with --write")?;
    session.signal("KILL")?;
    session.wait()?;

    let changed = office.laptop.sh(
        DEV,
        &writing(&format!(
            "if touch /pages/new; then false; fi
            cp -a dir copy; cat big big >new; mv new big; truncate -s 4000000 big; chmod 640 big; touch -d @1000 big; rm -r many/1* copy
            sqlite3 app.db 'insert into t values (4); pragma journal_mode=wal; insert into t values (8)' >&2
            git -c user.name=a -c user.email=a@b commit -qm second dir; {look}"
        )),
    )?;
    assert!(changed.ends_with("640 4000000 1000\n15"), "{changed}");
    assert_eq!(changed, remote_view()?);
    assert_eq!(
        office.remote.sh(
            ROOT,
            "cd /srv/data; git fsck >&2; sqlite3 app.db 'pragma integrity_check'"
        )?,
        "ok"
    );
    assert_eq!(office.laptop.processes(), [""; 0]);
    office
        .agent
        .wait_for_log("who=user:alice action=volume name=data write=true")
}

#[test]
fn tools_give_the_results_of_a_disk() -> Result {
    let prepare = "mkdir -p dir other mounts/stale many; (cd many; seq -f %040g 3000 | xargs touch); chown -R 2001:2001 .
        mount -t tmpfs -o uid=2001 other other
        mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other stale mounts/stale 3<>/dev/fuse";
    let office = office(prepare)?;
    let laptop = &office.laptop;
    std::fs::write(
        office.shared.dir().join("tools.sh"),
        include_str!("file_tools.sh"),
    )?;
    laptop.sh(
        ROOT,
        &format!("chmod a+r /shared/tools.sh; mkdir /disk; cd /disk; {prepare}"),
    )?;
    assert_eq!(
        laptop.sh(DEV, &writing("sh /shared/tools.sh"))?,
        laptop.sh(DEV, "cd /disk; sh /shared/tools.sh")?
    );
    Ok(())
}

#[test]
fn hard_links_are_one_file() -> Result {
    let office = office("ln dir/file other")?;
    let script = "cp dir/file other || echo refused; cat other
        echo new >first; stat -c %h first; ln first second; stat -c %h first second
        cp first second || echo refused; cat first; [ first -ef other ] || echo distinct
        rm second; stat -c %h first";
    assert_eq!(
        office.laptop.sh(DEV, &writing(script))?,
        "refused\ncontent\n1\n2\n2\nrefused\nnew\ndistinct\n1"
    );
    Ok(())
}

#[test]
fn paths_cannot_leave_the_volume() -> Result {
    let office = office(
        "ln -s dir ..data; ln -s ..data/file in1; ln -s /srv/data/dir/file in2; ln -s dir/../dir/file in3; ln -s /var/lib/web/in1 dir/in4
        ln -s /etc/passwd out1; ln -s ../../../etc/passwd out2; ln -s ../users out3; ln -s /srv/data/../users out4
        touch $(printf 'in\\377')",
    )?;
    let script = "cat in? dir/in4; cat out? 2>&1 | grep -c 'Permission denied'; ln -s ../x new || touch $(printf 'x\\377') || echo refused";
    assert_eq!(
        office.laptop.sh(DEV, &writing(script))?,
        "content\n".repeat(4) + "4\nrefused"
    );
    Ok(())
}

#[test]
fn lost_volume_fails_at_once() -> Result {
    let office = office("")?;
    // The working directory and the open file outlast the interruption.
    let script = "exec 3<dir/file; echo opened; eventually test -e /shared/stopped
        timeout 30 ls absent || true; for name in $(seq 50); do ls $name 2>&1 | grep -q 'Input/output error'; done; echo all failed
        eventually cat dir/file; cat <&3";
    let mut command = office.laptop.start(DEV, &writing(script), "opened")?;
    office.agent.signal("STOP")?;
    office.remote.sh(ROOT, "touch /shared/stopped")?;
    command.wait_for_log("'absent': Input/output error")?;
    command.wait_for_log("all failed")?;
    office.agent.signal("CONT")?;
    command.wait_for_log("content")
}

#[test]
fn open_files_survive_a_proxy_drain() -> Result {
    let mut office = office("")?;
    let script = "exec 3>>log; mv log renamed; echo opened; n=0
        until [ -e /shared/stop ]; do n=$((n + 1)); echo $n >&3; mkdir d; rmdir d; done
        echo $((n + 1)) >&3; exec 3>&-; seq $((n + 1)) >~/expected";
    let mut command = office.laptop.start(DEV, &writing(script), "opened")?;
    let _next = office
        .remote
        .start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    office.agent.wait_for_logs("connected to a proxy", 2)?;
    office.proxy.signal("TERM")?;
    assert!(office.proxy.wait()?.success());
    office.remote.sh(ROOT, "touch /shared/stop")?;
    assert!(command.wait()?.success(), "{}", command.log());
    assert_eq!(
        office.remote.sh(ROOT, "cksum </srv/data/renamed")?,
        office.laptop.sh(DEV, "cksum <expected")?
    );
    assert_eq!(
        office
            .agent
            .log()
            .matches("action=volume name=data")
            .count(),
        1
    );
    Ok(())
}

#[test]
fn readers_survive_a_killed_proxy() -> Result {
    let mut office = office("")?;
    // Several programs wait at once, with different requests.
    let script = r#"repeat() { until [ -e /shared/killed ]; do "$@" >/dev/null; sleep 0.05; done; sleep 2; "$@" >/dev/null; }
        repeat cat dir/file & reading=$!; repeat ls dir & listing=$!; echo started
        repeat test -e dir/file; wait $reading; wait $listing"#;
    let mut command = office.laptop.start(DEV, &writing(script), "started")?;
    let _next = office
        .remote
        .start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    office.agent.wait_for_logs("connected to a proxy", 2)?;
    office.proxy.signal("KILL")?;
    office.proxy.wait()?;
    office.remote.sh(ROOT, "touch /shared/killed")?;
    assert!(command.wait()?.success(), "{}", command.log());
    Ok(())
}

#[test]
fn a_volume_with_secrets_needs_the_right_to_them() -> Result {
    let mut office = office("ln -s /etc/web /srv/settings")?;
    office.reconfigure("'/srv/users'", "'/srv/settings'")?;
    let read = "cat /pages/secrets";
    let mut session = office.session(DEV)?;
    office.laptop.exits(DEV, &in_session(read), 0, "")?;
    office.reconfigure("secrets_for", "# secrets_for")?;
    session.wait_for_log("the volume pages contains secrets")?;
    let env = "mesh session env a1/web --identity /shared/bob.pem";
    let withheld = "/pages (needs workload.secrets_for at a1)";
    office.laptop.exits(DEV, env, 0, withheld)
}

#[test]
fn removed_rights_end_a_mount() -> Result {
    let mut office = office("")?;
    let script = "exec 3>>dir/file; echo opened; eventually test -e /shared/removed; /bin/echo late >&3 || cat /pages/index.html | tr a-z A-Z; sleep 1000";
    let mut command = office.laptop.start(DEV, &writing(script), "opened")?;
    office.reconfigure("write = true", "write = false")?;
    command.wait_for_log("volume data is unavailable: a1 does not permit writing")?;
    office.remote.sh(ROOT, "touch /shared/removed")?;
    command.wait_for_log("USERS")?;
    assert_eq!(office.remote.sh(ROOT, "cat /srv/data/dir/file")?, "content");
    office.reconfigure("user:alice", "user:carol")?;
    command.wait_for_log("a1 offers no volume \"pages\" to user:alice")?;
    office.laptop.exits(
        DEV,
        &in_session("cat /pages/index.html"),
        1,
        "Input/output error",
    )
}

#[test]
fn outside_mounts_end_with_the_session() -> Result {
    let office = office("")?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "mkdir -p /run/mount")?;
    let before = laptop.snapshot()?;
    // The last leaves a dead mount to the next verb.
    for end in [
        "kill PID",
        "kill -9 PID",
        "kill -STOP PID; kill -9 $(pgrep -P PID -f serve-volume) PID",
    ] {
        let mut session = office.session(DEV)?;
        let script = "mesh session mount data 'my mounts/a,b' --write >&2; cd my*/a,b; cp dir/file copy; cat copy";
        assert_eq!(laptop.sh(DEV, script)?, "content");
        laptop.exits(OTHER, "cat 'my mounts/a,b/copy'", 1, "Permission denied")?;
        laptop.sh(DEV, &end.replace("PID", &session.id().to_string()))?;
        session.wait()?;
        assert_eq!(
            laptop.sh(DEV, "mesh session list 2>&1; ls")?,
            "no session is running"
        );
        assert_eq!(laptop.snapshot()?, before);
    }
    let _session = office.session(DEV)?;
    laptop.sh(DEV, "mesh session mount data m; ln -s m link; mesh session list | grep 'data at /home/dev/m, read-only'")?;
    for (arguments, message) in [
        ("mount dat x", "write data or pages or etc"),
        ("mount pages x --write", "leave out --write"),
        ("mount data .", "is not empty"),
        ("mount data /etc/x", "cannot create /etc/x"),
        ("mount pages link/dir", "is in the mounted volume data"),
        ("env a1/web link/env", "is in the mounted volume data"),
    ] {
        laptop.exits(DEV, &format!("mesh session {arguments}"), 1, message)?;
    }
    assert_eq!(
        laptop.sh(DEV, "mesh session mount data m/ --stop; ls m")?,
        "unmounted /home/dev/m"
    );
    Ok(())
}

#[test]
fn containers_mount_volumes_if_they_can() -> Result {
    let office = office("")?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "mkdir -p /pages /run/mount; rm /dev/net/tun; cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts")?;
    let before = laptop.snapshot()?;
    let mut session = office.session(&format!("{ROOT} SUDO_UID=2001"))?;
    assert_eq!(
        laptop.sh(DEV, "ls -a /pages >&2; cat /var/lib/web/dir/file /pages/*")?,
        "content\nusers"
    );
    laptop.exits(OTHER, "cat /pages/index.html", 1, "Permission denied")?;
    session.signal("TERM")?;
    session.wait()?;
    assert_eq!(laptop.snapshot()?, before);
    laptop.sh(ROOT, "mount -o remount,bind,nodev /dev/fuse")?;
    laptop.exits(
        ROOT,
        &in_session("test ! -e /var/lib/web"),
        0,
        "volume data (cannot open /dev/fuse",
    )
}

#[test]
fn failed_write_fails_the_command() -> Result {
    let office =
        office("mkdir full; mount -t tmpfs -o size=4k full full; head -c 4k /dev/zero >full/fill")?;
    let laptop = &office.laptop;
    // The shell ignores the result of `close`.
    laptop.exits(
        DEV,
        &writing("bash -c 'echo x >full/new'"),
        1,
        "Input/output error",
    )?;
    let script = "exec 3>out; echo opened; eventually test -e /shared/stopped; echo x >&3";
    let mut command = laptop.start(DEV, &writing(script), "opened")?;
    office.agent.signal("STOP")?;
    office.remote.sh(ROOT, "touch /shared/stopped")?;
    assert_eq!(command.wait()?.code(), Some(1), "{}", command.log());
    Ok(())
}

#[test]
fn replaced_file_is_read_whole() -> Result {
    let office = office("seq 1000 >state")?;
    // Each version is read at once after the previous one, whose size is cached. The last is replaced while it is open.
    let script = "for n in 2000 3000 4000; do cat state >/dev/null; echo want $n; eventually test -e /shared/$n; seq $n | cmp - state; done
        exec 3<state; echo want 1; eventually test -e /shared/1
        eventually '[ $(stat -c %Y state) = 1 ]'; ls -l >&2; [ \"$(cat <&3)\" = \"$(seq 4000)\" ]";
    let mut command = office.laptop.start(DEV, &writing(script), "want")?;
    for lines in [2000, 3000, 4000, 1] {
        command.wait_for_log(&format!("want {lines}"))?;
        office.remote.sh(
            ROOT,
            &format!("cd /srv/data; seq {lines} >new; touch -d @{lines} new; mv new state; touch /shared/{lines}"),
        )?;
    }
    assert!(command.wait()?.success(), "{}", command.log());
    Ok(())
}

#[test]
fn read_waits_for_an_unreachable_agent() -> Result {
    let office = office("seq 1000000 >big")?;
    // A mapped file is read without a query of its size, which would fail first.
    let script = r#"python3 -c "
import mmap, os, time
file = open('big'); mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ); print('opened', flush=True)
while not os.path.exists('/shared/stopped'): time.sleep(0.1)
print('reading', flush=True); print(mapped[-8:])""#;
    let mut command = office.laptop.start(DEV, &writing(script), "opened")?;
    office.agent.signal("STOP")?;
    office.remote.sh(ROOT, "touch /shared/stopped")?;
    command.wait_for_log("reading")?;
    office.laptop.exits(
        DEV,
        &in_session("ls /var/lib/web/absent"),
        2,
        "Input/output error",
    )?;
    office.agent.signal("CONT")?;
    command.wait_for_log("b'1000000\\n'")
}

#[test]
fn failed_read_is_an_error_of_its_file_alone() -> Result {
    // Reading this file fails at the agent, although it has a size.
    let office = office("touch broken; mount --bind /sys/class/net/lo/speed broken")?;
    let script =
        "exec 3<dir/file; cat broken 2>&1 | grep -c 'Input/output error'; touch new; cat <&3";
    assert_eq!(office.laptop.sh(DEV, &writing(script))?, "1\ncontent");
    Ok(())
}

#[test]
fn failed_outside_mount_accepts_no_write() -> Result {
    let office = office("")?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "mkdir -p /run/mount")?;
    let mut session = office.session(DEV)?;
    laptop.sh(DEV, "mesh session mount data m --write; touch m/new")?;
    let kill = format!("kill -9 $(pgrep -n -P {} -f serve-volume)", session.id());
    laptop.sh(DEV, &kill)?;
    session.wait_for_log("volume data: its process has exited, so it rejects all operations")?;
    laptop.exits(DEV, "touch m/lost", 1, "not connected")?;
    laptop.exits(ROOT, "touch /home/dev/m/lost", 1, "cannot touch")?;
    assert_eq!(
        laptop.sh(DEV, "mesh session mount data m --stop; ls m")?,
        "unmounted /home/dev/m"
    );
    Ok(())
}

/// Makes `versions.py` available as `/shared/versions.py`.
fn share_reader(office: &Office) -> Result {
    let path = office.shared.dir().join("versions.py");
    std::fs::write(path, include_str!("versions.py"))?;
    office.laptop.sh(ROOT, "chmod a+r /shared/versions.py")?;
    Ok(())
}

#[test]
fn each_reader_keeps_its_version() -> Result {
    // All versions have the same times. The links are those of a ConfigMap.
    let fill = "fill() { head -c $2 /dev/zero | tr '\\0' $1 >$3; touch -d @1 $3; }";
    let mut office = office(&format!(
        "{fill}; mkdir ..1; ln -s ..1 ..data
        for name in same shorter longer; do fill a 1M $name; fill a 1M ..1/$name; ln -s ..data/$name $name.link; done"
    ))?;
    share_reader(&office)?;
    let script = "python3 /shared/versions.py both same=1048576 shorter=1000 longer=2097152 \
        same.link=1048576 shorter.link=1000 longer.link=2097152";
    let mut command = office.laptop.start(DEV, &writing(script), "opened")?;
    office.remote.sh(
        ROOT,
        &format!(
            "{fill}; cd /srv/data; mkdir ..2
            for file in same:1M shorter:1000 longer:2M; do
                fill b ${{file#*:}} new; mv new ${{file%:*}}; fill b ${{file#*:}} ..2/${{file%:*}}
            done
            ln -s ..2 ..new; mv -T ..new ..data; rm -r ..1"
        ),
    )?;
    // The versions also outlast the connection on which they were opened.
    let _next = office
        .remote
        .start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    office.agent.wait_for_logs("connected to a proxy", 2)?;
    office.proxy.signal("TERM")?;
    assert!(office.proxy.wait()?.success());
    office.remote.sh(ROOT, "touch /shared/replaced")?;
    assert!(command.wait()?.success(), "{}", command.log());
    Ok(())
}

#[test]
fn concurrent_readers_get_whole_versions() -> Result {
    let office = office("")?;
    share_reader(&office)?;
    let workload = r#"python3 -c "
import itertools, os, time
os.chdir('/srv/data')
for version in itertools.cycle(range(256)):
    with open('new', 'wb') as file: file.write(bytes([version]) * (100_000 * (version % 3 + 1)))
    os.rename('new', 'state')
    if version == 0: print('replacing', flush=True)
    time.sleep(0.01)""#;
    let _workload = office.remote.start(ROOT, workload, "replacing")?;
    let script = "seq 4 | xargs -n 1 -P 4 python3 /shared/versions.py many";
    office.laptop.sh(DEV, &writing(script))?;
    Ok(())
}

#[test]
fn growing_file_is_followed_through_a_rotation() -> Result {
    let office = office("echo first >log")?;
    let mut by_handle = office.laptop.start(DEV, &writing("tail -f log"), "first")?;
    let mut by_name = office.laptop.start(DEV, &writing("tail -F log"), "first")?;
    office.remote.sh(ROOT, "echo second >>/srv/data/log")?;
    by_handle.wait_for_log("second")?;
    by_name.wait_for_log("second")?;
    let rotate = "cd /srv/data; mv log log.1; echo third >log";
    office.remote.sh(ROOT, rotate)?;
    by_name.wait_for_log("third")?;
    office.remote.sh(ROOT, "echo late >>/srv/data/log.1")?;
    by_handle.wait_for_log("late")?;
    assert!(!by_handle.log().contains("third"), "{}", by_handle.log());
    Ok(())
}

#[test]
fn mapped_pages_are_not_appended() -> Result {
    let office = office("")?;
    let script = r#"python3 -c "
import mmap
file = open('dir/file', 'a+b', buffering=0)
mapped = mmap.mmap(file.fileno(), 0)
mapped[:3] = b'CON'
mapped.flush()
file.write(b'more')""#;
    office.laptop.sh(DEV, &writing(script))?;
    assert_eq!(
        office.remote.sh(ROOT, "cat /srv/data/dir/file")?,
        "CONtent\nmore"
    );
    Ok(())
}

#[test]
fn moved_link_cannot_leave_the_volume() -> Result {
    let office = office("ln -s ../dir/file dir/link")?;
    let script = "cat dir/link; mv dir/link .; readlink link || echo refused";
    assert_eq!(office.laptop.sh(DEV, &writing(script))?, "content\nrefused");
    Ok(())
}

#[test]
fn killed_session_unmounts_a_volume_in_its_path() -> Result {
    let office = office("")?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "mkdir -p /run/mount")?;
    let start = "env PATH=/home/dev/m/bin:$PATH mesh session start a1/web";
    let mut session = laptop.start(DEV, start, "isolation: ")?;
    laptop.sh(DEV, "mesh session mount data m; cat m/dir/file")?;
    session.signal("KILL")?;
    session.wait()?;
    let script = "unmounted() { ! grep -q ^mesh-data /proc/mounts; }; eventually unmounted";
    laptop.sh(DEV, script)?;
    Ok(())
}

#[test]
fn programs_share_the_locks_of_an_open_file() -> Result {
    let office = office("")?;
    let script =
        "exec 3<dir/file; flock 3; echo more >>dir/file; flock -n dir/file true || echo locked
        rm dir/file; ls -A dir; cat /dev/fd/3";
    assert_eq!(
        office.laptop.sh(DEV, &writing(script))?,
        "locked\ncontent\nmore"
    );
    Ok(())
}

#[test]
fn open_old_version_does_not_cut_a_longer_one() -> Result {
    let office = office("seq 10 >state")?;
    let script = "exec 3<state; echo opened; eventually '[ $(stat -c %Y state) = 1 ]'
        [ $(stat -c %s state) = 48894 ]; cat <&3 >~/old; seq 10 | cmp - ~/old; seq 10000 | cmp - state";
    let mut command = office.laptop.start(DEV, &writing(script), "opened")?;
    office.remote.sh(
        ROOT,
        "cd /srv/data; seq 10000 >new; touch -d @1 new; mv new state",
    )?;
    assert!(command.wait()?.success(), "{}", command.log());
    Ok(())
}

#[test]
fn links_of_developers_do_not_redirect_the_agent() -> Result {
    let mut office = office(
        "mkdir uploads variables conf /srv/conf; echo A=1 | tee env conf/env >file; mount --bind conf /srv/conf
        mkdir -p /srv/private; echo SECRET=leaked >/srv/private/env",
    )?;
    office.reconfigure(
        "[[workload]] # The second.",
        "[[service]]
        name = 'socket'
        address = 'unix:/srv/data/socket'
        port = 81
        [[workload]]
        name = 'env'
        who = ['user:alice']
        env_files = ['/srv/data/env']
        [[workload]]
        name = 'bound'
        who = ['user:alice']
        secret_files = ['/srv/conf/env']
        [[workload]]
        name = 'file'
        who = ['user:alice']
        files = ['/srv/data/file']
        [[workload]]
        name = 'other'
        who = ['user:alice']
        env_dirs = ['/srv/data/variables']
        volumes = [{ name = 'uploads', path = '/srv/data/uploads', mount = '/uploads' }]
        [[workload]]",
    )?;
    let laptop = &office.laptop;
    let exec = |workload| format!("mesh session exec a1/{workload} -- true");
    for workload in ["env", "bound", "file"] {
        laptop.sh(DEV, &exec(workload))?;
    }
    // Each link stays in the volume where it is created.
    let plant = "mkdir -p a/b/c; rmdir uploads
        plant() { ln -s $1 a/b/c/link; mv -T a/b/c/link $2; }
        plant ../private/env env; plant ../private/env file; plant ../private/env conf/env; plant ../private/env socket
        plant ../../private/env variables/LINK; plant ../private uploads";
    laptop.sh(DEV, &writing(plant))?;
    let refusal = "leads out of a writable volume";
    for workload in ["env", "bound", "file"] {
        laptop.exits(DEV, &exec(workload), 125, refusal)?;
    }
    for message in [refusal, "LINK (is not a readable text"] {
        let script = "mesh session exec a1/other -- sh -c 'test -z \"$LINK\" -a ! -e /uploads/env'";
        laptop.exits(DEV, script, 0, message)?;
    }
    let mut session = office.session(DEV)?;
    office.exec("curl -s socket:81 || true")?;
    session.wait_for_log(refusal)
}
