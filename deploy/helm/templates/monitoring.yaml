{{- include "mesh.values" . }}
{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: mesh
  namespace: {{ quote .Release.Namespace }}
  {{- include "mesh.objectLabels" (list $ .Values.serviceMonitor.labels) }}
spec:
  # Names the job `mesh`, as alerts and dashboard expect; the default is the name of each Service.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: { app.kubernetes.io/name: mesh }
  {{- if .Values.signer.enabled }}
  namespaceSelector:
    matchNames: {{ list .Release.Namespace .Values.signer.namespace | uniq | toJson }}
  {{- end }}
  endpoints:
    # Otherwise the operator's label `service`, which names the Kubernetes Service, would replace ours.
    - { port: metrics, path: /metrics, interval: {{ quote .Values.serviceMonitor.interval }}, honorLabels: true }
{{- range $component := list "agent" "signer" }}
{{- $own := get $.Values $component }}
{{- if $own.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $component }}-metrics
  namespace: {{ $own.namespace | default $.Release.Namespace | quote }}
  {{- include "mesh.objectLabels" (list $ (include "mesh.labels" $component | fromYaml)) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "mesh.labels" $component }}
  ports:
    - { name: metrics, port: 7481, targetPort: metrics }
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.prometheusRule }}
{{- if .enabled }}
{{- $rules := $.Files.Get "files/alerts.yml" | fromYaml }}
{{- $page := .runbookUrl }}
{{- range $group := $rules.groups }}
{{- range $group.rules }}
{{- if and $page .alert }}{{ $_ := set .annotations "runbook_url" (print $page "#" (lower .alert)) }}{{ end }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: mesh
  namespace: {{ quote $.Release.Namespace }}
  {{- include "mesh.objectLabels" (list $ .labels) }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.grafanaDashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: mesh-dashboard
  namespace: {{ quote $.Release.Namespace }}
  {{- include "mesh.objectLabels" (list $ (merge dict (.labels | default dict) (dict "grafana_dashboard" "1"))) }}
  {{- with .annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  mesh.json: {{ $.Files.Get "files/mesh.json" | fromJson | toRawJson | quote }}
{{- end }}
{{- end }}
