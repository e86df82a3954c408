//! The commands of the manual for the ACME account of a stolen proxy.

use super::*;

const PAGE: &str = include_str!("../../../../docs/reference/acme-recovery.md");

/// Runs a block of the page in the state directory, on a host that trusts pebble.
fn follow(mesh: &Websites, index: usize) -> Result {
    let (block, _) = PAGE
        .split("```sh\n")
        .nth(index + 1)
        .unwrap()
        .split_once("```")
        .unwrap();
    let script = format!(
        "mkdir -p trust; cp pebble.pem trust/ca-certificates.crt\nmount --bind trust /etc/ssl/certs\ncd state\n{block}"
    );
    let mut shell = command("unshare")?;
    shell.args(["--mount", "bash", "-e", "-o", "pipefail", "-c", &script]);
    run(shell.current_dir(mesh.dir()))?.must()?;
    Ok(())
}

#[tokio::test]
async fn the_manual_ends_the_authorizations_of_a_stolen_account() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let tables = pebble.tables(&mesh, &["shop"]);
    mesh.start_proxy(&tables)?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    let order_again = |mesh: &mut Websites, result: &str| -> Result {
        mesh.nodes.clear();
        fs::remove_dir_all(mesh.dir().join("state/acme/sites"))?;
        mesh.start_proxy(&tables)?;
        mesh.nodes[0].wait_for_log(result)?;
        Ok(())
    };

    // The account gets certificates although it can no longer answer a challenge.
    pebble.change_dns(&mesh, "set-servfail", "shop")?;
    order_again(&mut mesh, ISSUED)?;

    follow(&mesh, 0)?;
    follow(&mesh, 1)?;
    assert!(pebble.server.log().contains("POST /revoke-cert"));
    order_again(&mut mesh, "deactivated")?;

    pebble.change_dns(&mesh, "clear-servfail", "shop")?;
    fs::remove_file(mesh.dir().join("state/acme/account.json"))?;
    order_again(&mut mesh, ISSUED)?;
    assert_trusted(&mesh, "shop");
    Ok(())
}
