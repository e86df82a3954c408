//! Configs that programs write: YAML, JSON, numbers with a fraction, and checks without the named files.

use super::sites::Files;
use crate::{ConfigErrors, Resolved, Sources, check_without_files, resolve};

const YAML_HEAD: &str = "role: proxy\ntls: {ca: ca.pem, cert: proxy.pem, key: proxy.key}\n";

fn sources(files: &Files, name: &str, text: &str) -> Sources {
    files.write(name, text);
    Sources {
        file: Some(files.0.path().join(name)),
        ..Sources::default()
    }
}

fn load(files: &Files, name: &str, text: &str) -> Result<Resolved, ConfigErrors> {
    resolve(&sources(files, name, text))
}

fn without_directory(files: &Files, text: &impl ToString) -> String {
    let directory = format!("{}/", files.0.path().display());
    text.to_string().replace(&directory, "")
}

#[test]
fn all_formats_give_the_same_settings() {
    let toml = r#"
        role = "proxy"
        tls = { ca = "ca.pem", cert = "proxy.pem", key = "proxy.key" }
        proxy = { group = "no", generation = 2, dial_needs_grant = true, state_dir = "😀" }
        grant = [
            { who = ["user:a"], may = ["dial"], agents = ["a1"] },
            { who = ["user:b"], may = ["dial"], agents = ["a1"] },
        ]"#;
    let yaml = "%YAML 1.2\n---\n# é\nrole: proxy\ntls:\n  ca: ca.pem\n  cert: 'proxy.pem'\n  key: !!str proxy.key\n\
        proxy:\n  group: no\n  generation: 2.0\n  dial_needs_grant: true\n  state_dir: 😀\n\
        grant:\n- &first\n  who: [user:a]\n  may: dial\n  agents:\n    - a1\n- who: user:b\n  <<: *first\n---\n";
    let json = r#"{
	"role":"proxy",
	"tls":	{"ca":"ca.pem","cert":"proxy.pem","key":"proxy.key"},
	"proxy": {"group": "no", "generation": 2, "dial_needs_grant": true, "state_dir": "\ud83d\ude00"},
	"grant": [
		{"who": ["user:a"], "may": ["dial"], "agents": ["a1"]},
		{"who": ["user:b"], "may": ["dial"], "agents": ["a1"]}
	]
}"#;
    let files = Files::new();
    let effective = |name: &str, text: &str| {
        let loaded = load(&files, name, text).unwrap_or_else(|errors| panic!("{errors}"));
        loaded.effective.to_toml().unwrap()
    };
    let expected = effective("node.toml", toml);
    for (name, text) in [
        ("node.yaml", yaml),
        (
            "node.YML",
            &format!("\u{feff}{}", yaml.replace('\n', "\r\n")),
        ),
        ("node.json", json),
        ("main.toml", "include = 'node.json'"),
    ] {
        assert_eq!(effective(name, text), expected, "{name}");
    }
}

#[test]
fn errors_have_the_line_and_the_syntax_of_their_file() {
    let files = Files::new();
    let deep = format!("site: {}{}", "[".repeat(40), "]".repeat(40));
    let nested_aliases: String = (1..40)
        .map(|level| format!("a{level}: &a{level} [*a{}]\n", level - 1))
        .collect();
    let doubling_aliases: String = (1..30)
        .map(|level| format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1))
        .collect();
    // Each of these two has little text, and would take 500 MiB.
    let small_tables = format!(
        "a: &a {}1{}\nb: &b [{}]\nc: [{}]",
        "{k: ".repeat(8),
        "}".repeat(8),
        "*a,".repeat(250),
        "*b,".repeat(250),
    );
    let short_strings = format!("a: &a [{}]\nb: [{}]", "x,".repeat(1000), "*a,".repeat(1000));
    for (text, expected) in [
        (small_tables.as_str(), "more than 64 MiB"),
        (&short_strings, "more than 64 MiB"),
        (
            "# é\nproxy:\n  gruop: a",
            "n.yaml:5: proxy.gruop: unknown key: did you mean \"group\"?",
        ),
        (
            "proxy:\n  end_revoked: yes",
            "n.yaml:4: proxy.end_revoked: expected a boolean, got \"yes\"",
        ),
        ("proxy: {end_revoked: 'True'}", "expected a boolean"),
        (
            "proxy: {generation: 1234e56}",
            "expected an integer, got \"1234e56\"",
        ),
        ("proxy: {generation: 2.5}", "expected an integer, got 2.5"),
        ("proxy: {generation: '2'}", "expected an integer, got \"2\""),
        (
            "proxy:\n  group: a\n  group: b",
            "n.yaml:5: proxy: the key \"group\" is written twice",
        ),
        (
            "grant:\n- who: user:a\n  may: dial\n  agents:\n",
            "n.yaml:6: grant[0].agents: has no value",
        ),
        (
            "ingress: {kind: http}",
            "n.yaml:3: ingress: expected a list of tables, got a table: write ingress: [{ … }]",
        ),
        (
            "ingress:\n- kind: http\n  listen: 0.0.0.0:80",
            "or open: true to accept every client",
        ),
        ("name: *.a", "n.yaml:3: not valid YAML ("),
        ("name: {{ host }}", "render the template first"),
        ("name: !vault x", "n.yaml:3: has the tag \"!vault\""),
        ("---\nname: a", "n.yaml:4: has several documents"),
        ("proxy: {<<: 1}", "proxy: merges no table"),
        ("site: &a [*a]", "site[0]: is an alias of"),
        (&deep, "more than 32 levels"),
        (
            &format!("a0: &a0 x\n{nested_aliases}"),
            "more than 32 levels",
        ),
        (
            &format!("a0: &a0 x\n{doubling_aliases}"),
            "more than 64 MiB",
        ),
    ] {
        let errors = load(&files, "n.yaml", &format!("{YAML_HEAD}{text}")).unwrap_err();
        let shown = without_directory(&files, &errors);
        assert!(shown.contains(expected), "{text}\n{shown}");
        assert_eq!(errors.iter().count(), 1, "{text}\n{shown}");
    }
    for (text, expected) in [
        ("{\n\"role\": \"proxy\"}", "write \"tls\": { … } with ca"),
        ("{\n\"role\": \"proxy\"", "not valid JSON ("),
        ("\n", "n.json:1: is empty"),
        ("```json\n{}", "n.json:1: not valid JSON ("),
        ("role:\u{a0}proxy", "n.json:1: is not a table of keys"),
        ("[1, 2]", "n.json:1: is not a table of keys in JSON"),
    ] {
        let shown = without_directory(&files, &load(&files, "n.json", text).unwrap_err());
        assert!(shown.contains(expected), "{text}\n{shown}");
    }
}

#[test]
fn thousands_of_sites_may_share_a_long_list() {
    let networks: Vec<_> = (0..80)
        .map(|number| format!("10.0.{number}.0/24"))
        .collect();
    let mut text = format!("site:\n- allow_from: &offices [{}]\n", networks.join(", "));
    for number in 0..4000 {
        text += &format!(
            "- {{name: site-{number}.example.com, agent: a1, target: 'service:web', allow_from: *offices}}\n"
        );
    }
    assert!(crate::yaml::is_config(&text));
}

#[test]
fn the_booleans_of_jinja_count_only_where_a_key_takes_a_boolean() {
    let files = Files::new();
    let text = format!(
        "{YAML_HEAD}proxy:\n  state_dir: &on True\n  dial_needs_grant: True\n  adopt_denials: False\n  \
         share_acme_keys: *on\n"
    );
    let mut sources = sources(&files, "n.yaml", &text);
    sources.env = vec![("MESH__PROXY__READ_NEEDS_GRANT".into(), "True".into())];
    let shown = resolve(&sources).unwrap().effective.to_json().unwrap();
    let proxy = &shown["config"]["proxy"];
    assert_eq!(proxy["dial_needs_grant"], true);
    assert_eq!(proxy["adopt_denials"], false);
    assert_eq!(proxy["share_acme_keys"], true);
    assert_eq!(proxy["read_needs_grant"], true);
    assert!(proxy["state_dir"].as_str().unwrap().ends_with("True"));
}

#[test]
fn a_number_in_json_may_have_any_exponent() {
    let files = Files::new();
    for number in ["1e3", "1E3", "1E+3", "1.0e3", "10000E-1"] {
        let text = format!(
            r#"{{"role": "proxy", "tls": {{"ca": "ca.pem", "cert": "proxy.pem", "key": "proxy.key"}},
                "proxy": {{"generation": {number}, "group": "1e3"}}}}"#
        );
        let loaded = load(&files, "n.json", &text).unwrap();
        let shown = loaded.effective.to_json().unwrap();
        assert_eq!(shown["config"]["proxy"]["generation"], 1000, "{number}");
        assert_eq!(shown["config"]["proxy"]["group"], "1e3");
    }
}

#[test]
fn yaml_under_another_ending_gets_one_error() {
    let files = Files::new();
    for (name, text) in [
        ("n.new", YAML_HEAD),
        ("n.toml", "---\nproxy:\n  group: a\n"),
        ("n", "{\n  \"role\": \"proxy\"\n}\n"),
    ] {
        let errors = load(&files, name, text).unwrap_err();
        assert_eq!(errors.iter().count(), 1, "{errors}");
        assert!(errors.to_string().contains("ends in .yaml, .yml or .json"));
    }
    let typo = load(&files, "n.toml", "role: 'proxy'\n[tls]\nca = 'ca.pem'\n").unwrap_err();
    assert!(typo.to_string().contains("n.toml:1: not valid TOML"));
}

#[test]
fn toml_under_another_ending_gets_one_error() {
    let files = Files::new();
    for (name, format) in [("n.yaml", "YAML"), ("n.YML", "YAML"), ("n.json", "JSON")] {
        let errors = load(&files, name, "role = 'proxy'\n[tls]\nca = 'ca.pem'\n").unwrap_err();
        assert_eq!(
            without_directory(&files, &errors),
            format!(
                "{name}: is TOML, but a file with this name is read as {format}: \
                 give it a name that ends in .toml, or write it in {format}"
            )
        );
    }
}

#[test]
fn a_syntax_error_has_the_number_of_its_line_without_the_text() {
    let files = Files::new();
    for (name, text) in [
        ("n.toml", "\nstore.url = hunter2"),
        ("n.toml", "\nstore.url = \"etcd://root:hunter2@db"),
        ("n.toml", "\nstore.url = \"hunter2\\q\""),
        ("n.yaml", "\nstore: {url: \"hunter2\\q\"}"),
    ] {
        let shown = without_directory(&files, &load(&files, name, text).unwrap_err());
        assert!(shown.contains(&format!("{name}:2: ")), "{shown}");
        assert!(shown.contains("not valid "), "{shown}");
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}

#[test]
fn directories_and_shared_config_have_only_toml() {
    let files = Files::new();
    std::fs::create_dir(files.0.path().join("shared")).unwrap();
    files.write("shared/a.yaml", "grant: [{who: 'user:a', may: dial}]");
    files.write("denied.txt", "");
    let head = YAML_HEAD.replace('}', ", deny: denied.txt}");
    let main = |include: &str| {
        let text =
            format!("{head}include: {include}\nproxy: {{serve_config: shared, state_dir: s}}");
        load(&files, "n.yaml", &text)
    };
    let shown = main("shared").unwrap_err().to_string();
    assert!(shown.contains("a.yaml is not applied"), "{shown}");
    let shown = main("[shared, shared/a.yaml]").unwrap_err().to_string();
    assert!(
        shown.contains("a.yaml is YAML, but followers read only TOML"),
        "{shown}"
    );
}

#[test]
fn an_integer_may_have_a_fraction_of_zero() {
    let files = Files::new();
    for (number, expected) in [
        ("2.0", Some(2)),
        ("1e+06", Some(1_000_000)),
        ("2.000001", None),
        ("1e19", None),
        ("inf", None),
        ("nan", None),
    ] {
        let loaded = files.load("proxy", &format!("proxy.generation = {number}"), &[]);
        let shown = loaded
            .ok()
            .map(|loaded| loaded.effective.to_json().unwrap());
        let generation = shown.and_then(|shown| shown["config"]["proxy"]["generation"].as_u64());
        assert_eq!(generation, expected, "{number}");
    }
}

#[test]
fn a_check_without_the_named_files_lists_them_and_finds_other_mistakes() {
    let files = Files::new();
    files.write("denied.txt", "agent:a1");
    files.write("wrong.txt", "a1");
    let right = "role = 'proxy'\njoin = 'p1.join'\ntls.deny = 'denied.txt'\n\
        [[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:443'\nopen = true\ntls = { cert = 'w.pem', key = 'w.key' }\n\
        [[site]]\nname = 'a.test'\nagent = 'a1'\ntarget = 'service:web'\n";
    let check = |text: &str| check_without_files(&sources(&files, "n.toml", text));
    let passed = check(right).unwrap();
    assert_eq!(passed.warnings, []);
    let unchecked = passed.unchecked.join("\n");
    assert_eq!(
        without_directory(&files, &unchecked),
        "n.toml:2: join: p1.join does not exist\n\
         n.toml:8: ingress[0].tls.cert: w.pem does not exist\n\
         n.toml:8: ingress[0].tls.key: w.key does not exist"
    );
    assert!(check("role = 'agent'\njoin = 'a1.join'").is_ok());
    let directory = files.0.path().join("conf.d");
    let absent = check(&format!("include = {directory:?}\n{right}")).unwrap();
    assert!(absent.unchecked[0].ends_with("conf.d does not exist"));
    assert!(check(&format!("include = 'conf.d'\n{right}")).is_err());
    for (old, new, expected) in [
        ("denied.txt", ".", "tls.deny"),
        ("target =", "tagret =", "unknown key"),
        ("target = 'service:web'", "", "site[0].target: is not set"),
        ("role = 'proxy'", "", "role: is not set"),
        ("'a1'", "'Web_1'", "site[0].agent"),
        ("denied.txt", "wrong.txt", "wrong.txt:1"),
        ("w.pem", "denied.txt", "ingress[0].tls.cert"),
        (
            "role =",
            "metrics.listen = '0.0.0.0:443'\nrole =",
            "metrics.listen",
        ),
    ] {
        let shown = check(&right.replace(old, new)).unwrap_err().to_string();
        assert!(shown.contains(expected), "{new}: {shown}");
        assert!(!shown.contains("does not exist"), "{new}: {shown}");
    }
}
