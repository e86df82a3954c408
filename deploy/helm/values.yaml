# docs/guides/kubernetes.md creates the Secrets that these values name. The chart itself creates none.
#
# An empty key means none, or off. For a section, and for a value that the chart cannot do without, it means the default.
# - Names, sizes and numbers that the chart needs keep their defaults, as do the Service's `type` and `protocols`.
# - An empty agent.access.group means no group. An empty agent.who or proxy.dialers counts as not set.
# - With an empty `resources` or `podSecurityContext`, or an empty key in them, the pods do not get that setting.
# - An empty required key in a list's entry is an error, and so is an empty claim of `sso`.

image:
  repository: registry.example.com/mesh
  # By default, the chart's appVersion. A tag that looks like a number needs quotes, or --set-string.
  tag: ""
  # As in sha256:…; it takes precedence over the tag.
  digest: ""
  pullPolicy: ""
# As in [{ name: registry }]. The signer needs them in its namespace too.
imagePullSecrets: []
# For all objects and pods. A change restarts the pods.
commonLabels: {}

# Entries for the cluster's deny list, as in ["user:alice"]. A change restarts no pod. Removing an entry here does not
# lift it: also run `mesh certs deny --remove`. Revoke a proxy with `mesh certs deny`, which signs the entry.
deny: []

proxy:
  enabled: true
  replicas: 1
  # Has ca.pem, and for each replica its files of `mesh certs issue`: proxy-0.pem, proxy-0.key, and so on.
  secret: proxy-certs
  # The users, groups and tokens that may reach the targets of all agents, as in ["user:dev-*", "group:ops", "token:ci"].
  # All others need a grant in `config`. With tokens, sessions or kubectl you must set it, to [] if `config` has all grants.
  dialers:
  # Has the file `tokens`. Adds the Service `users`, through which pods with a token reach agents.
  tokensSecret: ""
  # Has the file `key` of an ACME external account binding. In `config`, set eab_key_file = "/etc/mesh/eab/key".
  eabSecret: ""
  # Accepts kubectl on port 8443, for agents of other releases. agent.access implies it.
  kubectlIngress: false
  # Files that `config` can name, as in { error.html: TEXT } for error_page = "error.html". A change restarts no pod.
  # They go into a ConfigMap, so put keys and passwords into a Secret of `extraVolumes` instead.
  files: {}
  # The address for other proxies, and for agents that reach pods. With IPv6: "[$(POD_IP)]:7443", and in `config`,
  # set quic.listen and each component's metrics.listen to [::] with their ports, 7443 and 7481.
  advertise: "$(POD_IP):7443"
  # The Service `agents`, for agents and users outside the cluster. It has `port`, 8443 for kubectl, and `extraPorts`.
  # The directory `examples` has values for common load balancers.
  service:
    type: LoadBalancer
    port: 7443
    # The protocols of that port: UDP for QUIC, and TCP for the WebSocket of clients whose network blocks UDP.
    # With [UDP], those clients cannot connect. With [TCP], all clients outside the cluster use WebSocket.
    protocols: [UDP, TCP]
    # 0 lets Kubernetes choose. After you add a protocol or join two Services, it can choose different ports for UDP and
    # TCP, so set a number if the type is NodePort.
    nodePort: 0
    annotations: {}
    # An empty key means Cluster, with which proxies see the addresses of nodes instead of those of clients.
    # Auto is Local at an address that publishes an ingress, and Cluster at any other. MetalLB in layer 2 mode needs it.
    externalTrafficPolicy: Local
    externalIPs: []
    loadBalancerIP: ""
    loadBalancerClass: ""
    loadBalancerSourceRanges: []
    # Publishes ingresses of `config`, as in [{ name: sites, port: 443, targetPort: 9443 }].
    extraPorts: []
    # The chart refuses an upgrade that would lose a port, except to this revision. The refusal prints the value.
    # -1 turns the check off, for a Service whose ports a post-renderer changes.
    uncheckedRevision: 0
  # Moves all UDP ports to the Service `agents-udp`, for load balancers with one protocol. `agents` keeps the TCP ports.
  # Except for nodePort, it takes the values of `service` that you leave empty here.
  udpService:
    enabled: false
    nodePort: 0
    # Added to those of `service`. The value "" removes one of those. Override or remove those that must be unique, such
    # as a DNS name.
    annotations: {}
    externalIPs: []
    loadBalancerIP: ""
    loadBalancerClass: ""
  # Each proxy's volume, for tunnels, renewed certificates and the deny list.
  # Kubernetes permits no change after the installation.
  storage:
    size: 100Mi
    className: ""
  # The node fits its buffers into the memory limit.
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 1Gi }

  # `agent` and `signer` also accept all of the following.

  # Further config as TOML text, which overrides the chart's. A change restarts the pods one at a time.
  config: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # By default, proxies prefer different nodes.
  topologySpreadConstraints: []
  priorityClassName: ""
  # Above `proxy.drain_deadline`, whose default grows with the fleet up to 10 min. A pod ends as soon as it has drained.
  terminationGracePeriodSeconds: 620
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

agent:
  enabled: true
  # Has the file agent.join, of `mesh certs bundle agent`. The agent adds its renewed certificate and the deny list.
  secret: mesh-agent
  # Set this if agent.join is a file of `mesh certs bundle enrol`. Several replicas need one.
  enrol: false
  replicas: 1
  # Further destinations that the agent may dial, as in ["*.svc.cluster.local:80"].
  allow: []
  # The users of `access` and `develop`, which need it, as user:NAME or group:NAME; a star matches any text. With `access`,
  # a star or a group lets an intruder in the agent act as any user of the cluster, because RBAC has no patterns.
  # They also need a grant at the proxies, such as that of proxy.dialers.
  who:
  # Lets them use kubectl, in the group mesh:GROUP. They have the rights that you bind to it.
  access:
    enabled: false
    group: devs
  # The namespaces whose workloads and Services the agent offers to their sessions.
  develop: []
  # Further kinds of owners whose pods sessions may use, as in [Rollout, Revision].
  extraKinds: []
  # The containers that sessions may select with --container; "*" is each.
  otherContainers: []
  # The ports of localhost that lead to the workload's pod in sessions, as [6432] for a database sidecar.
  podPorts: []
  # The users whose sessions also get the values of Secrets.
  secretsFor: []
  # Lets sessions intercept those workloads, by ephemeral containers. It needs Kubernetes 1.30.
  tap:
    enabled: false
    # Also requests without the session's flag, and whole connections.
    interceptAll: false
    # Lets sessions close the quiet connections from before an intercept, which can cut the requests of others.
    closeEarlier: false
    # The access of all users of `who` to the persistent volumes of those workloads: none, read or write.
    volumes: none
  # The node fits its buffers into the memory limit.
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 512Mi }
  config: ""

# Renews certificates. Anyone who can read Secrets or create pods in its namespace controls the whole mesh.
signer:
  enabled: false
  # An existing namespace for the signer alone.
  namespace: mesh-signer
  # Has ca.pem, ca.key and signer.join. The signer adds its renewed certificate.
  secret: mesh-signer
  # The validity of renewed certificates, unless lifetimes are enabled.
  days: 30
  # A validity for each kind, as `mesh certs lifetimes` sets it. With these, an agent can be switched off for a year.
  lifetimes:
    enabled: false
    agentDays: 400
    userDays: 90
    proxyDays: 90
  # How long after its expiry an agent can still renew, as in 90d.
  grace: ""
  resources:
    requests: { cpu: 10m, memory: 64Mi }
    limits: { memory: 512Mi }
  config: ""

# Single sign-on. The signer gets the provider and the rules, and the proxies get a site that leads to it.
sso:
  # The name of that site, as in `mesh login proxy.example.com`. proxy.config must have an ingress for sites.
  host: ""
  # The addresses that users dial after a login; by default, `host` with proxy.service.port.
  proxies: []
  # The groups that may reach the targets of all agents. Write narrower grants in proxy.config instead.
  dialGroups: []
  # The OpenID Connect provider of people. Leave it empty if only jobs log in.
  issuer: ""
  clientId: ""
  # An existing Secret in signer.namespace, if the provider requires the client's secret.
  clientSecret:
    secret: ""
    key: client-secret
  # A second client at the provider, with which people log in at the sites that have auth.sso in proxy.config.
  # The proxies then get a login_url, and Helm prints the redirect address to register at the provider.
  webClientId: ""
  # An existing Secret in signer.namespace with that client's secret.
  webClientSecret:
    secret: ""
    key: web-client-secret
  # Only if the provider gives each client its own issuer.
  webIssuer: ""
  # The HTTPS port at which browsers reach `host` and those sites.
  webPort: 443
  # An existing Secret in signer.namespace with the private key of an ssh CA. Logins then include an ssh certificate.
  # `ssh-keygen -t ed25519 -N '' -f ssh-ca` creates the key, and the file ssh-ca.pub for `mesh setup ssh`.
  sshCa:
    secret: ""
    key: ssh-ca
  # The domain of people's addresses.
  domain: ""
  # Further domains, as of contractors and subsidiaries.
  otherDomains: []
  # As in [{ name: ops, claims: { groups: platform-ops } }]. The values of claims are strings.
  groups: []
  # Jobs, as in [{ name: deploy, issuer: "https://…", claims: { repository_id: "4711" }, groups: [deployers] }].
  # If the signer cannot fetch the issuer's keys, add `jwks`, which has the form of `ca`.
  workloads: []
  # A further CA for the issuers' HTTPS certificates: { text: PEM }, or { configMap: NAME, key: KEY } in signer.namespace.
  # Helm's --set-file can fill `text`.
  ca: {}
  # The other keys of [sso] in docs/reference/config.md. Empty values keep their defaults.
  scopes: []
  redirect: ""
  nameClaim: ""
  trustEmail: false
  lifetime: ""
  device: false
  contact: ""

# Of all pods. On OpenShift, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: { type: RuntimeDefault }

# Admits connections only to the ports of the chart's Services, and to metrics only from one namespace.
networkPolicy:
  enabled: true
  # If it is empty, no namespace can read the metrics.
  monitoringNamespace: monitoring

# For the Prometheus operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# The alert rules, for the Prometheus operator. They cover all meshes that a Prometheus scrapes, so enable them in only
# one release.
prometheusRule:
  enabled: false
  # Those that the `ruleSelector` of your Prometheus requires.
  labels: {}
  # The address of docs/ALERTS.md or of your copy, such as https://docs.example.com/ALERTS.html. Each `runbook_url` adds
  # its anchor. If it is empty, those of a published chart lead to the repository.
  runbookUrl: ""

# The dashboard, as a ConfigMap for Grafana's sidecar. Enable it in only one release.
# The sidecar must watch the release's namespace.
grafanaDashboard:
  enabled: false
  # In addition to `grafana_dashboard: "1"`, whose value you can change here.
  labels: {}
  # Of the ConfigMap, such as the one for the dashboard's folder.
  annotations: {}
