//! An authority that requires an external account binding.

use super::*;

const KEY: &str = "c2VjcmV0-_8gb2YgdGhlIGV4dGVybmFsIGFjY291bnQ";

#[tokio::test]
async fn an_account_is_bound_once_and_replaced_only_if_it_is_refused() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let keys = json!({ "k1": KEY, "k2": KEY });
    let pebble = Pebble::start_with_keys(&mesh, free_port()?, NINETY_DAYS, &keys)?;
    inject(&mesh, &json!({}))?;
    let _front = pebble.start_front(&mesh, address)?;
    mesh.start_proxy(&pebble.tables_through(&mesh, address, &["unbound"]))?;
    mesh.nodes[0].wait_for_log("set tls.eab_kid and tls.eab_key_file")?;

    mesh.write("eab.key", &format!("{KEY}=\n"))?;
    let refusal = problem(403, "unauthorized", &json!({}));
    inject(&mesh, &json!({ "refused.example": refusal }))?;
    for (name, kid, line, accounts) in [
        ("wrong", "k0", "check tls.eab_kid", 2),
        ("first", "k1", ISSUED, 3),
        ("second", "k2", ISSUED, 3),
        ("refused", "k2", FAILED, 4),
        ("also-refused", "k2", FAILED, 4),
    ] {
        let keys = format!("eab_kid = '{kid}', eab_key_file = 'eab.key', contact");
        let tables = pebble.tables_through(&mesh, address, &[name]);
        restart(&mut mesh, &tables.replace("contact", &keys))?;
        mesh.nodes[0].wait_for_log(line)?;
        assert_eq!(pebble.requests()[0], accounts, "{name}");
        assert!(!mesh.nodes[0].log().contains(KEY));
    }
    Ok(())
}

#[test]
fn setup_checks_the_key_and_does_not_print_it() -> Result {
    let dir = tempfile::tempdir()?;
    let (quic, admin, metrics) = (free_port()?, free_port()?.port(), free_port()?.port());
    let line = format!(
        "setup cluster {quic} --cluster example.com --dir first --dry-run --email ops@site.test \
         --admin-port {admin} --metrics-port {metrics} \
         --acme https://127.0.0.1:1/dir --eab-kid -k1 --eab-key-file key"
    );
    for (key, code, part) in [
        ("hmac: secret", 2, "is not in base64"),
        (KEY, 0, r#"eab_kid = "-k1", eab_key_file = "acme-eab.key""#),
    ] {
        fs::write(dir.path().join("key"), key)?;
        let (output, error) = exits(dir.path(), &Vec::from_iter(line.split(' ')), code)?;
        let output = output + &error;
        assert!(output.contains(part) && !output.contains(key), "{output}");
    }
    Ok(())
}
