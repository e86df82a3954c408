//! What a program gets that changes a loaded config.

#![allow(deprecated, reason = "the released views are tested")]

use std::sync::Arc;

use certs::Credentials;

use crate::testing::{Files, ingress};
use crate::{
    Extensions, IngressAuth, IngressConfig, IngressKind, IngressSpec, Loaded, NodeConfig,
    ProxyConfig, ProxySpec, RenewalSettings, RoleSpec, SessionsConfig, Settings, load,
};

/// Loads a proxy with a site and three ingresses, the second of which its config does not show.
fn loaded(files: &Files) -> Loaded {
    let text = [
        "proxy = { dial_needs_grant = true, share_acme_keys = true }\n".to_owned(),
        ingress("http", "127.0.0.1:1", ""),
        ingress("sites", "127.0.0.1:2", "allow_from = '10.0.0.0/8'"),
        ingress("http", "127.0.0.1:3", ""),
        "[[site]]\nname = 'a.test'\nagent = 'a1'\ntarget = 'web:80'".to_owned(),
    ];
    load(&files.sources("proxy", &text.concat(), &[])).unwrap()
}

fn view(loaded: &Loaded) -> ProxyConfig {
    match &loaded.config {
        NodeConfig::Proxy(proxy) => ProxyConfig::clone(proxy),
        NodeConfig::Agent(_) => panic!("an agent"),
    }
}

fn proxy(settings: Settings) -> ProxySpec {
    match settings.0.into_role() {
        RoleSpec::Proxy(spec) => *spec,
        RoleSpec::Agent(_) => panic!("an agent"),
    }
}

fn reload(running: Settings, config: NodeConfig) -> Settings {
    let before = running.credentials().clone();
    Extensions::of(running)
        .for_reload(&before, &config)
        .merge(config)
}

#[test]
fn a_changed_config_keeps_its_restrictions_and_opens_only_what_it_shows() {
    let loaded = loaded(&Files::new());
    let changes: [fn(&mut ProxyConfig); 9] = [
        |_| (),
        |config| config.ingresses.clear(),
        |config| config.ingresses.truncate(1),
        |config| config.ingresses.reverse(),
        |config| config.ingresses[0].auth = IngressAuth::Tokens(Arc::default()),
        |config| {
            let (listen, kind) = (
                "127.0.0.1:2".parse().unwrap(),
                IngressKind::Http { upstream_ca: None },
            );
            config.ingresses.push(IngressConfig::new(listen, kind));
        },
        |config| config.common.quic.listen = "127.0.0.1:0".parse().unwrap(),
        |config| config.common.name = "other".parse().unwrap(),
        |config| config.dial_deadline *= 2,
    ];
    let started = Settings::from(loaded.config.clone());
    for change in changes {
        let mut config = view(&loaded);
        change(&mut config);
        let mut edited = started.clone();
        let changed = NodeConfig::Proxy(Box::new(config.clone()));
        edited.edit_config(|it| it.clone_from(&changed));
        let shown = Vec::from_iter(config.ingresses.iter().cloned().map(IngressSpec::from));
        for settings in [
            changed.clone().into(),
            reload(started.clone(), changed),
            edited,
        ] {
            let spec = proxy(settings);
            assert_eq!((&spec.ingresses, spec.sites.iter().count()), (&shown, 0));
            assert!(
                spec.dial_needs_grant && !spec.share_acme_keys && !spec.has_default_identity_limit
            );
            assert_eq!(
                (spec.dial_deadline, &spec.common.quic),
                (config.dial_deadline, &config.common.quic)
            );
        }
    }
}

#[test]
fn replaced_credentials_open_no_ingress_without_its_restrictions() {
    let files = Files::new();
    let mut config = view(&loaded(&files));
    let [ca, cert, key] = ["ca.pem", "proxy.pem", "proxy.key"]
        .map(|name| std::fs::read(files.0.path().join(name)).unwrap());
    config.common.credentials = Arc::new(Credentials::from_pem(&ca, &cert, &key).unwrap());
    let spec = proxy(config.into());
    assert!(spec.ingresses.iter().map(|it| it.listen.port()).eq([1, 3]));
    assert_eq!(spec.sites.iter().count(), 0);
}

#[test]
fn empty_extensions_keep_the_restrictions_of_a_loaded_config() {
    let spec = proxy(Extensions::default().merge(loaded(&Files::new()).config));
    assert!(spec.dial_needs_grant && !spec.share_acme_keys);
    assert_eq!((spec.ingresses.len(), spec.sites.iter().count()), (2, 0));
}

#[test]
fn a_reload_with_a_config_keeps_what_the_program_has_set() {
    let files = Files::new();
    let agent = |who: &str| {
        let text =
            format!("agent.proxies = 'p1:1'\n[[workload]]\nname = 'web'\nwho = 'user:{who}'");
        load(&files.sources("agent", &text, &[])).unwrap()
    };
    let setters: [fn(&mut Settings) -> &mut Settings; 2] = [
        |settings| settings.set_sessions(SessionsConfig::default()),
        |settings| settings.set_renewal(RenewalSettings::default()),
    ];
    let has_own = |settings: &Settings| {
        [
            settings.sessions().workloads.is_empty(),
            settings.renewal().files.is_none(),
        ]
    };
    for (index, set) in setters.into_iter().enumerate() {
        let mut running = agent("alice").into_settings();
        assert!(!has_own(&running)[index]);
        set(&mut running);
        assert!(has_own(&reload(running, agent("*").config))[index]);
    }

    let mut running = Settings::from(loaded(&files).config);
    running.set_dial_needs_grant(false);
    let spec = proxy(reload(running, loaded(&files).config));
    assert!(!spec.dial_needs_grant);
}

#[test]
fn a_cleared_list_opens_nothing_that_it_did_not_show() {
    let files = Files::new();
    let text = ingress("socks5", "0.0.0.0:1", "open = true");
    let mut config = view(&load(&files.sources("proxy", &text, &[])).unwrap());
    config.ingresses.clear();
    let rebuilt = ProxyConfig::new(config.common.credentials.clone(), config.group.clone());
    for config in [config, rebuilt] {
        assert!(Settings::from(config).0.ingresses.is_empty());
    }

    let text = "agent.proxies = 'p1:1'\n[[workload]]\nname = 'web'\nwho = 'user:*'";
    let loaded = load(&files.sources("agent", text, &[])).unwrap();
    let NodeConfig::Agent(mut config) = loaded.config else {
        panic!("a proxy")
    };
    config.services.clear();
    assert!(Settings::from(*config).sessions().workloads.is_empty());
}
