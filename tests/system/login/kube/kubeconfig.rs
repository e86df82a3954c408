//! How `mesh kube login` changes the files of kubectl.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use mesh_harness::binary::{self, Process};
use mesh_harness::{Result, programs};
use serde_json::{Value, json};

use super::super::support::{Account, bundle};
use super::{Kube, directory_of_kubectl, expect, kube_login};

/// The file of another tool. Parsers of YAML disagree about the types of its last three values.
const OTHER: &str = "\
# At work
apiVersion: v1
kind: Config
contexts:
- {name: work, context: {cluster: work, user: work, namespace: büro}}
users:
- {name: work, user: {username: yEs, password: 'no'}}
clusters:
- {name: work, cluster: {server: 'https://127.0.0.1:1', insecure-skip-tls-verify: y}}
";

#[test]
fn other_entries_keep_their_values_in_each_encoding() -> Result {
    let (_kube, account) = start()?;
    let path = account.home().join("config");
    fs::write(&path, OTHER)?;
    let before = view(&path)?;
    let marked = format!("\u{feff}{}", OTHER.replace('\n', "\r\n"));
    let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();

    for bytes in [
        OTHER.into(),
        before.to_string().into(),
        marked.into_bytes(),
        utf16,
    ] {
        fs::write(&path, bytes)?;
        expect(
            &mut kube_login(&account, "--kubeconfig config")?,
            0,
            "selected",
        )?;
        let mut after = view(&path)?;
        assert_eq!(after["current-context"], "prod.test.example.com");
        for list in ["clusters", "contexts", "users"] {
            // kubectl sorts the entries by name.
            assert_eq!(
                after[list].as_array_mut().unwrap().remove(1),
                before[list][0]
            );
        }
    }
    Ok(())
}

#[test]
fn names_and_paths_reach_kubectl_unchanged() -> Result {
    let (kube, account) = start()?;
    let home = account.home().canonicalize()?;
    let identity = home.join("a, \"b\".join");
    fs::write(&identity, bundle(&kube.fleet, "user", "alice")?)?;
    // The program is beside the kubeconfig.
    let program = home.join("mesh");
    symlink(binary::path()?, &program)?;
    let name = "--a.server, b: #";
    let proxies = format!("--proxy={0},{0}", kube.fleet.proxies[0].quic);

    let mut login = std::process::Command::new(&program);
    login.env_clear().env("PATH", directory_of_kubectl()?);
    login
        .current_dir(&home)
        .args(["kube", "login", "prod", "--kubeconfig=-c,d"]);
    login.args([&format!("--context={name}"), &proxies]);
    expect(login.arg("--identity").arg(&identity), 0, "selected")?;

    let config = view(&home.join("-c,d"))?;
    assert_eq!(config["current-context"], name);
    assert_eq!(config["contexts"][0]["name"], name);
    assert_eq!(
        config["contexts"][0]["context"]["user"],
        config["users"][0]["name"]
    );
    let exec = &config["users"][0]["user"]["exec"];
    assert_eq!(exec["command"], json!(program));
    assert_eq!(
        exec["args"],
        json!(["kube", "credential", "--identity", identity, proxies])
    );
    Ok(())
}

#[test]
fn the_first_existing_file_is_replaced_behind_its_link() -> Result {
    let (_kube, account) = start()?;
    let home = account.home();
    account.write("real", "")?;
    account.write("last", OTHER)?;
    symlink("real", home.join("link"))?;

    let mut login = kube_login(&account, "")?;
    expect(
        login.env("KUBECONFIG", "missing:link:last"),
        0,
        "stored in link",
    )?;
    assert!(home.join("link").is_symlink() && !home.join("missing").exists());
    assert_eq!(
        view(&home.join("real"))?["current-context"],
        "prod.test.example.com"
    );
    assert_eq!(home.join("real").metadata()?.mode() & 0o777, 0o600);
    assert_eq!(fs::read_to_string(home.join("last"))?, OTHER);
    Ok(())
}

#[test]
fn a_context_is_updated_in_its_own_file_and_selected_in_the_first() -> Result {
    let (_kube, account) = start()?;
    let first = account.home().join("first");
    let second = account.home().join("second");
    fs::write(&first, OTHER)?;
    let earlier = "
contexts: [{name: mine, context: {cluster: 'mesh:mine', namespace: shop}}]
clusters: [{name: 'mesh:mine', cluster: {server: 'https://127.0.0.1:1', proxy-url: 'http://127.0.0.1:2'}}]";
    fs::write(&second, earlier)?;
    let mut expected = view(&first)?;

    let mut login = kube_login(&account, "--context mine")?;
    expect(
        login.env("KUBECONFIG", "first:second"),
        0,
        "stored in second",
    )?;
    expected["current-context"] = "mine".into();
    assert_eq!(view(&first)?, expected);
    let config = view(&second)?;
    assert_eq!(config["contexts"][0]["context"]["namespace"], "shop");
    let cluster = &config["clusters"][0]["cluster"];
    assert_eq!(cluster["proxy-url"], "http://127.0.0.1:2");
    assert_ne!(cluster["server"], "https://127.0.0.1:1");

    let selected = "current-context: mine # by hand\n";
    fs::write(&first, selected)?;
    expect(&mut login, 0, "stored in second")?;
    assert_eq!(fs::read_to_string(&first)?, selected);
    Ok(())
}

#[test]
fn concurrent_logins_keep_all_contexts() -> Result {
    let (_kube, account) = start()?;
    let mut logins = Vec::new();
    for number in 0..4 {
        let options = format!("--kubeconfig config --context c{number}");
        logins.push(Process::spawn(kube_login(&account, &options)?)?);
    }
    for mut login in logins {
        assert!(login.wait()?.success(), "{}", login.log());
    }
    let config = view(&account.home().join("config"))?;
    for list in ["clusters", "contexts", "users"] {
        assert_eq!(config[list].as_array().unwrap().len(), 4, "{config}");
    }
    Ok(())
}

#[test]
fn a_failed_login_leaves_the_file_unchanged() -> Result {
    let (_kube, account) = start()?;
    let kubectl = directory_of_kubectl()?;
    for (text, context, programs, message) in [
        (OTHER, "work", &*kubectl, "choose a name with --context"),
        ("users: [", "mine", &kubectl, "config: kubectl has failed"),
        (OTHER, "mine", account.home(), "is not in the PATH: install"),
    ] {
        account.write("config", text)?;
        let mut login = kube_login(
            &account,
            &format!("--kubeconfig config --context {context}"),
        )?;
        expect(login.env("PATH", programs), 1, message)?;
        assert_eq!(fs::read_to_string(account.home().join("config"))?, text);
    }
    Ok(())
}

#[test]
fn an_interrupted_login_leaves_no_lock_and_no_copy() -> Result {
    let (_kube, account) = start()?;
    let script = "#!/bin/sh\nkill -TERM $PPID\nexec /bin/sleep 20\n";
    account.write("kubectl", script)?;
    let kubectl = account.home().join("kubectl");
    fs::set_permissions(kubectl, fs::Permissions::from_mode(0o755))?;

    let mut login = kube_login(&account, "--kubeconfig kube/config")?;
    expect(login.env("PATH", account.home()), 1, "interrupted by")?;
    assert_eq!(fs::read_dir(account.home().join("kube"))?.count(), 0);
    Ok(())
}

fn start() -> Result<(Kube, Account)> {
    let kube = Kube::start()?;
    let account = Account::new()?;
    account.login(&bundle(&kube.fleet, "user", "alice")?)?;
    Ok((kube, account))
}

/// Returns the values of a file, as kubectl reads them.
fn view(path: &Path) -> Result<Value> {
    let mut kubectl = programs::command("kubectl")?;
    kubectl.args(["config", "view", "--raw", "--output=json", "--kubeconfig"]);
    let output = programs::run(kubectl.arg(path))?.must()?;
    Ok(serde_json::from_str(&output.text())?)
}
