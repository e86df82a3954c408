{{- include "mesh.values" . }}
{{- /* Rejects the combinations of values that the schema cannot describe. */}}
{{- $agent := .Values.agent }}{{ $proxy := .Values.proxy }}{{ $signer := .Values.signer }}
{{- if and $signer.enabled (eq $signer.namespace .Release.Namespace) (or $proxy.enabled $agent.enabled) }}
  {{- fail "signer.namespace is that of the proxies or the agent, but it holds the CA key: choose a namespace for the signer alone" }}
{{- end }}
{{- if and $signer.enabled (regexMatch "^(default$|kube-)" $signer.namespace) }}
  {{- fail "signer.namespace is shared with other workloads, but it holds the CA key: choose a namespace for the signer alone" }}
{{- end }}
{{- if $proxy.enabled }}
  {{- if and $proxy.udpService.enabled (lt (len $proxy.service.protocols) 2) }}
    {{- fail "proxy.udpService separates UDP from TCP, but proxy.service.protocols has only one of them: remove either value" }}
  {{- end }}
  {{- if and $proxy.udpService.enabled $proxy.udpService.nodePort (eq (int $proxy.udpService.nodePort) (int $proxy.service.nodePort)) }}
    {{- fail "proxy.udpService.nodePort equals proxy.service.nodePort, but two Services cannot share a node port: choose another, or use one Service" }}
  {{- end }}
  {{- range $name, $_ := $proxy.files }}
    {{- if has $name (list "proxy.toml" "extra.toml" "denied.txt") }}
      {{- fail (printf "proxy.files: the chart itself writes %s; use proxy.config or deny, or choose another name" $name) }}
    {{- end }}
  {{- end }}
  {{- range $name, $service := include "mesh.services" . | fromYaml }}
    {{- $seen := list }}
    {{- range $service.ports }}
      {{- $port := printf "%d/%s" (int .port) (.protocol | default "TCP") }}
      {{- if has $port $seen }}
        {{- fail (printf "the Service %s would have the port %s twice: change proxy.service.port or extraPorts; kubectl uses 8443" $name $port) }}
      {{- end }}
      {{- $seen = append $seen $port }}
    {{- end }}
    {{- include "mesh.services.check" (list $ $name $service) }}
  {{- end }}
{{- end }}
{{- if $agent.enabled }}
  {{- if has .Release.Namespace $agent.develop }}
    {{- fail "agent.develop names the release's namespace, whose Secrets are the mesh's identities: install into another --namespace" }}
  {{- end }}
  {{- if has $signer.namespace $agent.develop }}
    {{- fail "agent.develop names signer.namespace, which holds the CA key: remove it" }}
  {{- end }}
  {{- if and $proxy.enabled (has $agent.secret (list $proxy.secret $proxy.tokensSecret $proxy.eabSecret)) }}
    {{- fail "agent.secret names a Secret of the proxies, which the agent could then read and change: give it one of its own" }}
  {{- end }}
  {{- if and (or $agent.tap.enabled $agent.secretsFor $agent.extraKinds $agent.otherContainers $agent.podPorts) (not $agent.develop) }}
    {{- fail "agent.tap, agent.secretsFor, agent.extraKinds, agent.otherContainers and agent.podPorts apply to the namespaces of agent.develop: name at least one" }}
  {{- end }}
  {{- if and $agent.tap.enabled (semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version) }}
    {{- fail (printf "agent.tap needs Kubernetes 1.30 or later for the admission policy that confines it, but the version is %s: upgrade the cluster, or turn agent.tap.enabled off" .Capabilities.KubeVersion.Version) }}
  {{- end }}
  {{- if and $agent.enrol (or $agent.access.enabled $agent.develop) }}
    {{- fail "agent.enrol: kubectl and sessions need one agent with a fixed name; use a file of `mesh certs bundle agent`" }}
  {{- end }}
  {{- if and (gt (int $agent.replicas) 1) (not $agent.enrol) }}
    {{- fail "agent.replicas: only one pod of a named agent would get the requests; use a file of `mesh certs bundle enrol`, and set agent.enrol" }}
  {{- end }}
{{- end }}
{{- $sso := .Values.sso }}
{{- $files := list $sso.ca }}
{{- range $sso.workloads }}{{ $files = append $files .jwks }}{{ end }}
{{- range $file := compact $files }}
  {{- if not (has (keys $file | sortAlpha | join " ") (list "text" "configMap key")) }}
    {{- fail "sso.ca and the jwks of sso.workloads take either text, or both configMap and key" }}
  {{- end }}
{{- end }}
{{- if and (or $sso.issuer $sso.workloads) (not $signer.enabled) (not (and $proxy.enabled $sso.host)) }}
  {{- fail "sso configures the signer and a site of the proxies: set signer.enabled, or sso.host if the signer runs elsewhere" }}
{{- end }}
{{- if and $proxy.enabled $sso.host (not (contains "sites" (print $proxy.config $proxy.extraEnv))) }}
  {{- fail "sso.host needs an HTTPS ingress: add an [[ingress]] with kind = \"sites\" and tls to proxy.config, and its port to proxy.service.extraPorts" }}
{{- end }}
{{- if and $signer.enabled (not $sso.issuer) (or $sso.groups $sso.clientId $sso.webClientId $sso.otherDomains) }}
  {{- fail "sso.groups, sso.otherDomains and the ids of clients belong to a provider: set sso.issuer" }}
{{- end }}
{{- if and (or $sso.webClientSecret.secret $sso.webIssuer) (not $sso.webClientId) }}
  {{- fail "sso.webClientSecret and sso.webIssuer belong to the client for websites: set sso.webClientId" }}
{{- end }}
{{- if and $sso.sshCa.secret (not (include "mesh.sso.signer" .)) }}
  {{- fail "the signer issues ssh certificates at a login: set signer.enabled, and sso.issuer or sso.workloads" }}
{{- end }}
{{- if include "mesh.sso.signer" . }}
  {{- if and $sso.webClientId (not $sso.webClientSecret.secret) }}
    {{- fail "the client for websites needs its secret: set sso.webClientSecret.secret" }}
  {{- end }}
  {{- if and $sso.webClientId (eq $sso.webClientId (print $sso.clientId)) }}
    {{- fail "proxies see the codes of the client for websites, so it must be a second one: change sso.webClientId" }}
  {{- end }}
  {{- if not (or $sso.host $sso.proxies) }}
    {{- fail "a login needs the public name of the proxies: set sso.host" }}
  {{- end }}
  {{- if and $sso.issuer (not $sso.clientId) }}
    {{- fail "sso.issuer needs the id of the mesh at that provider: set sso.clientId" }}
  {{- end }}
  {{- if and $sso.issuer (not $sso.domain) (eq ($sso.nameClaim | default "email") "email") }}
    {{- fail "sso.issuer needs the domain of people's addresses: set sso.domain" }}
  {{- end }}
{{- end }}
{{- $hasClients := or $proxy.tokensSecret (include "mesh.kubectlIngress" .) (and $agent.enabled $agent.develop) }}
{{- if and $proxy.enabled $hasClients (not (hasKey $proxy "dialers")) }}
  {{- fail "proxy.dialers is not set, but tokens, sessions and kubectl need a grant: name the users, groups and tokens that may reach all agents, as in --set 'proxy.dialers={user:dev-*,token:ci}'; if proxy.config or sso.dialGroups has all your grants, pass --set-json 'proxy.dialers=[]'" }}
{{- end }}
{{- if and $agent.enabled (or $agent.access.enabled $agent.develop) (not (hasKey $agent "who")) }}
  {{- fail "agent.who is not set, but sessions and kubectl need it: name the users, as in --set 'agent.who={user:alice,user:bob}'; with agent.access, a group or a pattern such as user:dev-* lets an intruder in the agent act as ANY user of the cluster" }}
{{- end }}
