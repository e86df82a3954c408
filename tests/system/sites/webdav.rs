//! WebDAV with Apache, which checks the scheme, host and port of each URL.

use mesh_harness::Result;
use mesh_harness::ports::free_port;

use super::applications::Apache;
use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};

#[test]
fn files_are_moved_within_their_site() -> Result {
    let apache = Apache::with(
        &["dav", "dav_fs"],
        "DavLockDB files/locks\n<Location />\nDav On\n</Location>",
        "",
    )?;
    let (mut mesh, by_path) = (Websites::new()?, free_port()?);
    mesh.start(&[
        ingress(mesh.secure, TLS),
        format!("[[ingress]]\nkind = 'http'\nlisten = '{by_path}'\n"),
        site("same", apache.addr, ""),
        site(
            "same",
            apache.addr,
            &format!("path = '/files/private'\n{TOKEN_AUTH}"),
        ),
        site(
            "mapped",
            apache.addr,
            "path = '/second'\ntarget_host = 'second'",
        ),
        site("renamed", apache.addr, "target_host = 'localhost'"),
        site(
            "mapped",
            apache.addr,
            "path = '/dav'\ntarget_path = '/files'",
        ),
    ])?;
    let lock = "<lockinfo xmlns='DAV:'><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>";
    for base in [
        mesh.https("same", "/files"),
        mesh.https("renamed", "/files"),
        mesh.https("mapped", "/dav"),
        format!("http://{by_path}/client/a1/http/{}/files", apache.addr),
    ] {
        let (from, to) = (format!("{base}/draft"), format!("{base}/f%C3%BCr%20you"));
        mesh.curl(&from, &["-XPUT", "-dtext"])?.expect(201);
        let locked = mesh.curl(&from, &["-XLOCK", "-d", lock])?.expect(200);
        let (destination, token) = (format!("-HDestination: {to}"), locked.header("lock-token"));
        mesh.curl(
            &from,
            &["-XMOVE", &destination, &format!("-HIf: <{from}> ({token})")],
        )?
        .expect(201);
        assert_eq!(mesh.curl(&to, &[])?.body, "text");
        mesh.curl(&to, &["-XDELETE"])?.expect(204);
    }
    for (name, from, to) in [
        ("mapped", "/dav/a", mesh.https("mapped", "/other")),
        (
            "mapped",
            "/dav/a",
            mesh.https("mapped", "/dav/%2e%2e/other"),
        ),
        ("mapped", "/dav/a", "other".to_owned()),
        ("mapped", "/dav/a", mesh.https("mapped", "/second/a")),
        ("same", "/a", mesh.https("same", "/files/")),
        ("same", "/files/", mesh.https("same", "/a")),
        ("same", "/files/a", mesh.https("same", "/files/private/a")),
        (
            "same",
            "/files/a",
            "http://localhost/files/PRIVATE/a".to_owned(),
        ),
    ] {
        let reply = mesh.curl(
            &mesh.https(name, from),
            &["-XCOPY", &format!("-HDestination: {to}")],
        )?;
        assert_eq!(reply.header("x-mesh-error"), "not_allowed", "{to}");
    }
    Ok(())
}

#[test]
fn a_parent_gives_no_access_to_a_protected_folder() -> Result {
    let apache = Apache::with(
        &["dav", "dav_fs"],
        "DavLockDB files/locks\n<Location />\nDav On\nDavDepthInfinity On\n</Location>",
        "",
    )?;
    let private = format!("path = '/files/team/private'\n{TOKEN_AUTH}");
    let mesh = Websites::serving(&[
        site("dav", apache.addr, ""),
        site("dav", apache.addr, &private),
    ])?;
    let token = format!("-HX-Mesh-Token: {TOKEN}");
    for (path, args, status) in [
        ("team/", &["-XMKCOL"][..], 201),
        ("team/open/", &["-XMKCOL"], 201),
        ("team/private/", &["-XMKCOL", &token], 201),
        ("team/", &["-XPROPFIND", "-HDepth: 0"], 207),
        ("team/", &["-XPROPFIND", "-HDepth: 1"], 207),
        ("team/", &["-XPROPFIND"], 403),
        ("team/", &["-XPROPFIND", "-HDepth: infinity"], 403),
        (
            "team/",
            &["-XPROPFIND", "-HDepth: 1", "-HDepth: infinity"],
            403,
        ),
        (
            "team/",
            &["-XPROPFIND", "-HDepth: 1", "-HConnection: Depth"],
            403,
        ),
        ("team/", &["-XLOCK"], 403),
        ("team/", &["-XDELETE", "-HDepth: 0"], 403),
        ("%74eam", &["-XDELETE"], 403),
        ("team/open/", &["-XPROPFIND"], 207),
        ("team/open/", &["-XDELETE"], 204),
        ("team/", &["-XPROPFIND", &token], 207),
        ("team/", &["-XDELETE", &token], 204),
    ] {
        let reply = mesh.curl(&mesh.http("dav", &format!("/files/{path}")), args)?;
        assert_eq!(reply.status, status, "{path} {args:?}: {}", reply.body);
    }
    Ok(())
}
