{{/* Single sign-on. */}}

{{/* Not empty if the signer of this release accepts logins. */}}
{{- define "mesh.sso.signer" -}}
{{ $sso := .Values.sso }}{{ if and .Values.signer.enabled (or $sso.issuer $sso.workloads) }}true{{ end }}
{{- end }}

{{/* The files of `ca` and `jwks` by their names, as YAML. */}}
{{- define "mesh.sso.files" -}}
{{- $files := dict }}
{{- if include "mesh.sso.signer" . }}
{{- with .Values.sso.ca }}{{ $_ := set $files "sso-ca.pem" . }}{{ end }}
{{- range $index, $job := .Values.sso.workloads }}
{{- with $job.jwks }}{{ $_ := set $files (printf "sso-jwks-%d.json" $index) . }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $files }}
{{- end }}

{{/* The sources of the signer's volume `sso`, as YAML; empty if it needs none. */}}
{{- define "mesh.sso.sources" -}}
{{- if include "mesh.sso.signer" . }}
{{- $sso := .Values.sso }}
{{- range $path, $source := dict "client-secret" $sso.clientSecret "web-client-secret" $sso.webClientSecret "ssh-ca" $sso.sshCa }}
{{- with $source.secret }}
- secret: { name: {{ quote . }}, items: [{ key: {{ quote $source.key }}, path: {{ $path }} }] }
{{- end }}
{{- end }}
{{- range $name, $file := include "mesh.sso.files" . | fromYaml }}
- configMap: { name: {{ $file.configMap | default "mesh-signer" | quote }}, items: [{ key: {{ $file.key | default $name | quote }}, path: {{ $name }} }] }
{{- end }}
{{- end }}
{{- end }}

{{/* The entries of the signer's ConfigMap for the files that the values contain. */}}
{{- define "mesh.sso.data" -}}
{{- range $name, $file := include "mesh.sso.files" . | fromYaml }}
{{- with $file.text }}{{ dict $name . | toYaml | nindent 2 }}{{ end }}
{{- end }}
{{- end }}

{{- define "mesh.sso.claims" -}}
{{- $entries := list }}
{{- range $name, $value := . }}{{ $entries = append $entries (printf "%s = %s" (toJson $name) (toJson $value)) }}{{ end -}}
claims = { {{ join ", " $entries }} }
{{- end }}

{{- define "mesh.sso.signer.toml" -}}
{{- if include "mesh.sso.signer" . }}
{{- $sso := .Values.sso }}

[sso]
proxies = {{ $sso.proxies | default (list (print $sso.host ":" .Values.proxy.service.port)) | toJson }}
{{- range $name := list "issuer" "clientId" "webClientId" "webIssuer" "domain" "otherDomains" "scopes" "redirect" "nameClaim" "trustEmail" "lifetime" "device" "contact" }}
{{- with get $sso $name }}
{{ snakecase $name }} = {{ toJson . }}
{{- end }}
{{- end }}
{{- if $sso.clientSecret.secret }}
client_secret_file = "/etc/mesh/sso/client-secret"
{{- end }}
{{- if $sso.webClientSecret.secret }}
web_client_secret_file = "/etc/mesh/sso/web-client-secret"
{{- end }}
{{- if $sso.sshCa.secret }}
ssh_ca_file = "/etc/mesh/sso/ssh-ca"
{{- end }}
{{- if $sso.ca }}
ca = "/etc/mesh/sso/sso-ca.pem"
{{- end }}
{{- range $sso.groups }}

[[sso.group]]
name = {{ toJson .name }}
{{ include "mesh.sso.claims" .claims }}
{{- end }}
{{- range $index, $job := $sso.workloads }}

[[sso.workload]]
name = {{ toJson $job.name }}
issuer = {{ toJson $job.issuer }}
{{ include "mesh.sso.claims" $job.claims }}
{{- with $job.groups }}
groups = {{ toJson . }}
{{- end }}
{{- if $job.jwks }}
jwks_file = "/etc/mesh/sso/sso-jwks-{{ $index }}.json"
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "mesh.sso.loginUrl" -}}
{{ $port := int .Values.sso.webPort }}https://{{ .Values.sso.host }}{{ if ne $port 443 }}:{{ $port }}{{ end }}
{{- end }}

{{- define "mesh.sso.proxy.toml" -}}
{{- $sso := .Values.sso }}
{{- with $sso.host }}

[[site]]
name = {{ toJson . }}
path = "/.well-known/mesh"
agent = "signer"
target = "service:sso"
open = true
requests_max = 512
{{- if $sso.webClientId }}
login_url = {{ include "mesh.sso.loginUrl" $ | toJson }}
{{- end }}
{{- /* Without such lines, the visitors of sites and ports need no grant, and this one would lock them out of all others. */}}
{{- if regexMatch `(?m)^\s*((proxy\.)?dial_needs_grant\s*=\s*true|who\s*=[^\]#]*["']ingress:)` ($.Values.proxy.config | default "") }}

[[grant]]
who = ["ingress:*"]
may = ["dial"]
agents = ["signer"]
targets = ["service:sso"]
{{- end }}
{{- end }}
{{- range $sso.dialGroups }}

[[grant]]
who = ["group:{{ . }}"]
may = ["dial"]
agents = ["*"]
{{- end }}
{{- end }}
