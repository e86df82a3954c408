//! Config files as users write them: every file in `fixtures/config/valid` loads, and every file in
//! `fixtures/config/invalid` gives exactly the errors in its `.expected` file.
//!
//! `{dir}` in a fixture is replaced by the directory that it is copied to, which also has the certificates.
//! With `BLESS=1` in the environment, the tests rewrite the `.expected` and `.warnings` files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use certs::{Authority, Kind, Request, Validity};
use node::config::{
    AdminListen, ConfigErrors, IngressAuth, Loaded, NodeConfig, Place, ProxyConfig, Role, Sources,
    load,
};
use tempfile::TempDir;

const DAY: i64 = 24 * 60 * 60;

/// A directory with all files that the fixtures refer to.
pub(crate) struct Files {
    dir: TempDir,
}

impl Files {
    pub(crate) fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let at = |name: &str| dir.path().join(name);
        let always = Validity::between(1_000_000_000, 4_000_000_000).unwrap();
        let authority = Authority::create("example.com".parse().unwrap(), &always).unwrap();
        let imposter = Authority::create("example.com".parse().unwrap(), &always).unwrap();
        let other = Authority::create("example.org".parse().unwrap(), &always).unwrap();
        fs::write(at("ca.pem"), authority.ca_pem()).unwrap();
        fs::write(at("imposter-ca.pem"), imposter.ca_pem()).unwrap();
        fs::write(at("other-ca.pem"), other.ca_pem()).unwrap();
        let past = Validity::between(1_000_000_000, 1_000_086_400).unwrap();
        let expired = Authority::create("c.example.com".parse().unwrap(), &past).unwrap();
        fs::write(at("expired-ca.pem"), expired.ca_pem()).unwrap();
        let now = now();
        let past = Validity::between(1_000_000_000, 1_000_086_400).unwrap();
        let future = Validity::between(3_000_000_000, 3_000_086_400).unwrap();
        let soon = Validity::between(1_000_000_000, now + 3 * DAY + DAY / 2).unwrap();
        for (authority, kind, name, validity) in [
            (&authority, Kind::Proxy, "proxy-1", always),
            (&authority, Kind::Agent, "a1", always),
            (&authority, Kind::User, "alice", always),
            (&authority, Kind::Proxy, "expired", past),
            (&authority, Kind::Proxy, "future", future),
            (&authority, Kind::Proxy, "soon", soon),
            (&other, Kind::Proxy, "other", always),
        ] {
            let issued = authority
                .issue(&Request::new(kind, name.parse().unwrap(), validity))
                .unwrap();
            issued.save(dir.path()).unwrap();
        }
        fs::write(at("agents.txt"), "a1\na2 # the second\n\n").unwrap();
        fs::write(at("bad-agents.txt"), "a1\nA2\na3.example.com\n").unwrap();
        fs::write(
            at("garbage.pem"),
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        )
        .unwrap();
        fs::write(
            at("tokens.txt"),
            "# who\nci:0123456789abcdef0123456789abcdef\n",
        )
        .unwrap();
        fs::write(at("denied.txt"), "agent:a7 # lost\nproxy:p7\n").unwrap();
        fs::write(
            at("bad-denied.txt"),
            "agent:a7\na7\n\nagent:A7\nspiffe://example.com/agent/A7\n",
        )
        .unwrap();
        fs::write(at("bad-tokens.txt"), "ci:short\nno colon\n").unwrap();
        let quoted = "# CI\nci:\"0123456789abcdef\"\n";
        fs::write(at("quoted-tokens.txt"), quoted).unwrap();
        for name in ["tokens.txt", "bad-tokens.txt", "quoted-tokens.txt"] {
            chmod(&at(name), 0o600);
        }
        fs::create_dir(at("state")).unwrap();
        Self { dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a config file, and replaces `{dir}` in it by this directory.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        fs::write(
            &path,
            text.replace("{dir}", &self.dir.path().display().to_string()),
        )
        .unwrap();
        path
    }

    /// Replaces this directory in a text by `{dir}`.
    fn masked(&self, text: &str) -> String {
        text.replace(&self.dir.path().display().to_string(), "{dir}")
    }

    fn load(&self, text: &str) -> Result<Loaded, ConfigErrors> {
        load(&file(self.write("node.toml", text)))
    }

    fn errors(&self, text: &str) -> String {
        self.masked(&self.load(text).unwrap_err().to_string())
    }
}

fn now() -> i64 {
    let time = certs::system_time().current_time().unwrap();
    i64::try_from(time.as_secs()).unwrap()
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

pub(crate) fn file(path: PathBuf) -> Sources {
    Sources {
        file: Some(path),
        ..Sources::default()
    }
}

pub(crate) fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

pub(crate) fn role_config(loaded: Loaded) -> NodeConfig {
    loaded.into_settings().0.base
}

/// Returns the whole identities of the deny list.
pub(crate) fn denied(loaded: &Loaded) -> Vec<String> {
    let deny = loaded.clone().into_settings().0.deny;
    let mut identities = Vec::new();
    for entry in &deny.entries {
        if let mesh_config::DenyEntry::Identity(who) = entry {
            identities.push(who.to_string());
        }
    }
    identities
}

pub(crate) fn proxy(loaded: Loaded) -> ProxyConfig {
    match role_config(loaded) {
        NodeConfig::Proxy(proxy) => *proxy,
        NodeConfig::Agent(_) => panic!("an agent"),
    }
}

pub(crate) const PROXY: &str =
    "role = \"proxy\"\n[tls]\nca = \"ca.pem\"\ncert = \"proxy-1.pem\"\nkey = \"proxy-1.key\"\n";

fn fixtures(kind: &str) -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/config")
        .join(kind);
    let mut paths: Vec<PathBuf> = fs::read_dir(&dir)
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "toml")
        })
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    paths
}

/// Compares `actual` with the file beside a fixture, and collects the difference, so that a test reports all of them.
fn compare(fixture: &Path, extension: &str, actual: &str, differences: &mut Vec<String>) {
    let path = fixture.with_extension(extension);
    if std::env::var_os("BLESS").is_some() {
        if actual.is_empty() {
            let _ = fs::remove_file(&path);
        } else {
            fs::write(&path, format!("{actual}\n")).unwrap();
        }
        return;
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    if expected.trim_end() != actual {
        differences.push(format!(
            "{}\n--- expected\n{expected}\n--- actual\n{actual}\n",
            path.display()
        ));
    }
}

/// Asserts that each line starts with the place that is first in its entry, and contains the reason and remedy after it.
#[track_caller]
fn assert_errors<'a>(lines: impl IntoIterator<Item = &'a str>, expected: &[&[&str]]) {
    let lines: Vec<&str> = lines.into_iter().collect();
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.iter().zip(expected) {
        let matches = line
            .strip_prefix(parts[0])
            .is_some_and(|rest| parts[1..].iter().all(|part| rest.contains(part)));
        assert!(matches, "expected {parts:?} in {line}");
    }
}

#[test]
fn valid_files_load_and_show_themselves() {
    let files = Files::new();
    let mut differences = Vec::new();
    for fixture in fixtures("valid") {
        let name = fixture.file_name().unwrap().to_str().unwrap();
        let path = files.write(name, &fs::read_to_string(&fixture).unwrap());
        let loaded = load(&file(path)).unwrap_or_else(|errors| panic!("{name}:\n{errors}"));
        compare(
            &fixture,
            "warnings",
            &files.masked(&loaded.warnings.join("\n")),
            &mut differences,
        );
        // The output of `config show` loads from any directory and has the same meaning.
        let shown = loaded.to_toml().unwrap();
        let elsewhere = TempDir::new().unwrap();
        let again = elsewhere.path().join("shown.toml");
        fs::write(&again, &shown).unwrap();
        let reloaded =
            load(&file(again)).unwrap_or_else(|errors| panic!("{name}:\n{shown}\n{errors}"));
        assert_eq!(reloaded.to_toml().unwrap(), shown, "{name}");
        assert_eq!(
            format!("{:?}", role_config(reloaded)),
            format!("{:?}", role_config(loaded.clone())),
            "{name}"
        );
        for secret in ["0123456789abcdef", "PRIVATE KEY", "BEGIN"] {
            assert!(!shown.contains(secret), "{name}:\n{shown}");
            assert!(!format!("{loaded:?}").contains(secret), "{name}");
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn invalid_files_give_exactly_their_errors() {
    let files = Files::new();
    let mut differences = Vec::new();
    for fixture in fixtures("invalid") {
        let name = fixture.file_name().unwrap().to_str().unwrap();
        let path = files.write(name, &fs::read_to_string(&fixture).unwrap());
        let errors = match load(&file(path)) {
            Ok(_) => panic!("{name} was accepted"),
            Err(errors) => files.masked(&errors.to_string()),
        };
        compare(&fixture, "expected", &errors, &mut differences);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn all_errors_are_reported_together() {
    let files = Files::new();
    let text = fs::read_to_string(
        fixtures("invalid")
            .into_iter()
            .find(|path| path.ends_with("many.toml"))
            .unwrap(),
    )
    .unwrap();
    let errors = files.load(&text).unwrap_err();
    assert!(errors.iter().count() >= 10, "{errors}");
    for error in &errors {
        assert!(
            matches!(&error.place, Place::File { line: Some(_), .. }),
            "{error}"
        );
        assert!(
            !error.key.is_empty() && !error.what.is_empty() && !error.remedy.to_string().is_empty(),
            "{error:?}"
        );
    }
}

#[test]
fn later_layers_override_earlier_ones() {
    let files = Files::new();
    let path = files.write(
        "node.toml",
        &format!("{PROXY}[quic]\nlisten = \"127.0.0.1:1\"\nstreams_max = 1\nshards = 1\n[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:10\"\nconnections_max = 5\n[[grant]]\nwho = \"ingress:*\"\nmay = \"dial\"\n"),
    );
    let loaded = load(&Sources {
        env: pairs(&[
            ("MESH__QUIC__LISTEN", "127.0.0.1:2"),
            ("MESH__QUIC__STREAMS_MAX", "2"),
            ("MESH__INGRESS__0__LISTEN", "127.0.0.1:20"),
            ("MESH__LOG__LEVEL", "debug"),
            ("MESH_ADMIN", "http://127.0.0.1:7480"),
            ("MESH_IDENTITY", "alice.pem"),
            ("PATH", "/bin"),
        ]),
        set: pairs(&[
            ("quic.listen", "127.0.0.1:3"),
            ("quic.listen", "127.0.0.1:4"),
            ("ingress[1].kind", "http"),
            ("ingress[1].listen", "127.0.0.1:0"),
            ("proxy.peers", "[\"p2:1\", \"p3:1\"]"),
            ("proxy.group", "2024"),
            ("metrics.listen", "\"127.0.0.1:0\""),
        ]),
        ..file(path)
    })
    .unwrap();
    assert_eq!(loaded.warnings, [""; 0]);
    let proxy = proxy(loaded);
    assert_eq!(proxy.common.quic.listen.port(), 4);
    assert_eq!(proxy.common.quic.streams_max, 2);
    assert_eq!(proxy.common.log.filter, "debug");
    assert_eq!(proxy.ingresses.len(), 2);
    assert_eq!(proxy.ingresses[0].listen.port(), 20);
    assert_eq!(proxy.ingresses[0].connections_max, 5);
    assert_eq!(proxy.peers, ["p2:1", "p3:1"]);
    assert_eq!(proxy.group.as_str(), "2024");
    assert!(proxy.common.metrics.is_some());
}

/// Writes the files `parts`, and a config that includes them.
fn included(files: &Files, include: &str, parts: &[(&str, &str)]) -> Sources {
    fs::create_dir_all(files.path("conf.d")).unwrap();
    for (name, text) in parts {
        files.write(name, text);
    }
    file(files.write("node.toml", &format!("include = {include}\n{PROXY}[log]\nlevel = \"warn\"\nformat = \"json\"\n[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:1\"\n")))
}

#[test]
fn included_files_override_and_add() {
    let files = Files::new();
    let http = |port: u16| format!("[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:{port}\"\n");
    let sources = included(
        &files,
        "[\"conf.d\", \"last.toml\"]",
        &[
            (
                "conf.d/20-b.toml",
                &format!("[log]\nlevel = \"debug\"\n{}", http(3)),
            ),
            (
                "conf.d/10-a.toml",
                &format!("[log]\nlevel = \"trace\"\n{}{}", http(2), http(22)),
            ),
            ("conf.d/30-off.toml.disabled", "nonsense"),
            ("conf.d/.#20-b.toml", "nonsense"),
            // Paths are relative to the file that contains them.
            (
                "conf.d/40-trust.toml",
                "[[trust]]\ncluster = \"example.org\"\nca = \"../other-ca.pem\"\n",
            ),
            ("last.toml", "[proxy]\ngroup = \"last\"\npeers = \"p2:1\"\n"),
        ],
    );
    let loaded = load(&sources).unwrap();
    let read: Vec<String> = loaded
        .files
        .iter()
        .map(|path| files.masked(&path.display().to_string()))
        .collect();
    for file in [
        "conf.d",
        "conf.d/10-a.toml",
        "conf.d/40-trust.toml",
        "conf.d/../other-ca.pem",
        "last.toml",
    ] {
        assert!(
            read.contains(&format!("{{dir}}/{file}")),
            "{file}: {read:?}"
        );
    }
    assert!(
        !read
            .iter()
            .any(|path| path.contains("disabled") || path.contains('#')),
        "{read:?}"
    );
    let proxy = proxy(loaded);
    let ports: Vec<u16> = proxy
        .ingresses
        .iter()
        .map(|ingress| ingress.listen.port())
        .collect();
    assert_eq!(ports, [1, 2, 22, 3]);
    assert_eq!(proxy.common.log.filter, "debug");
    assert!(matches!(
        proxy.common.log.format,
        node::config::LogFormat::Json
    ));
    assert_eq!(proxy.group.as_str(), "last");
    assert_eq!(proxy.peers, ["p2:1"]);
    assert_eq!(proxy.trust.len(), 1);

    // Variables and flags take precedence over all files, and their indexes count the entries of all files.
    let sources = Sources {
        env: pairs(&[("MESH__INGRESS__3__LISTEN", "127.0.0.1:4")]),
        set: pairs(&[("log.level", "error")]),
        ..sources
    };
    let proxy = self::proxy(load(&sources).unwrap());
    assert_eq!(proxy.ingresses[3].listen.port(), 4);
    assert_eq!(proxy.common.log.filter, "error");
}

#[test]
fn errors_name_the_included_file() {
    let files = Files::new();
    let sources = included(
        &files,
        "[\"conf.d\", \"absent\"]",
        &[
            ("conf.d/a.toml", "include = \"x\"\n[quic]\nkeepalive = 5\n"),
            (
                "conf.d/b.toml",
                "[[ingress]]\nkind = \"http\"\nlisten = \"here\"\n[[ingress]]\nkind = \"http\"\n",
            ),
        ],
    );
    let sources = Sources {
        set: pairs(&[("include", "more.toml")]),
        ..sources
    };
    let errors = files.masked(&load(&sources).unwrap_err().to_string());
    assert_errors(
        errors.lines(),
        &[
            &[
                "{dir}/conf.d/a.toml:1: include: ",
                "not allowed",
                "{dir}/node.toml",
            ],
            &[
                "{dir}/conf.d/a.toml:3: quic.keepalive: ",
                "duration",
                "got 5",
                "\"30s\"",
            ],
            &[
                "{dir}/conf.d/b.toml:3: ingress[0].listen: ",
                "\"here\"",
                "IP:port",
            ],
            &[
                "{dir}/node.toml:1: include[1]: ",
                "{dir}/absent does not exist",
                "create it",
            ],
            &["--set include: ", "only", "--config"],
        ],
    );
}

#[test]
fn flags_alone_are_a_complete_config() {
    let files = Files::new();
    let at = |name: &str| files.path(name).display().to_string();
    let loaded = load(&Sources {
        role: Some(Role::Agent),
        env: pairs(&[("MESH__ROLE", "proxy"), ("MESH__NAME", "a1")]),
        set: pairs(&[
            ("tls.ca", &at("ca.pem")),
            ("tls.cert", &at("a1.pem")),
            ("tls.key", &at("a1.key")),
            ("agent.proxies", "lb.example.com:7443"),
            (
                "service",
                "[{ name = \"web\", address = \"127.0.0.1:80\" }]",
            ),
        ]),
        ..Sources::default()
    })
    .unwrap();
    let NodeConfig::Agent(agent) = role_config(loaded) else {
        panic!("a proxy")
    };
    assert_eq!(agent.common.name.as_str(), "a1");
    assert_eq!(agent.common.cluster.as_str(), "example.com");
    assert_eq!(agent.proxies, ["lb.example.com:7443"]);
    assert!(agent.allow.permits_address("127.0.0.1:80".parse().unwrap()));
    assert!(!agent.allow.permits_address("127.0.0.1:81".parse().unwrap()));
}

#[test]
fn the_role_flag_takes_precedence() {
    let files = Files::new();
    let sources = Sources {
        role: Some(Role::Agent),
        ..file(files.write("node.toml", PROXY))
    };
    let errors = files.masked(&load(&sources).unwrap_err().to_string());
    assert_errors(
        errors.lines(),
        &[
            &[
                "{dir}/node.toml:4: tls.cert: ",
                "{dir}/proxy-1.pem",
                "role is agent",
                "mesh certs issue agent NAME",
            ],
            &["{dir}/node.toml: agent.proxies: ", "not set", "proxies = ["],
        ],
    );
}

#[test]
fn variables_and_flags_are_named_in_errors() {
    let files = Files::new();
    let sources = Sources {
        env: pairs(&[
            ("MESH__QUIC__STREM_WINDOW", "1MiB"),
            ("MESH__QUIC__STREAMS_MAX", "many"),
            ("MESH__PROXY__PEERS", "[\"p2:1\", \"p3\"]"),
            ("MESH__", "1"),
            ("MESH__0__X", "1"),
            ("MESH__STORE__URL", "x"),
            ("MESH__QUIC", "5"),
        ]),
        set: pairs(&[
            ("quic.stream_window", "8MiB"),
            ("quick.listen", "127.0.0.1:1"),
            ("", "x"),
            ("ingress[999].listen", "127.0.0.1:1"),
            ("quic.mtu_max", "\"1200\""),
        ]),
        ..file(files.write("node.toml", PROXY))
    };
    let errors = load(&sources).unwrap_err().to_string();
    let mut expected: [&[&str]; 12] = [
        &["MESH__: ", "no key", "MESH__SECTION__KEY"],
        &["MESH__0__X: ", "no key", "MESH__SECTION__KEY"],
        &[
            "MESH__PROXY__PEERS: proxy.peers[1]: ",
            "\"p3\"",
            "port is missing",
            "host:port",
        ],
        &["MESH__QUIC: quic: ", "table", "got 5", "[quic]"],
        &[
            "MESH__QUIC__STREAMS_MAX: quic.streams_max: ",
            "integer",
            "\"many\"",
            "without quotes",
        ],
        &[
            "MESH__QUIC__STREM_WINDOW: quic.strem_window: ",
            "unknown key",
            "\"stream_window\"",
        ],
        &[
            "MESH__STORE__URL: store.url: ",
            "not a store URL",
            "redb:PATH",
            "etcd://",
        ],
        &[
            "--set quic.mtu_max: ",
            "integer",
            "\"1200\"",
            "without quotes",
        ],
        &["--set quick: ", "unknown key", "\"quic\""],
        &["--set \"\": ", "not a key", "KEY=VALUE"],
        &["--set \"ingress[999].listen\": ", "not a key", "KEY=VALUE"],
        &[
            "--set quic.stream_window: ",
            "\"8MiB\"",
            "limit",
            "64KiB to 4MiB",
        ],
    ];
    let mut lines: Vec<&str> = errors.lines().collect();
    lines.sort_unstable();
    expected.sort_unstable();
    assert_errors(lines, &expected);
}

#[test]
fn gaps_in_lists_are_errors() {
    let files = Files::new();
    let sources = Sources {
        set: pairs(&[
            ("ingress[1].kind", "http"),
            ("ingress[1].listen", "127.0.0.1:0"),
        ]),
        ..file(files.write("node.toml", PROXY))
    };
    assert_errors(
        load(&sources).unwrap_err().to_string().lines(),
        &[&["ingress[0]: ", "not set", "without a gap"]],
    );
}

#[test]
fn files_that_cannot_be_read_are_errors() {
    let files = Files::new();
    let failure =
        |path: &Path| files.masked(&load(&file(path.to_owned())).unwrap_err().to_string());
    fs::write(files.path("binary.toml"), [0xff, 0xfe, 0]).unwrap();
    fs::write(files.path("large.toml"), "#".repeat((8 << 20) + 1)).unwrap();
    for (name, reason, remedy) in [
        ("absent.toml", "does not exist", "--config"),
        ("state", "not a file", "--config"),
        ("binary.toml", "UTF-16", "save it as UTF-8"),
        ("large.toml", "limit of 8MiB", "`include`"),
    ] {
        let place = format!("{{dir}}/{name}: ");
        assert_errors(
            failure(&files.path(name)).lines(),
            &[&[&place, reason, remedy]],
        );
    }
}

#[test]
fn an_empty_config_is_an_error() {
    let errors = load(&Sources::default()).unwrap_err().to_string();
    assert!(
        errors.starts_with("role: is not set: write role = \"proxy\""),
        "{errors}"
    );
    assert!(errors.contains("\ntls: is not set: "), "{errors}");
}

#[test]
fn defaults_match_the_documentation() {
    let files = Files::new();
    let proxy = proxy(files.load(PROXY).unwrap());
    assert_eq!(proxy.common.quic.listen.to_string(), "0.0.0.0:7443");
    assert_eq!(proxy.common.quic.stream_window_bytes, 2 << 20);
    assert_eq!(proxy.common.quic.buffer_bytes_max, 1 << 30);
    assert_eq!(proxy.common.drain_deadline.as_secs(), 30);
    assert_eq!(proxy.drain_notice.as_secs(), 5);
    assert_eq!(proxy.dial_deadline.as_secs(), 10);
    assert_eq!(proxy.group.as_str(), "default");
    assert_eq!(proxy.generation.0, 0);
    assert!(
        proxy.state_dir.is_none() && proxy.common.admin.is_none() && proxy.common.metrics.is_none()
    );
}

#[test]
fn paths_are_relative_to_the_file_and_secrets_are_read() {
    let files = Files::new();
    let text = fs::read_to_string(
        fixtures("valid")
            .into_iter()
            .find(|path| path.ends_with("proxy-full.toml"))
            .unwrap(),
    )
    .unwrap();
    let proxy = proxy(files.load(&text).unwrap());
    assert_eq!(proxy.state_dir.unwrap(), files.path("state"));
    let [loopback, tokens, certificates, ..] = &proxy.ingresses[..] else {
        panic!("fewer than three")
    };
    assert!(matches!(loopback.auth, IngressAuth::Open));
    let IngressAuth::Tokens(table) = &tokens.auth else {
        panic!("no tokens")
    };
    assert_eq!(
        table
            .matches(b"0123456789abcdef0123456789abcdef")
            .unwrap()
            .as_str(),
        "ci"
    );
    assert_eq!(
        tokens.hosts,
        ["mesh.example.com", "203.0.113.10", "2001:db8::10"]
    );
    assert_eq!(tokens.certificates[0].tls.not_after, 4_000_000_000);
    let upstream_ca = tokens.kind_keys.upstream_ca.as_ref().unwrap();
    assert_eq!(upstream_ca.certificates().len(), 1);
    assert!(
        matches!(&certificates.auth, IngressAuth::ClientCa(authorities) if authorities.certificates().len() == 1)
    );
    let admin = proxy.common.admin.unwrap();
    assert_eq!(
        admin.listen,
        AdminListen::Unix("/run/mesh/admin.sock".into())
    );
    assert!(matches!(admin.auth, IngressAuth::Tokens(_)));
}

#[test]
fn the_files_of_a_config_are_listed() {
    let files = Files::new();
    let masked_paths = |paths: &[PathBuf]| -> Vec<String> {
        paths
            .iter()
            .map(|path| files.masked(&path.display().to_string()))
            .collect()
    };
    let text = format!(
        "{PROXY}[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:0\"\nauth = {{ tokens_file = \"tokens.txt\" }}\n\
         [[trust]]\ncluster = \"example.org\"\nca = \"other-ca.pem\"\n"
    );
    assert_eq!(
        masked_paths(&files.load(&text).unwrap().files),
        [
            "{dir}/ca.pem",
            "{dir}/node.toml",
            "{dir}/other-ca.pem",
            "{dir}/proxy-1.key",
            "{dir}/proxy-1.pem",
            "{dir}/tokens.txt",
        ]
    );
    // Errors list the files too, including a missing one, which may be created later.
    let errors = files
        .load(&text.replace("tokens.txt", "later.txt"))
        .unwrap_err();
    assert!(
        masked_paths(errors.files()).contains(&"{dir}/later.txt".to_owned()),
        "{errors:?}"
    );
    assert_eq!(errors.files().len(), 6);
}

#[test]
fn denied_identities_default_to_the_own_cluster() {
    let files = Files::new();
    files.write(
        "denied.txt",
        "user:alice\nspiffe://example.org/proxy/p1\nproxy:proxy-1\n",
    );
    let loaded = files
        .load(&format!("{PROXY}deny = \"denied.txt\"\n"))
        .unwrap();
    assert_eq!(
        denied(&loaded),
        [
            "spiffe://example.com/proxy/proxy-1",
            "spiffe://example.com/user/alice",
            "spiffe://example.org/proxy/p1",
        ]
    );
    assert!(
        loaded.warnings[0].contains("tls.deny: denies this node itself"),
        "{:?}",
        loaded.warnings
    );
}

#[test]
fn expiring_certificates_and_readable_secrets_cause_warnings() {
    let files = Files::new();
    chmod(&files.path("soon.key"), 0o644);
    chmod(&files.path("tokens.txt"), 0o604);
    let loaded = files
        .load("role = \"proxy\"\n[tls]\nca = \"ca.pem\"\ncert = \"soon.pem\"\nkey = \"soon.key\"\n[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:0\"\nauth = { tokens_file = \"tokens.txt\" }\n[[grant]]\nwho = \"token:*\"\nmay = \"dial\"\n")
        .unwrap();
    let warnings: Vec<String> = loaded
        .warnings
        .iter()
        .map(|warning| files.masked(warning))
        .collect();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    assert!(
        warnings[0].starts_with("{dir}/node.toml:4: tls.cert: expires in 3 days, at "),
        "{warnings:?}"
    );
    assert_errors(
        warnings[1].lines(),
        &[&[
            "{dir}/node.toml:5: tls.key: ",
            "every user",
            "chmod 600 {dir}/soon.key",
        ]],
    );
    assert!(
        warnings[2].starts_with(
            "{dir}/node.toml:9: ingress[0].auth.tokens_file: {dir}/tokens.txt can be read"
        ),
        "{warnings:?}"
    );
}

#[test]
fn a_certificate_that_is_not_yet_valid_is_an_error() {
    let files = Files::new();
    let errors = files.errors(&PROXY.replace("proxy-1", "future"));
    assert!(errors.starts_with("{dir}/node.toml:4: tls.cert: {dir}/future.pem is valid from 2065-01-24T05:20:00Z, and this host's clock shows "), "{errors}");
}

#[test]
fn errors_name_the_line_within_long_lists() {
    let files = Files::new();
    let errors = files.errors(&format!(
        "{PROXY}[proxy]\npeers = [\n  \"p2:1\",\n  \"p3\",\n  \"p4:1\",\n]\n"
    ));
    assert!(
        errors.starts_with("{dir}/node.toml:9: proxy.peers[1]: \"p3\" is not host:port"),
        "{errors}"
    );
}

#[test]
fn a_file_store_is_in_the_state_directory() {
    let files = Files::new();
    let with =
        |text: &str| format!("{PROXY}[proxy]\nstate_dir = \"state\"\n[store]\nurl = {text:?}\n");
    let url = |text: &str| match files.load(&with(text)).map(role_config) {
        Ok(NodeConfig::Proxy(proxy)) => proxy.store.map(|url| files.masked(&url.to_string())),
        Ok(NodeConfig::Agent(_)) => None,
        Err(errors) => Some(files.masked(&errors.to_string())),
    };
    assert_eq!(url("redb:a/b.redb").unwrap(), "redb:{dir}/state/a/b.redb");
    assert_eq!(url("redb:/var/b.redb").unwrap(), "redb:/var/b.redb");
    let etcd = url("etcd://mesh:s3cret@etcd-1,etcd-2:2380/fleet?ca=etcd-ca.pem").unwrap();
    assert!(!etcd.contains("s3cret"), "{etcd}");
    if cfg!(feature = "etcd") {
        assert_eq!(
            etcd,
            "etcd://mesh:***@etcd-1:2379,etcd-2:2380/fleet/?ca={dir}/etcd-ca.pem"
        );
    } else {
        assert!(
            etcd.contains("store.url: this build of node does not support etcd"),
            "{etcd}"
        );
    }
}

#[test]
fn booleans_do_not_name_a_signer() {
    let files = Files::new();
    let load_with = |value| {
        load(&Sources {
            env: pairs(&[("MESH__TLS__RENEW", value)]),
            ..file(files.write("node.toml", PROXY))
        })
    };
    for value in ["true", "false", "yes", "no", "on"] {
        let error = load_with(value).unwrap_err().to_string();
        assert!(
            error.contains("tls.renew") && error.contains("write \"off\""),
            "{error}"
        );
    }
    assert_eq!(
        load_with("off").unwrap().into_settings().renewal().signer,
        None
    );
}
