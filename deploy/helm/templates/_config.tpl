{{/* The config files. A JSON string, or a list of them, is also valid TOML. */}}

{{- define "mesh.proxy.toml" -}}
role = "proxy"
include = "extra.toml"

[tls]
ca = "/etc/mesh/certs/ca.pem"
deny = "denied.txt"

[proxy]
peers = ["proxies:7443"]
state_dir = "/var/lib/mesh"
{{- /* Only pods of 0.6.0 need these keys. They read this file until an upgrade has replaced them. */}}
{{- range $name := list "readNeedsGrant" "adoptDenials" }}
{{- if get $.Values.proxy $name }}
{{ snakecase $name }} = true
{{- end }}
{{- end }}
{{- if .Values.proxy.tokensSecret }}

[[ingress]]
kind = "http"
listen = "0.0.0.0:8123"
auth = { tokens_file = "/etc/mesh/tokens/tokens" }
{{- end }}
{{- if include "mesh.kubectlIngress" . }}

[[ingress]]
kind = "http"
listen = "0.0.0.0:8443"
auth = { users = true }
{{- end }}
{{- with .Values.proxy.dialers }}

[[grant]]
who = {{ toJson . }}
may = ["dial"]
agents = ["*"]
{{- end }}
{{- include "mesh.sso.proxy.toml" . }}

{{ include "mesh.common.toml" . }}
{{- end }}

{{- define "mesh.agent.toml" -}}
{{- $agent := .Values.agent }}{{ $services := list }}
{{- range $agent.develop }}{{ $services = append $services (printf "*.%s.svc.cluster.local:*" .) }}{{ end -}}
join = "/etc/mesh/certs/agent.join"
include = "extra.toml"

[agent]
allow = {{ concat $services ($agent.allow | default list) | default list | toJson }}
{{- if not $agent.enrol }}

[kubernetes]
secret = {{ toJson $agent.secret }}
{{- end }}
{{- if $agent.develop }}
namespaces = {{ toJson $agent.develop }}
{{- if $agent.tap.enabled }}
tap = true
tap_image = {{ include "mesh.image" . | toJson }}
{{- end }}
{{- end }}
{{- if and $agent.develop $agent.who }}

[[workload]]
name = "*"
who = {{ toJson $agent.who }}
secrets_for = {{ $agent.secretsFor | default list | toJson }}
{{- with $agent.extraKinds }}
extra_kinds = {{ toJson . }}
{{- end }}
{{- with $agent.otherContainers }}
other_containers = {{ toJson . }}
{{- end }}
{{- with $agent.podPorts }}
pod_ports = {{ toJson . }}
{{- end }}
{{- if $agent.tap.enabled }}
intercept = ["*"]
pod_volumes = {{ toJson $agent.tap.volumes }}
{{- if $agent.tap.interceptAll }}
intercept_all = true
{{- end }}
{{- if $agent.tap.closeEarlier }}
close_earlier = true
{{- end }}
{{- end }}
{{- end }}
{{- if and $agent.access.enabled $agent.who }}

[[kubernetes.access]]
who = {{ toJson $agent.who }}
{{- with $agent.access.group }}
groups = [{{ toJson . }}]
{{- end }}
{{- end }}

{{ include "mesh.common.toml" . }}
{{- end }}

{{- define "mesh.signer.toml" -}}
join = "/etc/mesh/certs/signer.join"
include = "extra.toml"

[tls]
deny = "denied.txt"

[kubernetes]
secret = {{ toJson .Values.signer.secret }}
{{- include "mesh.sso.signer.toml" . }}

{{ include "mesh.common.toml" . }}
{{- end }}

{{- define "mesh.common.toml" -}}
[metrics]
listen = "0.0.0.0:7481"

[admin]
listen = "127.0.0.1:7480"

[log]
format = "json"
{{- end }}

{{- define "mesh.denied" -}}
denied.txt: |
  # Identities and certificates that the proxies reject, one per line, as in: user:alice
  {{- range .Values.deny }}{{ nindent 2 . }}{{ end }}
{{- end }}
