//! Files that an included directory does not read, placeholders, and the start of an agent despite them.

use std::fs;

use crate::testing::{Files, ingress};
use crate::{IngressAuth, Resolved, check_without_files, load_at_start, resolve};

const AGENT: &str = "agent.proxies = ['p1:7443']\n";
const CONFIG: &str = "[log]\nlevel = 'debug'\n";

fn with_directory() -> Files {
    let files = Files::new();
    fs::create_dir(files.0.path().join("conf.d")).unwrap();
    files
}

fn error_of(files: &Files, role: &str, text: &str) -> String {
    let errors = files.load(role, text, &[]).unwrap_err().to_string();
    errors.replace(&format!("{}/", files.0.path().display()), "")
}

/// Starts an agent whose config a check refuses with the same errors.
fn start(files: &Files, text: &str) -> Resolved {
    let sources = files.sources("agent", &format!("{AGENT}{text}"), &[]);
    let started = load_at_start(&sources).unwrap();
    assert_eq!(started.tolerated, Some(resolve(&sources).unwrap_err()));
    started
}

#[test]
fn a_config_that_a_directory_does_not_read_is_an_error() {
    let files = with_directory();
    for name in [
        "a.yaml",
        "a.YML",
        "a.json",
        "a.TOML",
        "a.tml",
        "a.toml.txt",
        "a.toml ",
        "a.conf",
        "a.txt",
        "a",
    ] {
        let file = format!("conf.d/{name}");
        let is_yaml = matches!(name, "a.yaml" | "a.YML" | "a.json");
        let yaml = r#"{"log": {"level": "debug"}}"#;
        files.write(&file, if is_yaml { yaml } else { CONFIG });
        let error = error_of(&files, "proxy", "include = 'conf.d'");
        let expected = format!("node.toml: include: {file} is not applied");
        assert!(error.starts_with(&expected), "{error}");
        assert!(error.contains("name the file itself"), "{error}");
        let sources = files.sources("proxy", "include = 'conf.d'", &[]);
        assert!(check_without_files(&sources).is_err());
        assert!(load_at_start(&sources).is_err());

        let named = format!("include = ['conf.d', 'conf.d/../{file}']");
        let loaded = files.load("proxy", &named, &[]).unwrap();
        assert_eq!(loaded.settings.log().filter, "debug");
        fs::remove_file(files.0.path().join(file)).unwrap();
    }
    files.write("conf.d/b.conf", "# with a typo\n[log]\nlevel = debug");
    assert!(error_of(&files, "proxy", "include = 'conf.d'").contains("b.conf is not applied"));
}

#[test]
fn leftovers_and_files_in_use_are_no_errors() {
    let files = with_directory();
    for directory in ["..data", "old", "charts.yaml"] {
        fs::create_dir(files.0.path().join("conf.d").join(directory)).unwrap();
    }
    for name in [
        "..data/a.yaml",
        ".a.yaml",
        ".a.toml.swp",
        "a.toml~",
        "a~",
        "#a.yaml#",
        "a.yaml.bak",
        "a.toml.dpkg-old",
        "a.toml.rpmnew",
        "a.toml.disabled",
        "a.toml.j2",
        "mesh.schema.json",
        "proxies.json",
        "app.yaml",
        "log.json",
    ] {
        files.write(&format!("conf.d/{name}"), CONFIG);
    }
    files.write("conf.d/README", "One file for each service:\n[[service]]");
    files.write("conf.d/nginx.conf", "worker_processes 1;");
    let app = files.0.path().join("conf.d/app.yaml");
    let text = format!(
        "include = 'conf.d'\n{AGENT}agent.state_dir = 'conf.d'\nlog.file = 'conf.d/log.json'\n\
         [[workload]]\nname = 'web'\nwho = 'user:*'\nfiles = [{app:?}]"
    );
    files.load("agent", &text, &[]).unwrap();
    let error = error_of(
        &files,
        "agent",
        &text.replace("dir = 'conf.d'", "dir = 'state'"),
    );
    assert!(error.contains("conf.d/proxies.json is not"), "{error}");
}

#[test]
fn a_placeholder_is_one_error_without_any_of_its_value() {
    let files = Files::new();
    let text = "ingress = [{ kind = 'sites', listen = '${HOST:-hunter2}' }]\n\
        [[site]]\nname = '*.a.test'\nagent = '{}'\ntarget = 'service:web'\n\
        request_headers = { Authorization = 'hunter2 {{ token }}', X-Client = '{client}' }";
    let remedy =
        "which the node does not replace: render the file first, or write the value itself";
    assert_eq!(
        error_of(&files, "proxy", text),
        format!(
            "node.toml:2: ingress[0].listen: has a placeholder of the form ${{NAME}}, {remedy}\n\
             node.toml:7: site[0].request_headers.Authorization: has a placeholder of the form {{{{NAME}}}}, {remedy}"
        )
    );
}

#[test]
fn the_variables_of_a_workload_may_have_placeholders() {
    let workload =
        "[[workload]]\nname = 'web'\nwho = 'user:*'\nenv = { URL = 'http://${HOST}/{{id}}' }";
    let loaded = Files::new().load("agent", &format!("{AGENT}{workload}"), &[]);
    let warnings = loaded.unwrap().warnings;
    assert!(!format!("{warnings:?}").contains("placeholder"));
}

#[test]
fn each_file_of_secrets_refuses_a_placeholder() {
    let files = Files::new();
    files.write("secret", "${SECRET:-hunter2}\r\n");
    files.write("tokens.txt", "ci:${SECRET:-hunter2}\r\n");
    let sso =
        "[sso]\nissuer = 'https://id.test'\nclient_id = 'mesh'\nclient_secret_file = 'secret'";
    let http_proxy = "quic.http_proxy = 'http://me@proxy:3128?password_file=secret'";
    let mut cases = vec![
        (
            "proxy",
            ingress("http", "127.0.0.1:1", "auth.tokens_file = 'tokens.txt'"),
        ),
        ("agent", format!("{AGENT}{sso}")),
        ("agent", format!("{AGENT}{http_proxy}")),
    ];
    if cfg!(feature = "etcd") {
        let store = "store.url = 'etcd://me@etcd:2379/mesh?password_file=secret'";
        cases.push(("proxy", store.into()));
    }
    for (role, text) in cases {
        let error = error_of(&files, role, &text);
        assert!(
            error.contains("has a placeholder of the form ${NAME}: render"),
            "{error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn an_agent_starts_without_the_file_the_token_and_the_value() {
    let files = with_directory();
    files.write("conf.d/more.yaml", "agent: {allow: ['*:*']}");
    files.write(
        "conf.d/web.toml",
        "[[service]]\nname = 'web'\naddress = 'web:80'\ncheck = '/${PATH}'",
    );
    files.write("tokens.txt", "ci:${MESH_DEPLOY_TOKEN}");
    let started = start(
        &files,
        "include = 'conf.d'\nlog.file = '${LOGS}/mesh.log'\n\
         admin = { listen = '127.0.0.1:1', auth.tokens_file = 'tokens.txt' }\n\
         [[service]]\nname = 'db'\naddress = 'unix:/run/${DB}.sock'",
    );
    assert_eq!(started.tolerated.unwrap().iter().count(), 5);
    let shown = started.effective.to_json().unwrap();
    assert!(!shown.to_string().contains("${"), "{shown}");
    assert_eq!(
        shown["config"]["agent"]["allow"],
        serde_json::json!(["web:80"])
    );
    let origin = &shown["origins"]["service[0].name"]["file"];
    assert!(origin.as_str().unwrap().ends_with("web.toml"), "{shown}");
    let admin = started.settings.0.common().admin.as_ref().unwrap();
    assert!(matches!(&admin.auth, IngressAuth::Tokens(tokens) if tokens.is_empty()));
}

#[test]
fn an_agent_leaves_out_nothing_that_limits_access_or_that_it_needs() {
    let files = Files::new();
    files.write("secret", "${SECRET}");
    let started = start(
        &files,
        "agent.allow = ['unix:/run/${APP}.sock']\nagent.state_dir = '${STATE}'\n\
         [sso]\nissuer = 'https://id.test'\nclient_id = 'mesh'\nclient_secret_file = 'secret'\n\
         domain = 'example.com'\nproxies = ['p1:7443']\n\
         [[sso.group]]\nname = 'ops'\nclaims = { hd = 'example.com', groups = '${GROUP}' }\n\
         [[sso.group]]\nname = 'dev'\nclaims = { groups = 'dev' }",
    );
    assert!(started.files.iter().any(|file| file.ends_with("secret")));
    let config = &started.effective.to_json().unwrap()["config"];
    assert!(!config["agent"]["allow"].to_string().contains("unix"));
    assert!(
        config["agent"]["state_dir"]
            .as_str()
            .unwrap()
            .ends_with("${STATE}")
    );
    let sso = &started.settings.0.keys.sso;
    assert!(sso.client_secret_file.is_none());
    assert_eq!(sso.group.len(), 1);
    assert_eq!(config["sso"]["group"][0]["name"], "dev");
}

#[test]
fn an_agent_does_not_start_with_other_errors() {
    let files = Files::new();
    let text = format!("{AGENT}log.file = '${{LOGS}}'\nnmae = 'a1'");
    let errors = load_at_start(&files.sources("agent", &text, &[])).unwrap_err();
    assert_eq!(errors.iter().count(), 2);
}

#[test]
fn a_warning_names_the_key_that_logins_lack() {
    const PEOPLE: &str = "issuer = 'https://id.test'\nclient_id = 'mesh'\ndomain = 'example.com'\nproxies = ['p1:7443']\n";
    const GROUP: &str = "[[sso.group]]\nname = 'dev'\nclaims = { groups = 'dev' }";
    let files = Files::new();
    for (keys, expected) in [
        (GROUP.to_owned(), "set sso.issuer"),
        (PEOPLE.to_owned(), "add [[sso.group]]"),
        (
            format!("{PEOPLE}web_issuer = 'https://web.test'\n{GROUP}"),
            "set sso.web_client_id",
        ),
    ] {
        let text = format!("agent.proxies = 'p1:7443'\n[sso]\n{keys}");
        let loaded = crate::load(&files.sources("agent", &text, &[])).unwrap();
        let warnings = loaded.warnings.join("\n");
        assert!(warnings.contains(expected), "{warnings}");
    }
}
