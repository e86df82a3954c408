//! HTTP-01, and the change between the challenges.

use super::fleet::BalancedProxies;
use super::*;

const CLOSED: &str = "allow_from = ['192.0.2.0/24']\n";

/// Starts a CDN at [`OTHER_HOST`], which ends TLS and passes requests to each of `servers` in turn.
fn start_cdn(mesh: &Websites, servers: &[String]) -> Result<Daemon> {
    let [plain, secure] = [mesh.plain, mesh.secure].map(|it| format!("{OTHER_HOST}:{}", it.port()));
    mesh.certificate("cdn", "cdn.test")?;
    fs::rename(mesh.dir().join("cdn.key"), mesh.dir().join("cdn.pem.key"))?;
    let mut config = format!(
        "global\n maxconn 64\nlisten cdn\n mode http\n bind {secure} ssl crt cdn.pem\n bind {plain}\n balance roundrobin\n"
    );
    for (index, server) in servers.iter().enumerate() {
        config += &format!(" server p{index} {server}\n");
    }
    mesh.write("cdn.cfg", &config)?;
    let mut haproxy = command("haproxy")?;
    haproxy
        .args(["-db", "-f", "cdn.cfg"])
        .current_dir(mesh.dir());
    Daemon::start(haproxy, plain.parse()?)
}

/// Adds tables to a proxy, and waits until they apply.
fn add(fleet: &mut BalancedProxies, index: usize, tables: &str) -> Result {
    let file = format!("p{index}.d/more.toml");
    let before = fs::read_to_string(fleet.mesh.dir().join(&file)).unwrap_or_default();
    fleet.mesh.nodes[index].reloads_after(|| fleet.mesh.write(&file, &(before + tables)))
}

fn add_site(fleet: &mut BalancedProxies, index: usize, name: &str, more: &str) -> Result {
    let more = served_at(&[fleet.secure[index]]) + more;
    let table = site(name, fleet.mesh.plain, &more);
    add(fleet, index, &table)
}

#[tokio::test]
async fn three_proxies_answer_both_challenges_and_keep_the_one_that_works() -> Result {
    let mut fleet = BalancedProxies::start(NINETY_DAYS, 3)?;
    let plain = [free_port()?, free_port()?, free_port()?];
    for (index, more) in [CLOSED, "", ""].into_iter().enumerate() {
        add(
            &mut fleet,
            index,
            &ingress(plain[index], &format!("redirect = true\n{more}")),
        )?;
    }
    let over_tls = format!("{} ssl verify none", fleet.secure[2]);
    let _cdn = start_cdn(
        &fleet.mesh,
        &[plain[0].to_string(), plain[1].to_string(), over_tls],
    )?;
    for name in ["shop.cdn", "blog.cdn", "bank.cdn"] {
        fleet.pebble.change_dns(&fleet.mesh, "add-a", name)?;
    }
    add_site(&mut fleet, 0, "direct", "")?;
    add_site(&mut fleet, 0, "shop.cdn", CLOSED)?;
    fleet.mesh.nodes[0].wait_for_log(FAILED)?;
    fleet.agreed(&[0], "direct", "").await?;

    // Another proxy does not repeat the challenge that has failed.
    for index in [1, 2] {
        add_site(&mut fleet, index, "shop.cdn", CLOSED)?;
    }
    retry(
        &fleet.mesh,
        fleet.admin[2],
        &["shop.cdn.example.localhost"],
        0,
    )?;
    fleet.agreed(&[0, 1, 2], "shop.cdn", "").await?;

    // The choice survives a restart, and applies to a new name of the same domain.
    fleet.mesh.nodes.pop();
    fleet.start_proxy(2, true)?;
    fleet.mesh.nodes[2].wait_for_logs("connected to a peer", 2)?;
    add_site(&mut fleet, 2, "blog.cdn", "")?;
    fleet.agreed(&[2], "blog.cdn", "").await?;
    assert_eq!(fleet.pebble.requests()[1], 4);

    for (index, status) in [(0, 403), (1, 308)] {
        let port = plain[index].port();
        let url =
            format!("http://shop.cdn.example.localhost:{port}/.well-known/acme-challenge/other");
        fleet.mesh.curl(&url, &[])?.expect(status);
    }

    // The first proxy does not answer for its passthrough site.
    add_site(&mut fleet, 0, "bank.cdn", "scheme = 'passthrough'")?;
    add_site(&mut fleet, 2, "bank.cdn", "")?;
    fleet.mesh.nodes[2].wait_for_log("returned 403")?;
    Ok(())
}

#[tokio::test]
async fn a_closed_port_80_does_not_fail_a_requested_retry() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    pebble.change_dns(&mesh, "add-a", "shop")?;
    let unreachable = ingress(free_port()?, "redirect = true");
    mesh.start_proxy(&(pebble.tables(&mesh, &["shop"]) + &unreachable))?;
    mesh.nodes[0].wait_for_log(FAILED)?;
    pebble.change_dns(&mesh, "clear-a", "shop")?;
    retry(&mesh, mesh.plain, &[], 0)?;
    assert_eq!(pebble.requests(), [1, 3]);
    Ok(())
}
