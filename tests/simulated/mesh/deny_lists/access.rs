//! Proxies report the peers that have other sites or tokens.

use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run, settings};
use mesh_proto::Generation;
use node::config::Settings;

use crate::mesh::support::{SECOND, is_meshed};

const BOB: &str = "bob:0123456789abcdef";

/// Returns the settings of a proxy whose `sites` accept `tokens`.
fn with_sites(world: &World, keys: &str, sites: &[&str], tokens: &str) -> Result<Settings> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, tokens)?;
    let mut config = format!(
        "role = 'proxy'\n{keys}\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nauth.tokens_file = '{}'\n",
        file.path().display()
    );
    for name in sites {
        config += &format!("[[site]]\nname = '{name}'\nagent = 'a1'\ntarget = 'service:web'\n");
    }
    settings(world, Kind::Proxy, &config)
}

fn change(world: &mut World, proxy: NodeId, sites: &[&str], tokens: &str) -> Result {
    let file = with_sites(world, "", sites, tokens)?;
    world.load(proxy, &file);
    world.reload(proxy)
}

/// Returns the peers and the subjects that each proxy reports after some seconds.
async fn after(world: &mut World, seconds: u32) -> Result<Vec<String>> {
    world.run_for(seconds * SECOND).await;
    let reported = |proxy: &NodeId| {
        let mut problems = world.proxy(*proxy)?.reports().status().problems;
        problems.retain(|it| it.kind_name() == "access_differs");
        Ok(problems
            .iter()
            .flat_map(|it| it.what.rsplit("that at ").next())
            .collect())
    };
    world.proxies().iter().map(reported).collect()
}

fn at_both(subjects: &str) -> [String; 2] {
    ["proxy-2", "proxy-1"].map(|peer| format!("{peer}: {subjects}"))
}

#[test]
fn a_removal_at_one_proxy_is_a_problem_at_both() -> Result {
    run(
        "a_removal_at_one_proxy_is_a_problem_at_both",
        async |world| {
            let proxies = world.start_proxies(2).await?;
            let (first, second) = (proxies[0], proxies[1]);
            change(world, first, &["a.test"], BOB)?;
            // The summary of these needs several frames.
            let own = Vec::from_iter((0..400).map(|it| format!("{it}.test")));
            let many = Vec::from_iter(own.iter().map(String::as_str).chain(["a.test"]));
            change(world, second, &many, BOB)?;
            world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
            assert_eq!(after(world, 70).await?, ["", ""]);

            change(world, first, &["a.test"], "")?;
            assert_eq!(after(world, 30).await?, ["", ""]);
            // The replacement of the connection does not restart the time.
            let renewed = world.pki().issue(Kind::Proxy, "proxy-1")?;
            world.config(first).common_mut().credentials = renewed;
            world.reload(first)?;
            assert_eq!(after(world, 25).await?, ["", ""]);
            assert_eq!(
                after(world, 10).await?,
                at_both("the tokens of the site a.test/")
            );
            change(world, second, &["a.test"], "")?;
            assert_eq!(after(world, 1).await?, ["", ""]);

            // No process that has had the site meets one without it.
            world.stop(second).await?;
            world.stop(first).await?;
            let file = with_sites(world, "", &["b.test"], "")?;
            world.load(first, &file);
            world.restart(first).await?;
            world.restart(second).await?;
            world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
            assert_eq!(
                after(world, 65).await?,
                at_both("the site a.test/, the tokens of the site a.test/")
            );
            Ok(())
        },
    )
}

#[test]
fn differences_that_are_meant_stay_quiet() -> Result {
    run("differences_that_are_meant_stay_quiet", async |world| {
        let usual = with_sites(world, "", &["a.test"], BOB)?;
        let other = with_sites(world, "", &["a.test"], "")?;
        let off = with_sites(world, "proxy.compare_access = false", &["a.test"], "")?;
        let proxies = world
            .start_proxies_with(5, &mut |index, plan| {
                plan.load(&other);
                match index {
                    0 => plan.load(&usual),
                    1 => plan.config.group = "other".parse()?,
                    2 => plan.config.generation = Generation(99),
                    3 => plan.load(&off),
                    _ => {}
                }
                Ok(())
            })
            .await?;
        world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
        let reported = after(world, 70).await?;
        assert_eq!(reported[0], "proxy-5: the tokens of the site a.test/");
        assert_eq!(reported[1..4], [""; 3]);
        Ok(())
    })
}
