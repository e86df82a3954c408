//! Sites with a login: their setup, the warning about grants, and the reports.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::checked;
use mesh_harness::sso::Provider;
use serde_json::{Value, json};

use super::{FirstHost, SECRET, after, expect, start};

const WEB: &str = "--web-client-id mesh-web --web-client-secret-file secret";
const WIKI: &str = "site wiki.localhost --agent a1 --target service:wiki";
const BEHIND_BALANCER: &str = "trusted_proxies = ['127.0.0.1/32']\n";
const BYPASS: &str = "can bypass the login";

impl FirstHost {
    fn behind_balancer() -> Result<Self> {
        let host = Self::new(Provider::start()?)?;
        host.add_ingress(BEHIND_BALANCER)?;
        fs::write(host.dir.path().join("secret"), SECRET)?;
        Ok(host)
    }

    fn change(&self, line: &str, code: i32, part: &str) -> Result<String> {
        expect(
            self.dir.path(),
            &format!("setup {line} --dir first"),
            code,
            part,
        )
    }

    fn query(&self, line: &str, code: i32, part: &str) -> Result<String> {
        expect(
            self.dir.path(),
            &format!("{line} --admin http://{}", self.admin),
            code,
            part,
        )
    }

    fn text(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.at(file))?)
    }

    fn check(&self) -> Result<String> {
        expect(
            self.dir.path(),
            "config check --config first/proxy-1.toml",
            0,
            "",
        )
    }

    fn bundle(&self, agent: &str) -> Result<String> {
        let config = self.text("proxy-1.toml")?;
        let proxy = after(&config, "advertise = ")?.trim_matches(['[', '"', ']']);
        let line = format!(
            "certs bundle agent {agent} --dir first/signer --output {agent}.join --proxy {proxy}"
        );
        expect(self.dir.path(), &line, 0, "wrote")
    }
}

#[test]
fn the_client_is_added_to_edited_files_and_outlasts_later_runs() -> Result {
    let host = FirstHost::behind_balancer()?;
    host.add_ingress("")?;
    host.setup(WEB, 2, "need HTTPS")?;
    host.add_ingress(BEHIND_BALANCER)?;
    host.setup("--web-client-id mesh-web", 2, "--web-client-secret-file")?;
    host.setup(&WEB.replace("mesh-web", "mesh"), 2, "web_client_id")?;
    ensure!(host.is_unchanged());
    host.setup("", 0, "wrote")?;
    host.change(&format!("{WIKI} --sso group:ops"), 2, "--web-client-id")?;

    host.setup(WEB, 0, " https://localhost/.well-known/mesh/callback\n")?;
    host.change(&format!("{WIKI} --sso group:ops"), 0, "needs a login")?;
    let other_port = "--web-client-id mesh-web --web-port 8443";
    host.setup(other_port, 1, "--replace")?;
    host.setup(
        &format!("{other_port} --replace"),
        0,
        "address for websites changes",
    )?;
    host.setup("--contact it --replace", 0, "https://localhost:8443/")?;
    ensure!(
        host.text("signer/sso.toml")?
            .contains("web_client_secret_file")
    );
    host.change(WIKI, 0, "https://wiki.localhost:8443/")?;
    fs::remove_file(host.at("shared/sso.toml"))?;
    host.setup(&format!("{WEB} --contact it"), 0, "wrote")?;

    host.setup(
        "--no-web-client --replace",
        2,
        "wiki.localhost/ needs the client",
    )?;
    host.change("site wiki.localhost --remove", 0, "removed")?;
    host.setup("--no-web-client --replace", 0, "- login_url")?;
    let config = host.text("signer/sso.toml")?;
    ensure!(!config.contains("web_") && !host.at("signer/sso-web-client-secret").exists());

    let edited = config.replace("[sso]\n", "[sso]\nlifetime = '1h'\n")
        + "[[sso.group]]\nname = 'dev'\nclaims = { groups = 'devs' }\n";
    fs::write(host.at("signer/sso.toml"), edited)?;
    host.setup(&format!("{WEB} --trust-email"), 1, "exists and differs")?;
    host.setup(WEB, 0, "+ web_client_id")?;
    ensure!(!host.setup(WEB, 0, "kept")?.contains("replaced"));
    let config = host.text("signer/sso.toml")?;
    ensure!(
        config.contains("'1h'") && config.contains("'devs'"),
        "{config}"
    );
    Ok(())
}

#[test]
fn only_no_sso_opens_a_site() -> Result {
    let host = FirstHost::behind_balancer()?;
    host.setup(WEB, 0, "wrote")?;
    host.change(&format!("{WIKI} --sso ops"), 2, "group:")?;
    host.change(&format!("{WIKI} --path admin"), 2, "/admin")?;
    host.change(
        &format!("{WIKI} --sso group:platform-ops --dry-run"),
        0,
        "no rule for group:platform-ops",
    )?;
    for (path, file) in [
        ("", "wiki.localhost"),
        ("--path /a/b/", "wiki.localhost+a+b"),
    ] {
        let (site, password) = (
            format!("{WIKI} {path}"),
            format!("password wiki.localhost {path}"),
        );
        let text = || host.text(&format!("shared/site-{file}.toml"));
        host.change(&format!("{site} --sso group:ops"), 0, "login as group:ops.")?;
        let first = text()?;
        host.change(&format!("{password} backup"), 0, "bearer token")?;
        host.change(&site, 0, "login as group:ops, or a password")?;
        host.change(
            &format!("{password} --remove --public"),
            0,
            "still needs a login",
        )?;
        assert_eq!(text()?, first);
        host.change(
            &format!("{} --replace", site.replace("a1", "a2")),
            0,
            "login as group:ops.",
        )?;
        ensure!(text()?.contains("auth = { sso = [\"group:ops\"] }"));
        host.change(
            &format!("{site} --no-sso --replace"),
            0,
            "gained by clients without authentication",
        )?;
    }
    host.change(
        "site wiki.localhost --path /a/b --remove",
        0,
        "wiki.localhost/ now answers",
    )?;

    host.change(
        &WIKI.replace("wiki.localhost", "localhost"),
        0,
        "could take the logins",
    )?;

    let wildcard = "site *.a.localhost --agent a1 --target service:a";
    host.change(
        &format!("{wildcard} --sso user:*"),
        2,
        "--sso-owns-wildcard",
    )?;
    host.change(
        &format!("{wildcard} --sso user:* --sso-owns-wildcard"),
        0,
        "wrote",
    )?;
    host.change(wildcard, 0, "kept")?;
    Ok(())
}

#[test]
fn a_plan_names_the_people_and_tokens_that_change() -> Result {
    let host = FirstHost::behind_balancer()?;
    host.setup(WEB, 0, "wrote")?;
    host.change(&format!("{WIKI} --sso group:ops,group:dev"), 0, "wrote")?;
    for (options, expected) in [
        (
            "--sso group:ops,user:sso-bob",
            &[
                "lost by people who log in as group:dev",
                "gained by people who log in as user:sso-bob",
            ][..],
        ),
        ("--sso user:*", &["gained by people who log in as user:*"]),
        ("--password backup", &["gained by clients with a token"]),
    ] {
        let output = host.change(
            &format!("{WIKI} {options} --replace --dry-run"),
            0,
            "access:",
        )?;
        let changes = output
            .lines()
            .filter_map(|it| it.trim().split_once(": site wiki"));
        assert_eq!(Vec::from_iter(changes.map(|it| it.0)), expected);
    }
    Ok(())
}

#[test]
fn people_depend_on_the_rights_of_the_ingress_and_tokens_on_their_own() -> Result {
    let host = FirstHost::behind_balancer()?;
    let (dir, strict) = (host.dir.path(), host.text("proxy-1.toml")?);
    fs::write(
        host.at("proxy-1.toml"),
        strict.replace("dial_needs_grant = true", ""),
    )?;
    host.setup(WEB, 0, "wrote")?;
    host.change(
        &format!("{WIKI} --sso group:ops --password backup"),
        0,
        "wrote",
    )?;
    fs::write(dir.join("strict.toml"), strict)?;
    let line = "config check --config first/proxy-1.toml --staged strict.toml";
    let plan = expect(dir, line, 0, "lost by all clients: site wiki.localhost/")?;
    ensure!(!plan.contains("-backup"), "{plan}");
    let _proxy = start(dir, &host.starts[0], "proxy started")?;
    host.query("access user:sso-bob,group:ops", 0, "wiki.localhost/")?;
    Ok(())
}

#[test]
fn grants_that_bypass_the_login_cause_a_warning() -> Result {
    let host = FirstHost::behind_balancer()?;
    host.setup(WEB, 0, "wrote")?;
    host.change("user group:ops --agent *", 0, "wrote")?;
    let output = host.change(&format!("{WIKI} --sso group:ops"), 0, "group-ops.toml")?;
    assert_eq!(output.matches(BYPASS).count(), 1, "{output}");
    let file = host.at("shared/group-ops.toml");
    fs::write(
        &file,
        host.text("shared/group-ops.toml")? + after(&output, "services, as in ")?,
    )?;
    ensure!(!host.change(WIKI, 0, "kept")?.contains(BYPASS));
    host.change("user bob --agent a1 --dry-run", 0, BYPASS)?;

    host.change(
        "site *.s.localhost --agent {} --target service:share --sso user:*",
        0,
        "wrote",
    )?;
    host.change(
        "site *.t.localhost --agent web-* --target service:t-{} --sso user:*",
        0,
        "wrote",
    )?;
    let grant = |who: &str, agent: &str, target: &str| {
        format!(
            "[[grant]]\nwho = ['{who}']\nmay = ['dial']\nagents = ['{agent}']\ntargets = ['{target}']\n"
        )
    };
    for (who, agent, target, warns) in [
        ("user:bob", "a1.example.com", "service:w*", true),
        ("user:bob", "a2", "service:wiki", false),
        ("user:bob", "a1", "udp:service:wiki", false),
        ("token:bob", "a1", "service:wiki", false),
        ("group:dev", "a2", "service:share", true),
        ("group:dev", "*-1", "service:t-a", true),
        ("group:dev", "db-*", "service:t-a", false),
    ] {
        fs::write(&file, grant(who, agent, target))?;
        assert_eq!(
            host.check()?.contains(BYPASS),
            warns,
            "{who} {agent} {target}"
        );
    }

    // To compare each of these sites with each grant would exceed the limit.
    let many = (0..1100).map(|n| {
        format!("[[site]]\nname = 's{n}.localhost'\nagent = 'b{n}'\ntarget = 'service:a'\nauth.sso = ['user:*']\n")
            + &grant(&format!("user:u{n}"), &format!("b{n}"), "service:a")
            + &grant(&format!("user:u{n}"), "*", "service:ssh")
    });
    fs::write(&file, String::from_iter(many))?;
    let output = host.check()?;
    ensure!(
        output.contains("1084 more grants") && !output.contains("too many"),
        "{output}"
    );

    fs::remove_file(file)?;
    fs::remove_file(host.at("shared/access.toml"))?;
    fs::write(
        host.at("proxy-1.toml"),
        host.text("proxy-1.toml")?
            .replace("dial_needs_grant = true", ""),
    )?;
    let output = host.check()?;
    ensure!(!output.contains("every user"), "{output}");
    Ok(())
}

#[test]
fn the_printed_commands_narrow_each_grant_that_bypasses_the_login() -> Result {
    let host = FirstHost::behind_balancer()?;
    host.setup(WEB, 0, "wrote")?;
    for grant in [
        "bob --agent a1,a2 --target service:wiki,service:db",
        "group:ops --agent *",
        "group:dev --agent a* --target service:*",
        "group:readers --agent a1 --target service:wiki",
    ] {
        host.change(&format!("user {grant}"), 0, "wrote")?;
    }
    let output = host.change(&format!("{WIKI} --sso group:ops"), 0, BYPASS)?;
    let program = binary::command(host.dir.path(), &[])?
        .get_program()
        .to_owned();
    for step in output
        .lines()
        .filter_map(|line| line.strip_prefix("next: "))
    {
        let (_, arguments) = step.split_once(' ').context("no verb")?;
        let mut shell = Command::new("sh");
        shell
            .arg("-c")
            .arg(format!("\"$0\" {arguments}"))
            .arg(&program);
        checked(&shell.current_dir(host.dir.path()).output()?, 0)?;
    }
    ensure!(!host.check()?.contains(BYPASS), "{output}");
    for (file, agents, targets) in [
        (
            "group-ops",
            r#"["*"]"#,
            r#"["127.0.0.1:22", "service:ssh"]"#,
        ),
        ("user-bob", r#"["a1", "a2"]"#, r#"["service:db"]"#),
        ("group-dev", r#"["a*"]"#, r#"["service:ssh"]"#),
    ] {
        let text = host.text(&format!("shared/{file}.toml"))?;
        ensure!(
            text.ends_with(&format!("agents = {agents}\ntargets = {targets}\n")),
            "{text}"
        );
    }
    ensure!(!host.at("shared/group-readers.toml").exists());
    Ok(())
}

#[test]
fn reports_know_the_people_of_a_site() -> Result {
    let host = FirstHost::behind_balancer()?;
    let (dir, target) = (host.dir.path(), host.admin);
    host.setup(&format!("{WEB} --web-port 8443"), 0, "wrote")?;
    let site = "site *.s.localhost --agent {} --target service:share";
    host.change(
        &format!("{site} --sso group:ops,user:sso-eve --password backup"),
        0,
        "wrote",
    )?;
    let closed = "[[site]]\nname = 'closed.localhost'\nagent = 'a1'\ntarget = 'service:x'\nauth.sso = ['user:*']\n";
    fs::write(host.at("shared/closed.toml"), closed)?;
    fs::write(host.at("state/proxy-1/denied.txt"), "user:sso-eve\n")?;
    let _proxy = start(dir, &host.starts[0], "proxy started")?;
    host.bundle("a1")?;
    let mut share = Process::start(dir, &["share", &target.to_string(), "--join", "a1.join"])?;
    share.wait_for_log("https://a1.s.localhost:8443 leads")?;

    host.query("sites closed.localhost", 0, "closed: no grant")?;
    let list: Value = serde_json::from_str(&host.query(
        "sites a1.s.localhost --json",
        0,
        "or sso for user:sso-eve, group:ops",
    )?)?;
    let access = &list["sites"][0]["access"];
    // Released commands reject any further value.
    assert_eq!(access["protected_by"], json!(["tokens", "forward_auth"]));
    assert_eq!(access["sso"], true);

    let tokens = host.text("shared/site-_.s.localhost.tokens")?;
    let token = format!("token:{}", tokens.split_once(':').context("no token")?.0);
    for (who, is_admitted, step) in [
        ("user:sso-bob,group:ops", true, "by its entry group:ops"),
        ("user:sso-bob,group:dev", false, "auth.sso"),
        ("user:sso-bob", false, "--as user:sso-bob,group:ops"),
        ("user:sso-eve,group:ops", false, "deny list"),
        ("user:admin,group:ops", false, "not a person"),
        ("user:job-ci,group:ops,sso", false, "not a person"),
        (&token, true, "needs no login"),
        ("token:other", false, "not a token of the site"),
    ] {
        host.query(
            &format!("explain https://a1.s.localhost/ --as {who}"),
            i32::from(!is_admitted),
            step,
        )?;
        let rows = host.query(&format!("access {who}"), 0, "")?;
        assert_eq!(rows.contains(".localhost/"), is_admitted, "{who}: {rows}");
    }
    host.query(
        "explain https://closed.localhost/ --as user:sso-bob",
        1,
        "[[grant]]",
    )?;
    host.query("explain https://a1.s.localhost/", 0, "visitors must log in")?;
    host.query(
        "explain a1/service:share --as user:sso-bob,group:ops,sso",
        1,
        "may not dial",
    )?;
    host.query("access anyone --site a1.s.localhost", 0, "no rule permits")?;
    host.query("access group:ops", 0, "service:share  sso")?;
    Ok(())
}
