//! Starts and reloads with [`Settings`].

use std::time::Duration;

use mesh_config::testing::Files;
use mesh_config::{NodeSpec, RoleConfig, Settings, resolve};

use super::{Bound, Parts, start};

/// Returns a key of the public structs, and one beside them.
fn keys(spec: &NodeSpec<impl RoleConfig>) -> (Duration, usize) {
    (spec.common().drain_deadline, spec.deny.entries.len())
}

fn settings(files: &Files, role: &str, text: &str) -> Settings {
    resolve(&files.sources(role, text, &[])).unwrap().settings
}

/// Reloads with both keys changed and unchanged in turn, while another thread reads them.
fn reload_while_reading(
    bound: &Bound,
    first: &Settings,
    read: impl Fn() -> (Duration, usize) + Send,
) {
    const LONGER: Duration = Duration::from_secs(77);
    let mut second = first.clone();
    second.deny("serial 4f").unwrap();
    second.edit_config(|config| config.common_mut().drain_deadline = LONGER);
    std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            for (deadline, denied) in std::iter::repeat_with(read).take(100_000) {
                assert_eq!(deadline == LONGER, denied == 1);
            }
        });
        loop {
            for settings in [&second, first] {
                let changed = bound
                    .reload_handle()
                    .apply(settings.clone())
                    .unwrap()
                    .changed;
                let deadline = format!("{}.drain_deadline", settings.role());
                assert_eq!(changed, ["tls.deny", &deadline]);
            }
            if reader.is_finished() {
                break;
            }
        }
    });
}

#[tokio::test]
async fn readers_never_see_a_part_of_a_reload() {
    let files = Files::new();
    let text = "quic.listen = '127.0.0.1:0'\nproxy.drain_notice = '0s'";
    let first = settings(&files, "proxy", text);
    let proxy = start(first.clone(), Parts::current()).await.unwrap();
    let live = proxy.proxy().unwrap().settings();
    reload_while_reading(&proxy, &first, || keys(&live.config()));

    let text = format!("agent.proxies = '{}'", proxy.proxy().unwrap().quic_addr());
    let first = settings(&files, "agent", &text);
    let agent = start(first.clone(), Parts::current()).await.unwrap();
    let live = agent.agent().unwrap().shared();
    reload_while_reading(&agent, &first, || keys(&live.config()));
    agent.shutdown().await;
    proxy.shutdown().await;
}

#[tokio::test]
async fn a_rejected_config_is_a_problem_until_settings_apply() {
    let files = Files::new();
    let text = "quic.listen = '127.0.0.1:0'\nproxy.drain_notice = '0s'";
    let valid = settings(&files, "proxy", text);
    let bound = start(valid.clone(), Parts::current()).await.unwrap();
    let problems = |bound: &Bound| bound.proxy().unwrap().reports().status().problems.len();
    let before = problems(&bound);
    bound.reject(resolve(&files.sources("proxy", "unknown = 1", &[])).unwrap_err());
    assert_eq!(problems(&bound), before + 1);
    bound.apply(valid).unwrap();
    assert_eq!(problems(&bound), before);
    bound.shutdown().await;
}

#[test]
fn setters_replace_the_loaded_renewal_and_sessions() {
    let text = "agent.proxies = '127.0.0.1:9'\n[[workload]]\nname = 'web'\nwho = ['user:*']";
    let loaded = settings(&Files::new(), "agent", text);
    assert!(loaded.renewal().signer.is_some() && loaded.renewal().files.is_some());
    assert_eq!(loaded.sessions().workloads.len(), 1);

    let mut changed = loaded;
    changed.set_signer(None).set_sessions(Default::default());
    assert!(changed.renewal().signer.is_none() && changed.renewal().files.is_some());
    assert!(changed.sessions().workloads.is_empty());
    changed.set_renewal(Default::default());
    assert!(changed.renewal().signer.is_some() && changed.renewal().files.is_none());
}
