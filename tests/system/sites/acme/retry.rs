//! How an operator ends the waits of a single proxy.

use super::*;

#[tokio::test]
async fn an_operator_retries_failed_orders() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    pebble.change_dns(&mesh, "set-servfail", "bad")?;
    // A wait that version 0.3.0 has stored, and that does not end during the test.
    let file = state_file("bad", "wait");
    let wait = json!({
        "directory": format!("https://{}/dir", pebble.address), "failures": 6, "transient_failures": 0, "new_orders": 0,
        "is_failed_challenge": true, "failed_at": 100, "until": u32::MAX, "error": "an earlier failure",
    });
    fs::create_dir_all(mesh.dir().join(&file).parent().unwrap())?;
    mesh.write(&file, &wait.to_string())?;
    mesh.start_proxy(&pebble.tables(&mesh, &["bad", "good"]))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    let status = mesh.curl(&format!("http://{}/api/v1/status", mesh.plain), &[])?;
    let remedy = "`mesh certs retry bad.example.localhost`";
    assert!(status.body.contains(remedy), "{}", status.body);

    let expect = |sites: &[&str], code, part: &str, orders| -> Result {
        let output = retry(&mesh, mesh.plain, sites, code)?;
        assert!(output.contains(part), "{sites:?}: {output}");
        assert_eq!(pebble.requests(), [1, orders], "{sites:?}");
        Ok(())
    };
    let unknown = ["bad.example.localhost", "../other"];
    expect(&unknown, 1, "orders no certificate for \"../other\"", 1)?;
    expect(
        &["Good.example.localhost"],
        0,
        "a current certificate for good.",
        1,
    )?;
    expect(&[], 1, "urn:ietf:params:acme:error:", 2)?;
    let wait = read_json(&mesh, &file)?;
    assert_eq!(wait["until"], wait["failed_at"].as_i64().unwrap() + 60);

    // The next retry is then a request too, however slow this test is.
    expect(&[], 1, "the next order is at", 3)?;

    pebble.change_dns(&mesh, "clear-servfail", "bad")?;
    expect(&[], 0, "a current certificate for bad.", 4)?;
    assert_trusted(&mesh, "bad");
    expect(&[], 0, "has no failed ACME order", 4)?;
    assert!(mesh.nodes[0].log().contains("acme_retry"));
    wait_for_problems(&mesh, &[]).await
}

#[tokio::test]
async fn a_corrected_contact_ends_the_wait() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    inject(
        &mesh,
        &json!({ "ops@": problem(400, "invalidContact", &json!({})) }),
    )?;
    let _front = pebble.start_front(&mesh, address)?;
    let tables = pebble.tables_through(&mesh, address, &["shop"]);
    mesh.start_proxy(&tables)?;
    mesh.nodes[0].wait_for_log(FAILED)?;
    let file = state_file("shop", "wait");
    let mut wait = read_json(&mesh, &file)?;
    assert_eq!(wait["until"], wait["failed_at"].as_i64().unwrap() + 60);
    wait["until"] = json!(u32::MAX);
    mesh.write(&file, &wait.to_string())?;

    restart(&mut mesh, &tables.replace("ops@", "web@"))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "shop");
    Ok(())
}
