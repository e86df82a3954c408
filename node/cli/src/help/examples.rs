//! The examples of the help, the man pages and `docs/reference/commands.md`.

pub(super) const RUN_PROXY: &str = "\
Run a proxy, on a host that agents and users can reach:
  mesh --role proxy --join proxy-1.join  # a file of `mesh certs bundle`
  mesh --config proxy.toml               # a file of `mesh config init`";

pub(super) const RUN_AGENT: &str = "\
Run an agent, beside the services that it makes reachable:
  mesh --role agent --join a1.join --allow 127.0.0.1:22
  mesh --config agent.toml";

/// Each command that takes arguments, with lines for a shell.
#[rustfmt::skip]
pub(super) const EXAMPLES: &[(&str, &[&str])] = &[
    ("mesh demo", &[
        "mesh demo",
        "mesh demo --check  # test the mesh and exit",
    ]),
    ("mesh setup cluster", &[
        "mesh setup cluster proxy.example.com --email ops@example.com --user alice",
        "mesh setup cluster 203.0.113.10 --cluster example.com --dry-run",
    ]),
    ("mesh setup agent", &[
        "mesh setup agent a1.join --allow 127.0.0.1:22",
        "mesh setup agent a1.join --service web=http://127.0.0.1:8000",
    ]),
    ("mesh setup renew", &["mesh setup renew"]),
    ("mesh setup remove", &["mesh setup remove", "mesh setup remove a1"]),
    ("mesh setup proxy", &[
        "mesh setup proxy proxy-2.join --advertise 203.0.113.11 --follow proxy-1 --share-acme-keys",
        "mesh setup proxy proxy-2.join --advertise 203.0.113.11 --shared shared",
    ]),
    ("mesh setup source", &["mesh setup source"]),
    ("mesh setup follow", &["mesh setup follow proxy-2", "mesh setup follow proxy-2 --proxy 203.0.113.11"]),
    ("mesh setup allow", &[
        "mesh setup allow shop=http://127.0.0.1:8080",
        "mesh setup allow 127.0.0.1:5432 --remove",
    ]),
    ("mesh setup deny", &["mesh setup deny proxy:proxy-2", "mesh setup deny proxy:proxy-2 --remove"]),
    ("mesh setup site", &[
        "mesh setup site app.example.com --agent a1 --target service:web",
        "mesh setup site app.example.com --agent a2 --target service:web --replace",
        "mesh setup site wiki.example.com --agent a1 --target service:wiki --sso group:ops",
        "mesh setup site app.example.com --remove",
    ]),
    ("mesh setup password", &[
        "mesh setup password app.example.com bob",
        "mesh setup password app.example.com --remove --public",
    ]),
    ("mesh setup port", &[
        "mesh setup port 2222 --agent a1 --target 127.0.0.1:22",
        "mesh setup port udp:51820 --remove",
    ]),
    ("mesh setup user", &[
        "mesh setup user bob --agent a1 --target service:ssh",
        "mesh setup user group:ops --agent a1 --target service:ssh --replace",
        "mesh setup user bob --remove",
    ]),
    ("mesh setup sso", &[
        "mesh setup sso --issuer https://id.example.com --client-id mesh --group ops=groups:platform-ops",
        "mesh setup sso --issuer https://accounts.google.com --client-id ID --client-secret-file - --group staff=hd:example.com",
    ]),
    ("mesh setup ssh", &[
        "mesh setup ssh ssh-ca.pub --account deploy=group:ops",
        "mesh setup ssh ssh-ca.pub --account deploy=group:ops,user:job-deploy --from 10.0.0.5 --replace",
        "mesh setup ssh --account deploy --remove",
    ]),
    ("mesh certs init", &["mesh certs init --cluster example.com"]),
    ("mesh certs issue", &[
        "mesh certs issue agent a1",
        "mesh certs issue proxy proxy-1 --dns proxy.example.com --days 30",
    ]),
    ("mesh certs bundle", &[
        "mesh certs bundle proxy proxy-1 --output proxy-1.join",
        "mesh certs bundle agent a1 --proxy proxy.example.com --output a1.join",
        "mesh certs bundle user alice --proxy proxy.example.com --output alice.join",
    ]),
    ("mesh certs show", &[
        "mesh certs show a1.join",
        "mesh certs show certs/ca.pem --json",
    ]),
    ("mesh certs ssh-ca", &["mesh certs ssh-ca > ssh-ca.pub"]),
    ("mesh certs csr", &["mesh certs csr agent a1 --cluster example.com --dir certs"]),
    ("mesh certs sign", &["mesh certs sign a1.csr --days 30"]),
    ("mesh certs deny", &[
        "mesh certs deny user:alice",
        "mesh certs deny agent:a1 issued-before 2026-12-20T10:00:00Z  # a stolen key",
        "mesh certs deny proxy:proxy-2  # on the host of ca.key",
        "mesh certs deny --list",
        "mesh certs deny --remove user:alice  # on the host of ca.key",
    ]),
    ("mesh certs serve", &["mesh certs serve --dir certs --join signer.join"]),
    ("mesh certs lifetimes", &["mesh certs lifetimes", "mesh certs lifetimes --agent-days 400"]),
    ("mesh certs retry", &["mesh certs retry app.example.com  # after you have corrected its DNS record"]),
    ("mesh certs renew", &[
        "mesh certs renew  # the current login",
        "mesh certs renew alice.join",
    ]),
    ("mesh config init", &[
        "mesh config init proxy --production --name p1 --include conf.d --output /etc/mesh/p1.toml",
        "mesh config init proxy --join proxy-1.join --output proxy.toml",
        "mesh config init agent --join a1.join --allow 127.0.0.1:22 --output agent.toml",
    ]),
    ("mesh config check", &[
        "mesh config check --config proxy.toml",
        "mesh config check --config /etc/mesh/proxy-1.toml --staged new.toml",
    ]),
    ("mesh config recover", &["mesh config recover --from proxy-2", "mesh config recover --keep --config proxy.toml"]),
    ("mesh config show", &["mesh config show --config proxy.toml"]),
    ("mesh tunnel ls", &["mesh tunnel ls --watch"]),
    ("mesh tunnel upsert", &[
        "mesh tunnel upsert b.example.com 10.0.0.4:7443,10.0.0.5:7443",
        "mesh tunnel upsert b.example.com lb.b.example.com --ttl 10m  # repeat to renew",
    ]),
    ("mesh tunnel del", &["mesh tunnel del b.example.com"]),
    ("mesh login", &[
        "mesh login proxy.example.com  # opens the browser",
        "mesh login  # again, after the login has expired",
        "mesh login proxy.example.com --device  # on a host without a browser",
        "mesh login alice.join  # a file of `mesh certs bundle user alice`",
        "mesh login alice.pem --proxy proxy.example.com",
        "mesh login --use example.com",
    ]),
    ("mesh logout", &["mesh logout example.com"]),
    ("mesh ssh", &[
        "mesh ssh deploy@a1",
        "mesh ssh --target service:ssh -t deploy@a1 top",
    ]),
    ("mesh ssh-config", &[
        "mesh ssh-config --append  # then: ssh a1.example.com",
        "mesh ssh-config 'db-*' web-1 --target service:ssh",
    ]),
    ("mesh forward", &[
        "mesh forward 2222:a1/127.0.0.1:22 0:a1/service:web  # after `mesh login`",
        "mesh forward --proxy proxy.example.com --identity alice.pem 5432:db-1/10.0.0.7:5432",
        "mesh forward 5432-5440:a1/10.0.0.7:5432-5440 5353:a1/udp:10.0.0.7:53",
        "mesh forward --resume 10m 2222:a1/127.0.0.1:22  # survives the sleep of a laptop",
        "mesh forward --file forwards.txt",
        "mesh forward unix:/tmp/db.sock:db-1/unix:/run/postgresql/.s.PGSQL.5432",
        "mesh forward --socks 1080:a1  # then: curl -x socks5h://127.0.0.1:1080 http://10.0.0.7/",
        "mesh forward --stdio a1/127.0.0.1:22  # the ProxyCommand of ssh",
    ]),
    ("mesh share", &[
        "mesh certs bundle agent laptop --proxy proxy.example.com --output laptop.join",
        "mesh share 3000 --join laptop.join",
        "mesh share 5173 --join laptop.join --target-host localhost:5173  # for a development server",
        "mesh share https://localhost:5001 --join laptop.join",
        "mesh share 192.168.1.20:80 --join laptop.join",
    ]),
    ("mesh kube install", &[
        "mesh kube install --join prod.join --image IMAGE --who user:alice --access --develop shop --tap | kubectl apply -f -",
        "mesh kube install --join image.join --image IMAGE --replicas 3 --allow '*.shop.svc.cluster.local:80' > agent.yaml",
    ]),
    ("mesh kube login", &[
        "mesh kube login prod  # then: kubectl auth whoami",
        "mesh kube login prod --context prod --namespace shop",
    ]),
    ("mesh kube credential", &["mesh kube credential --identity alice.join"]),
    ("mesh session", &[
        "mesh session exec a1/web -- npm start  # after `mesh login`",
        "mesh session list",
    ]),
    ("mesh session exec", &[
        "mesh session exec a1/web -- npm start",
        "mesh session exec 'web-*/web'  # a shell, with the first agent that matches",
        "mesh session exec a1/web --intercept 8080 -- npm start",
    ]),
    ("mesh session start", &[
        "mesh session start a1/web",
        "mesh session start  # with ./mesh-session.toml",
    ]),
    ("mesh session env", &["mesh session env a1/web --format env .env.mesh"]),
    ("mesh session intercept", &[
        "mesh session intercept web=8080 --path /api",
        "mesh session intercept web --stop",
    ]),
    ("mesh session expose", &["mesh session expose 3000"]),
    ("mesh session mount", &[
        "mesh session mount data ./data",
        "mesh session mount data ./data --stop",
    ]),
    ("mesh session list", &["mesh session list --json"]),
    ("mesh session flag", &["mesh session flag --replace"]),
    ("mesh session close", &["mesh session close --all"]),
    ("mesh session doctor", &["mesh session doctor"]),
    ("mesh status", &[
        "mesh status",
        "mesh status --check --admin http://127.0.0.1:7480  # for scripts",
    ]),
    ("mesh agents", &[
        "mesh agents",
        "mesh agents 'db-*' --state gone",
    ]),
    ("mesh agents kick", &["mesh agents kick a1 --reason maintenance"]),
    ("mesh peers forget", &["mesh peers forget proxy-2"]),
    ("mesh agents forget", &["mesh agents forget a1"]),
    ("mesh services", &["mesh services --agent 'db-*'"]),
    ("mesh sites", &[
        "mesh sites",
        "mesh sites shop.example.com --json",
        "mesh sites udp:53",
    ]),
    ("mesh access", &[
        "mesh access",
        "mesh access user:bob",
        "mesh access group:ops --agent a1",
        "mesh access --site shop.example.com --json",
    ]),
    ("mesh peers", &["mesh peers --watch"]),
    ("mesh routes", &["mesh routes a1"]),
    ("mesh streams", &[
        "mesh streams --limit 10  # the streams with the most traffic",
        "mesh streams 'db-*' --principal user:alice",
        "mesh streams --by site  # rates and totals of each site",
    ]),
    ("mesh explain", &[
        "mesh explain https://app.example.com/",
        "mesh explain a1 127.0.0.1:22  # connects to the target",
        "mesh explain a1/127.0.0.1:22 --as user:alice  # checks only the grants",
    ]),
    ("mesh doctor", &[
        "mesh doctor --config agent.toml",
        "mesh doctor --join a1.join",
    ]),
    ("mesh log-level", &[
        "mesh log-level debug --for 10m",
        "mesh log-level --reset",
    ]),
    ("mesh drain", &["mesh drain --wait --deadline 5m"]),
    ("mesh debug bundle", &["mesh debug bundle --output debug.tar.gz"]),
    ("mesh completions", &["mesh completions bash > mesh.bash  # then: source mesh.bash"]),
    ("mesh manual", &["mesh manual ~/.local/share/man/man1"]),
];
