{{/*
Gives empty and absent keys their meaning, by changing .Values in place. Each file of templates calls it first.
An empty key means none, or off. If there is no such thing, as for a section or a port, it means the default.
*/}}
{{- define "mesh.values" }}
{{- include "mesh.values.prune" .Values.AsMap }}
{{- include "mesh.values.fill" (list .Values.AsMap (include "mesh.values.defaults" . | fromYaml)) }}
{{- end }}

{{/* Helm removes only those empty keys that have a default. */}}
{{- define "mesh.values.prune" }}
{{- if kindIs "map" . }}
  {{- range $key, $value := . }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $ $key }}{{ else }}{{ include "mesh.values.prune" $value }}{{ end }}
  {{- end }}
{{- else if kindIs "slice" . }}
  {{- range . }}{{ include "mesh.values.prune" . }}{{ end }}
{{- end }}
{{- end }}

{{/* Takes a list of a section and its defaults. */}}
{{- define "mesh.values.fill" }}
{{- $section := first . }}
{{- $canBeNone := list "enabled" "resources" "externalTrafficPolicy" "group" "monitoringNamespace" }}
{{- range $key, $default := last . }}
  {{- if has $key $canBeNone }}
  {{- else if not (hasKey $section $key) }}{{ $_ := set $section $key $default }}
  {{- else if kindIs "map" $default }}{{ include "mesh.values.fill" (list (get $section $key) $default) }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The sections of values.yaml, with those defaults that are not empty. Templates cannot read that file, and Helm drops
its values for an empty key and with --reuse-values. tests/kubernetes/test_chart.py compares the two.
*/}}
{{- define "mesh.values.defaults" }}
image: { repository: registry.example.com/mesh }
proxy:
  enabled: true
  replicas: 1
  secret: proxy-certs
  advertise: "$(POD_IP):7443"
  service: { type: LoadBalancer, port: 7443, protocols: [UDP, TCP], externalTrafficPolicy: Local }
  udpService: {}
  storage: { size: 100Mi }
  terminationGracePeriodSeconds: 620
  resources: { requests: { cpu: 100m, memory: 128Mi }, limits: { memory: 1Gi } }
agent:
  enabled: true
  secret: mesh-agent
  replicas: 1
  access: { group: devs }
  tap: { volumes: none }
  resources: { requests: { cpu: 50m, memory: 64Mi }, limits: { memory: 512Mi } }
signer:
  namespace: mesh-signer
  secret: mesh-signer
  days: 30
  lifetimes: { agentDays: 400, userDays: 90, proxyDays: 90 }
  resources: { requests: { cpu: 10m, memory: 64Mi }, limits: { memory: 512Mi } }
sso:
  clientSecret: { key: client-secret }
  webClientSecret: { key: web-client-secret }
  webPort: 443
  sshCa: { key: ssh-ca }
networkPolicy: { enabled: true, monitoringNamespace: monitoring }
serviceMonitor: { interval: 15s }
prometheusRule: {}
grafanaDashboard: {}
{{- end }}
