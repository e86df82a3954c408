//! An authority that is slow, or answers 404 for objects that it has just created.

use super::*;

/// Restarts the proxy as though its wait were over. Returns the length of that wait in seconds.
fn skip_wait(mesh: &mut Websites, tables: &str) -> Result<i64> {
    mesh.nodes.clear();
    let file = state_file("shop", "wait");
    let mut wait = read_json(mesh, &file)?;
    let secs = wait["until"].as_i64().unwrap() - wait["failed_at"].as_i64().unwrap();
    wait["until"] = wait["failed_at"].clone();
    mesh.write(&file, &wait.to_string())?;
    mesh.start_proxy(tables)?;
    Ok(secs)
}

#[tokio::test]
async fn a_new_order_survives_404_at_each_step() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let missing = problem(404, "malformed", &json!({}));
    inject(&mesh, &json!({ "/authZ/": missing }))?;
    let _front = pebble.start_front(&mesh, address)?;
    let tables = pebble.tables_through(&mesh, address, &["shop"]);
    mesh.start_proxy(&tables)?;
    mesh.nodes[0].wait_for_log(FAILED)?;
    for path in ["/my-order/", "/chalZ/", "/finalize-order/", "/certZ/"] {
        inject(&mesh, &json!({ path: missing }))?;
        assert!(skip_wait(&mut mesh, &tables)? <= 60, "{path}");
        mesh.nodes[0].wait_for_log(path)?;
    }
    mesh.nodes.clear();
    inject(&mesh, &json!({}))?;
    skip_wait(&mut mesh, &tables)?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "shop");
    assert_eq!(pebble.requests(), [1, 1]);
    Ok(())
}

#[tokio::test]
async fn retries_after_404_end_and_do_not_blame_the_ingress() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    inject(
        &mesh,
        &json!({ "/authZ/": problem(404, "malformed", &json!({})) }),
    )?;
    let _front = pebble.start_front(&mesh, address)?;
    let tables = pebble.tables_through(&mesh, address, &["shop"]);
    mesh.start_proxy(&tables)?;
    for attempt in 1.. {
        mesh.nodes[0].wait_for_log(FAILED)?;
        if read_json(&mesh, &state_file("shop", "wait"))?["early_failures"] == 1 {
            break;
        }
        assert!(attempt < 11);
        skip_wait(&mut mesh, &tables)?;
    }
    assert_eq!(pebble.requests(), [1, 1]);
    wait_for_problems(&mesh, &["certificates"]).await?;
    let status = mesh
        .curl(&format!("http://{}/api/v1/status", mesh.plain), &[])?
        .body;
    assert!(
        status.contains("404 Not Found") && !status.contains("port 443"),
        "{status}"
    );
    Ok(())
}

#[tokio::test]
async fn signatures_are_awaited_together_and_survive_a_crash() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    inject(&mesh, &json!({ "/certZ/": [0, {}, ""] }))?;
    let front = pebble.start_front(&mesh, address)?;
    let tables = pebble.tables_through(&mesh, address, &["blog", "shop", "wiki"]);
    mesh.start_proxy(&tables)?;
    probe::until("three downloads", || {
        front.log().matches("/certZ/").count() == 3
    })
    .await?;
    assert!(!mesh.nodes[0].log().contains(FAILED));

    inject(&mesh, &json!({}))?;
    restart(&mut mesh, &tables)?;
    mesh.nodes[0].wait_for_logs(ISSUED, 3)?;
    assert_trusted(&mesh, "shop");
    assert_eq!(pebble.requests(), [1, 3]);
    Ok(())
}

#[tokio::test]
async fn an_order_is_polled_after_409_for_its_challenge() -> Result {
    let (mut mesh, address) = (Websites::new()?, free_port()?);
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    inject(
        &mesh,
        &json!({ "/chalZ/": problem(409, "conflict", &json!({})) }),
    )?;
    let front = pebble.start_front(&mesh, address)?;
    mesh.start_proxy(&pebble.tables_through(&mesh, address, &["shop"]))?;
    probe::until("two polls", || {
        front.log().matches("/my-order/").count() >= 2
    })
    .await?;
    assert_eq!(front.log().matches("/chalZ/").count(), 1);
    assert!(!mesh.nodes[0].log().contains(FAILED));
    Ok(())
}
