//! Files as various editors, systems and spreadsheets save them: each format has the same meaning, or gives an error
//! with a remedy.

use std::fs;

use node::config::{IngressAuth, Loaded, Sources, load};

use crate::config::{Files, denied, file, pairs, proxy, role_config};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A config that refers to a file of each kind.
const CONFIG: &str = r#"role = "proxy"
include = "more.toml"

[tls]
ca = "ca.pem"
cert = "proxy-1.pem"
key = "proxy-1.key"
deny = "denied.txt"

[proxy]
expected_agents_file = "agents.txt"

[[ingress]]
kind = "http"
listen = "127.0.0.1:0"
auth = { tokens_file = "tokens.txt" }
upstream_ca = "authorities.pem"

[[trust]]
cluster = "example.org"
ca = "other-ca.pem"
"#;

const KINDS: [&str; 10] = [
    "node.toml",
    "more.toml",
    "ca.pem",
    "proxy-1.pem",
    "proxy-1.key",
    "denied.txt",
    "agents.txt",
    "tokens.txt",
    "authorities.pem",
    "other-ca.pem",
];

/// The name of a text format, and its conversion.
type Form = (&'static str, fn(&str) -> String);

fn site() -> Files {
    let files = Files::new();
    files.write("node.toml", CONFIG);
    files.write(
        "more.toml",
        "# Who may dial\n[[grant]]\nwho = [\"user:alice\"]\nmay = [\"dial\"]\n",
    );
    files.write("denied.txt", "# lost\nagent:a7\nuser:bob # left\n");
    files.write("agents.txt", "# all\na1\na2\n");
    files.write("tokens.txt", &format!("# who\nci:{TOKEN}\n"));
    let authority = |name: &str| fs::read_to_string(files.path(name)).unwrap();
    let both = authority("ca.pem") + &authority("other-ca.pem");
    files.write("authorities.pem", &both);
    files
}

fn load_all(files: &Files) -> Loaded {
    load(&file(files.path("node.toml"))).unwrap()
}

/// Checks the values from the files, not only that the files were accepted.
fn check(loaded: Loaded, form: &str) {
    assert_eq!(
        denied(&loaded),
        [
            "spiffe://example.com/agent/a7",
            "spiffe://example.com/user/bob"
        ],
        "{form}"
    );
    let proxy = proxy(loaded);
    let expected = proxy.expected_agents.iter();
    let expected: Vec<&str> = expected.map(|name| name.as_str()).collect();
    assert_eq!(expected, ["a1", "a2"], "{form}");
    assert_eq!(proxy.grants.len(), 1, "{form}");
    assert_eq!(proxy.trust.len(), 1, "{form}");
    let ingress = &proxy.ingresses[0];
    let IngressAuth::Tokens(tokens) = &ingress.auth else {
        panic!("{form}: no tokens")
    };
    assert_eq!(tokens.matches(TOKEN.as_bytes()).unwrap().as_str(), "ci");
    let upstream_ca = ingress.kind_keys.upstream_ca.as_ref().unwrap();
    assert_eq!(upstream_ca.certificates().len(), 2, "{form}");
    assert_eq!(proxy.common.name.as_str(), "proxy-1", "{form}");
}

#[test]
fn text_formats_do_not_change_the_meaning() {
    let forms: [Form; 7] = [
        ("as it is", |text| text.to_owned()),
        ("byte-order mark", |text| format!("\u{feff}{text}")),
        // As when two files with byte-order marks are joined.
        ("marks within", |text| {
            text.replace("\n-----BEGIN", "\n\u{feff}-----BEGIN")
                .replace("\n#", "\n\u{feff}#")
        }),
        ("Windows", |text| {
            format!("\u{feff}{}", text.replace('\n', "\r\n"))
        }),
        ("old Mac", |text| text.replace('\n', "\r")),
        ("spaces at the ends of lines", |text| {
            text.replace('\n', " \t\n")
        }),
        ("no last line end, indented", |text| {
            let lines: Vec<String> = text.lines().map(|line| format!("  {line}")).collect();
            lines.join("\n")
        }),
    ];
    for (form, change) in forms {
        let files = site();
        for kind in KINDS {
            let text = fs::read_to_string(files.path(kind)).unwrap();
            fs::write(files.path(kind), change(&text)).unwrap();
        }
        check(load_all(&files), form);
    }
}

#[test]
fn utf16_does_not_change_the_meaning() {
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let files = site();
        for kind in KINDS {
            let text = fs::read_to_string(files.path(kind)).unwrap();
            let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let utf16: Vec<u8> = text.encode_utf16().flat_map(to_bytes).collect();
            fs::write(files.path(kind), utf16).unwrap();
        }
        check(load_all(&files), "UTF-16");
    }
}

#[test]
fn backslashes_in_double_quotes_are_errors() {
    let files = site();
    for (name, path, place, text) in [
        (
            "denied.txt",
            r"C:\mesh\denied.txt",
            ":8: tls.deny",
            "not valid TOML",
        ),
        (
            "denied.txt",
            r"C:\temp\new",
            ":8: tls.deny",
            "in single quotes",
        ),
        (
            "more.toml",
            r"C:\temp\new.toml",
            ":2: include",
            "in single quotes",
        ),
    ] {
        fs::write(files.path("node.toml"), CONFIG.replace(name, path)).unwrap();
        let errors = load(&file(files.path("node.toml")))
            .unwrap_err()
            .to_string();
        let is_explained = |line: &str| line.contains(place) && line.contains(text);
        assert!(errors.lines().any(is_explained), "{path}: {errors}");
    }
}

#[test]
fn errors_for_other_encodings_name_the_remedy() {
    for kind in KINDS {
        let files = site();
        let text = fs::read_to_string(files.path(kind)).unwrap();
        let marked = format!("\u{feff}{text}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(files.path(kind), &utf16[..utf16.len() - 1]).unwrap();
        let errors = load(&file(files.path("node.toml")))
            .unwrap_err()
            .to_string();
        let named = errors.lines().find(|line| {
            line.contains(kind) && line.contains("like UTF-16") && line.contains("save it as UTF-8")
        });
        assert!(named.is_some(), "{kind}: {errors}");

        // The `>>` of Windows PowerShell appends UTF-16 to any file.
        fs::write(files.path(kind), [text.as_bytes(), b"#\0\r\0\n\0"].concat()).unwrap();
        let errors = load(&file(files.path("node.toml")))
            .unwrap_err()
            .to_string();
        let cause = format!("line {} has a NUL byte", text.lines().count() + 1);
        let named = errors.lines().find(|line| {
            line.contains(kind) && line.contains(&cause) && line.contains("save it as UTF-8")
        });
        assert!(named.is_some(), "{kind}: {errors}");

        // Text in a legacy code page.
        if kind.ends_with(".txt") || kind.ends_with(".toml") {
            fs::write(
                files.path(kind),
                [text.as_bytes(), b"# Stra\xdfe\n"].concat(),
            )
            .unwrap();
            let errors = load(&file(files.path("node.toml")))
                .unwrap_err()
                .to_string();
            let line = format!("is not in UTF-8: line {}", text.lines().count() + 1);
            assert!(errors.contains(&line), "{kind}: {errors}");
        }
    }
}

#[test]
fn the_encoding_of_files_that_are_read_later_is_checked() {
    let files = Files::new();
    files.write("late", "A=1\nB\0=\0\r\0\n\0");
    let is_reported =
        |line: &str| line.contains("late is not") && line.contains("line 2 has a NUL");

    let agent = r#"role = "agent"
tls = { ca = "ca.pem", cert = "a1.pem", key = "a1.key" }
agent = { proxies = "lb.example.com:7443", allow = "h:1" }
workload = [{ name = "web", who = "user:alice", env_files = "late", secret_files = "late" }]
"#;
    let loaded = load(&file(files.write("node.toml", agent))).unwrap();
    let warnings = loaded.warnings.iter().filter(|line| is_reported(line));
    assert_eq!(warnings.count(), 2, "{:?}", loaded.warnings);

    if cfg!(feature = "etcd") {
        for query in ["password_file=late", "password_file=absent&ca=late"] {
            let proxy = format!(
                r#"role = "proxy"
tls = {{ ca = "ca.pem", cert = "proxy-1.pem", key = "proxy-1.key" }}
store.url = "etcd://me@etcd:2379/mesh?{query}"
"#
            );
            let errors = load(&file(files.write("node.toml", &proxy)))
                .unwrap_err()
                .to_string();
            assert!(errors.lines().any(is_reported), "{query}: {errors}");
        }
    }
}

#[test]
fn join_files_accept_the_same_formats() {
    let files = Files::new();
    let read = |name: &str| fs::read_to_string(files.path(name)).unwrap();
    let join = node::config::join::JoinFile::new(
        vec!["192.0.2.1:7443".into()],
        read("ca.pem"),
        read("a1.pem"),
        read("a1.key"),
    );
    let text = join.to_text("For a1.").unwrap();
    let sources = Sources {
        join: Some(files.path("a1.join")),
        ..Sources::default()
    };
    for form in [
        text.clone(),
        format!("\u{feff}{text}"),
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
        text.replace('\n', "\r"),
    ] {
        fs::write(files.path("a1.join"), form).unwrap();
        let loaded = load(&sources).unwrap();
        assert_eq!(role_config(loaded).common().name.as_str(), "a1");
    }
    // PowerShell saves the output of `mesh certs bundle` in this encoding.
    let marked = format!("\u{feff}{text}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(files.path("a1.join"), utf16).unwrap();
    assert_eq!(
        role_config(load(&sources).unwrap()).common().name.as_str(),
        "a1"
    );
}

/// Misspelled variables would otherwise have no effect without any message.
#[test]
fn misspelled_variables_are_reported() {
    let files = Files::new();
    let agent = "role = \"agent\"\n[tls]\nca = \"ca.pem\"\ncert = \"a1.pem\"\nkey = \"a1.key\"\n";
    for name in [
        "MESH_AGENT__PROXIES",
        "MESH_AGENT_PROXIES",
        "mesh__agent__proxies",
    ] {
        let sources = |text: &str| Sources {
            env: pairs(&[(name, "lb.example.com:7443"), ("MESH_ADMIN", "x")]),
            ..file(files.write("node.toml", text))
        };
        let unread =
            format!("{name}: is not read: the variable of this key is MESH__AGENT__PROXIES");
        let errors = load(&sources(agent)).unwrap_err().to_string();
        assert!(errors.lines().any(|line| line == unread), "{errors}");
        let good =
            format!("{agent}[agent]\nproxies = \"lb.example.com:7443\"\nallow = [\"h:1\"]\n");
        assert_eq!(load(&sources(&good)).unwrap().warnings, [unread]);
    }
    let sources = Sources {
        env: pairs(&[("MESH__AGENT_PROXIES", "lb.example.com:7443")]),
        ..file(files.write("node.toml", agent))
    };
    let errors = load(&sources).unwrap_err().to_string();
    assert!(
        errors.contains("MESH__AGENT_PROXIES: names no key: write MESH__AGENT__PROXIES"),
        "{errors}"
    );
}
